//! The guide's service on hosts that have all traits of [`support::profile`] that fit together.

use std::collections::BTreeSet;

use support::docs::host::Hosts;
use support::profile::{self, HostProfile, HostTrait};

use super::{block_with, can_run, page};

/// The functions of both hosts' shells.
const FUNCTIONS: &str = include_str!("profiles.sh");

/// The guide's commands give no `--advertise`, which a host without a default route needs.
fn all_traits_but(left_out: &[HostTrait]) -> BTreeSet<HostTrait> {
    let fits = |host_trait: &HostTrait| *host_trait != HostTrait::NoDefaultRoute && !left_out.contains(host_trait);
    HostTrait::ALL.iter().copied().filter(fits).collect()
}

#[test]
fn the_guides_service_works_on_hosts_with_all_traits() {
    need!(can_run().and_then(|()| profile::can_run()));
    // Without IPv6, a host also lacks the other traits' routes for it, so the first one keeps it.
    let traits = [all_traits_but(&[HostTrait::Ipv6Disabled]), all_traits_but(&[])];
    let profiles = traits.map(|traits| HostProfile::new(traits, "8080"));
    let mut hosts = Hosts::new();
    for (host, profile) in profiles.iter().enumerate() {
        let data_dir = profile.data_dir();
        hosts.prepare(host, &format!("{}\ndata_dir='{}'\n{FUNCTIONS}", profile.source(), data_dir.display()));
        hosts.prepare(host, "boot");
    }

    // The first host has run as root before. Its token must outlive the change.
    hosts.prepare(0, "start_daemon --user root; vxmesh cluster token --quiet >token; stop_daemon");
    for host in [0, 1] {
        hosts.prepare(host, "start_daemon");
    }

    let guide = page("docs/start/guide.md");
    let join = block_with(&guide, "cluster join").line;
    let service = block_with(&guide, "service create").section;
    // The next section stops the server, which is still needed.
    hosts.follow(&guide, |block| block.line == join || block.section == service);

    // What the README promises.
    hosts.prepare(0, "vxmesh network create dual --subnet 10.7.0.0/24 --subnet fd07::/64");
    hosts.prepare(0, "ip netns add web; vxmesh attach dual --netns web --ip 10.7.0.9 --ip fd07::9");
    hosts.prepare(0, "eventually ping -c 1 -W 1 10.7.0.9; eventually ping -c 1 -W 1 fd07::9");
    for host in [0, 1] {
        hosts.prepare(host, "eventually vxmesh run --network green -- getent ahostsv4 pypi.org");
        hosts.prepare(host, "eventually names_only_the_full_disk");
    }

    // Some traits show only at a second start.
    for host in [0, 1] {
        hosts.prepare(host, "stop_daemon; start_daemon");
    }
    let requests = block_with(&guide, "http://shop").line;
    hosts.follow(&guide, |block| block.section == service && block.line >= requests);
    for host in [0, 1] {
        hosts.prepare(host, "eventually names_only_the_full_disk");
    }

    // The README's first example needs neither root nor a daemon. A user who cannot read resolv.conf has no names.
    hosts.follow(&page("README.md"), |block| block.section <= 1);
    for host in [0, 1] {
        hosts.prepare(host, "chmod 644 /etc/resolv.conf");
        hosts.prepare(host, "as_user vxmesh run --allow pypi.org:443 -- getent ahostsv4 pypi.org");
    }
}
