//! Reference lanes for egress and ingress without vxmesh: nftables SNAT and DNAT, haproxy and slirp4netns.

use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::Arc;

use super::{HOST, IFNAME, PORT};
use crate::host::netns::Namespace;
use crate::lab::bench::lanes::Lane;
use crate::lab::bench::load::Counterpart;
use crate::lab::bench::programs::{run, start, unsupported};
use crate::lab::custody::Custody;
use crate::lab::link::{self, End};

const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
const CONTAINER: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 2);

struct Bare {
    namespace: Arc<Namespace>,
    container: Counterpart,
    outside: Counterpart,
}

impl Bare {
    fn new() -> io::Result<Bare> {
        let namespace = Arc::new(Namespace::new()?);
        let outside = super::outside(&namespace)?;
        let end = End { namespace: &namespace, name: "box" };
        let container = super::connected(end, GATEWAY, CONTAINER)?;
        Ok(Bare { namespace, container, outside })
    }

    fn way_out(self) -> io::Result<Lane> {
        lane(self.container, self.outside, self.namespace)
    }

    fn way_in(self) -> io::Result<Lane> {
        lane(self.outside, super::published(self.container), self.namespace)
    }
}

fn lane(from: Counterpart, to: Counterpart, host: Arc<Namespace>) -> io::Result<Lane> {
    let lane = Lane::new(from.namespace.into(), vec![to], vec![host]);
    super::answering(lane).map_err(|e| unsupported(format!("requests are not answered: {e}")))
}

/// Egress by the kernel's SNAT.
pub(in crate::lab::bench) fn masquerade() -> io::Result<Lane> {
    nat()?.way_out()
}

/// Ingress by the kernel's DNAT.
pub(in crate::lab::bench) fn dnat() -> io::Result<Lane> {
    nat()?.way_in()
}

fn nat() -> io::Result<Bare> {
    let host = Bare::new()?;
    link::add_gateway(&host.container.namespace, GATEWAY)?;
    let rules = format!(
        "table ip nat {{
            chain in {{
                type nat hook prerouting priority dstnat
                iifname {IFNAME} meta l4proto {{ tcp, udp }} th dport {PORT} dnat to {CONTAINER}
            }}
            chain out {{
                type nat hook postrouting priority srcnat
                oifname {IFNAME} masquerade
            }}
        }}"
    );
    host.namespace.run_io(|| {
        fs::write("/proc/sys/net/ipv4/ip_forward", "1")?;
        run(Command::new("nft").arg(rules), "nftables")
    })?;
    Ok(host)
}

/// Ingress by haproxy on the host. `splicing` is its option for splice(2).
pub(in crate::lab::bench) fn haproxy(splicing: &str, custody: &Custody) -> io::Result<Lane> {
    let host = Bare::new()?;
    let file = custody.directory().join(format!("haproxy-{splicing}.cfg"));
    let settings = format!(
        "defaults
            mode tcp
            option {splicing}
            timeout connect 10s
            timeout client 1h
            timeout server 1h
        listen published
            bind {HOST}:{PORT}
            server container {CONTAINER}:{PORT}\n"
    );
    fs::write(&file, settings)?;
    let mut haproxy = Command::new("haproxy");
    start(haproxy.arg("-db").arg("-f").arg(&file), &host.namespace, custody)?;
    host.way_in()
}

/// Egress by slirp4netns. The container has no other interface.
pub(in crate::lab::bench) fn slirp4netns(custody: &Custody) -> io::Result<Lane> {
    let host = Bare::new()?;
    let container = Counterpart::new(CONTAINER.into())?;
    let mut slirp = Command::new("slirp4netns");
    // The MTU that Podman and rootless Docker set; the default of 1500 is many times slower.
    slirp.args(["--configure", "--mtu=65520", "--netns-type=path"]);
    slirp.arg(container.namespace.path()).arg("tap0");
    start(&mut slirp, &host.namespace, custody)?;
    Bare { container, ..host }.way_out()
}
