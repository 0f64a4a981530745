//! A Docker host, with an allowed and a refused peer both outside and on the vxmesh network.

use std::fs::{self, File};
use std::net::Ipv4Addr;

use support::engines::{Docker, Host, Underlay};

pub(super) const HOST_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
pub(super) const ALLOWED_OUTSIDER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 50);
pub(super) const REFUSED_OUTSIDER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 51);

/// The neighbours are namespaces that join each project's network in turn. As containers, they would take more time
/// than all else.
pub(super) const ALLOWED_NEIGHBOUR: &str = "friend";
pub(super) const REFUSED_NEIGHBOUR: &str = "stranger";

/// Everybody runs `serve` on this port: the containers, the host, the outsiders and the neighbours.
pub(super) const SERVER_PORT: u16 = 80;
/// Nobody listens here but the test, for datagrams that need no answer.
pub(super) const SINK_PORT: u16 = 81;

/// A bridge whose name comes before all others, so that Docker makes it the gateway.
pub(super) const FURTHER_BRIDGE: &str = "a-bridge";

/// `serve`, where it outlasts a reboot.
const SERVER: &str = "/var/lib/serve";

pub(super) struct OutsidersLab {
    pub(super) host: Host,
    pub(super) allowed_outsider: Host,
    pub(super) refused_outsider: Host,
    /// Whether the rules with which a container starts must hold from its first packet, even beside a bridge.
    pub(super) holds_from_first_packet: bool,
}

impl OutsidersLab {
    pub(super) fn start(docker: Docker) -> OutsidersLab {
        let underlay = Underlay::new();
        let number = |address: Ipv4Addr| address.octets()[3];
        let host = Host::start_with(&underlay, number(HOST_ADDRESS), docker);
        host.add_servers();
        host.run(&format!("cp /run/serve {SERVER}; docker network create {FURTHER_BRIDGE}"));
        host.start_vxmesh();

        let [allowed_outsider, refused_outsider] = [ALLOWED_OUTSIDER, REFUSED_OUTSIDER].map(|address| {
            let outsider = Host::without_engine(&underlay, number(address));
            fs::copy(host.file(SERVER), outsider.file(SERVER)).unwrap();
            outsider.run(&serve(""));
            outsider
        });

        let holds_from_first_packet = host.identifies_joining_containers();
        let lab = OutsidersLab { host, allowed_outsider, refused_outsider, holds_from_first_packet };
        lab.start_host_and_neighbour_servers();
        lab
    }

    pub(super) fn restart_daemon(&self) {
        self.host.stop_vxmesh();
        self.host.start_vxmesh();
    }

    pub(super) fn reboot(&mut self) {
        self.host.reboot();
        self.start_host_and_neighbour_servers();
        self.host.start_vxmesh();
        self.host.start_docker();
    }

    pub(super) fn neighbour_namespace(&self, name: &str) -> File {
        File::open(self.host.file(&format!("/run/netns/{name}"))).unwrap()
    }

    fn start_host_and_neighbour_servers(&self) {
        self.host.run(&serve(""));
        for name in [ALLOWED_NEIGHBOUR, REFUSED_NEIGHBOUR] {
            self.host.run(&format!("ip netns add {name}; {}", serve(&format!("nsenter --net=/run/netns/{name}"))));
        }
    }
}

/// The command that starts a server in the background, by way of `wrapper`.
fn serve(wrapper: &str) -> String {
    format!("setsid {wrapper} {SERVER} {SERVER_PORT} >/dev/null 2>&1 &")
}
