//! The changes that docs/operate/troubleshooting.md advises, on hosts that are in use.

use std::net::SocketAddr;

use support::lab::UNDERLAY;
use support::netns::Netns;
use support::transfer::transfer;
use support::{root, tool, wait_until};

use crate::edge::basics::{AddressMirror, EgressLab, OUTSIDE, PORT, addresses, see, see_udp};

const PUBLISHED_PORT: u16 = 8080;
/// Enough for super-frames.
const TRANSFER_BYTES: u64 = 1 << 20;

/// Two hosts with a container each. The first container publishes a port.
struct HostsInUse {
    _mirrors: [AddressMirror; 2],
    containers: [Netns; 2],
    lab: EgressLab<2>,
}

impl HostsInUse {
    fn new() -> HostsInUse {
        let lab = EgressLab::new();
        lab.network("");
        let ports = format!("-p {PUBLISHED_PORT}:{PORT} -p {PUBLISHED_PORT}:{PORT}/udp");
        let containers = [lab.container(0, &ports), lab.container(1, "")];
        let in_use = HostsInUse { _mirrors: [&containers[0], &lab.outside].map(AddressMirror::start), containers, lab };
        in_use.assert_all_paths_work("at first");
        in_use
    }

    fn restart_with(&mut self, flags: &str) {
        for host in &mut self.lab.hosts {
            host.arguments = flags.split_whitespace().map(str::to_owned).collect();
            assert!(host.terminate().success());
            host.restart();
        }
        self.assert_all_paths_work(flags);
    }

    fn assert_all_paths_work(&self, when: &str) {
        let HostsInUse { lab, containers: [server, client], .. } = self;
        for (family, address) in lab.hosts[0].endpoint(server.name()).addresses.iter().enumerate() {
            let paths = [
                (client, address.addr(), PORT),
                (client, addresses(OUTSIDE)[family], PORT),
                (&lab.hosts[0].ns, address.addr(), PORT),
                (&lab.outside, addresses(2)[family], PUBLISHED_PORT),
            ];
            for (from, ip, port) in paths {
                let to = SocketAddr::new(ip, port);
                let what = format!("{when}: {} reaches {to}", from.name());
                wait_until(&what, || see(from, to).is_ok() && see_udp(from, to).is_ok());
            }
            transfer(client, server, address.addr(), TRANSFER_BYTES);
        }
    }
}

#[test]
fn offloads_go_and_come_for_all_interfaces_at_a_restart() {
    need!(root().and_then(|()| tool("ethtool")));
    let mut hosts = HostsInUse::new();

    for (key, feature) in [("off", "tx-checksumming: off"), ("auto", "tx-checksumming: on")] {
        hosts.restart_with(&format!("--offload {key}"));

        let host = &hosts.lab.hosts[0];
        assert!(hosts.containers[0].run("ethtool -k eth0").contains(feature), "{key}");
        assert!(host.ns.run("ethtool -k vxmesh0").contains(feature), "{key}");
        assert_eq!(host.counter("tap_super_writes") > 0, key == "auto");
        assert_eq!(host.status().offload[0].active, key == "auto");
    }
}

#[test]
fn the_other_advised_settings_keep_all_paths_open() {
    need!(root());
    let mut hosts = HostsInUse::new();

    hosts.restart_with("--partial-checksums off");
    hosts.restart_with("--udp-gso off");
    hosts.restart_with(&format!("--uplink off --advertise {UNDERLAY} --dns {}", addresses(OUTSIDE)[0]));
    hosts.restart_with("--data-port 4790 --gossip-port 7947");

    for (host, container) in hosts.lab.hosts.iter().zip(&hosts.containers) {
        host.ns.ip(&format!("link set {UNDERLAY} mtu 1400"));
        wait_until("the container adapts", || container.ip("link show eth0").contains("mtu 1350"));
    }
    hosts.assert_all_paths_work("with a smaller MTU");
}
