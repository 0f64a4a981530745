//! An underlay of many hosts: a bridge that can drop frames.

use std::net::IpAddr;
use std::process::{Command, Stdio};

use crate::cluster::wait_settled;
use crate::host::Host;
use crate::lab::{Family, UNDERLAY, wait_members};
use crate::netns::Netns;

/// A namespace with a bridge, which has a port for each host.
#[derive(Debug)]
pub struct Fabric {
    ns: Netns,
}

impl Fabric {
    pub fn new() -> Fabric {
        let ns = Netns::new("bridge");
        ns.ip("link add br0 type bridge");
        ns.ip("link set br0 up");
        Fabric { ns }
    }

    /// Returns the underlay address of the host with this number.
    pub fn vtep(number: u8) -> IpAddr {
        Family::V4.vtep(number)
    }

    /// Creates a namespace that is connected to the bridge, with its address.
    pub fn plug(&self, number: u8) -> Netns {
        let ns = Netns::new(&format!("h{number}"));
        let bridge = self.ns.name();
        ns.ip(&format!("link add {UNDERLAY} type veth peer name p{number} netns {bridge}"));
        self.ns.ip(&format!("link set p{number} master br0 up"));
        ns.ip(&format!("link set {UNDERLAY} address {} up", mac(number)));
        ns.address(&format!("{}/24", Fabric::vtep(number)), UNDERLAY);
        ns
    }

    /// Connects a namespace to the bridge by one more interface, which has no address.
    pub fn cable(&self, ns: &Netns, interface: &str, mtu: u16) {
        let bridge = self.ns.name();
        let port = format!("p-{interface}");
        ns.ip(&format!("link add {interface} mtu {mtu} up type veth peer name {port} netns {bridge}"));
        self.ns.ip(&format!("link set {port} master br0 up"));
    }

    /// Starts a host with a daemon.
    pub fn host(&self, number: u8) -> Host {
        Host::start(self.plug(number), Fabric::vtep(number), &[])
    }

    /// Starts the daemons 1 to `N` as one cluster, and waits until it has settled.
    pub fn cluster<const N: usize>(&self) -> [Host; N] {
        let hosts = self.unsettled_cluster();
        wait_settled(&hosts.each_ref());
        hosts
    }

    /// As [`Fabric::cluster`], but returns once all are up, for tests of what users do right after a join.
    pub fn unsettled_cluster<const N: usize>(&self) -> [Host; N] {
        let hosts = std::array::from_fn(|i| self.host(i as u8 + 1));
        hosts[1..].iter().for_each(|host| host.join(&hosts[0]));
        wait_members(&hosts.each_ref());
        hosts
    }

    /// Adds permanent neighbour entries for the hosts 1 to `count`. All namespaces share the
    /// kernel's neighbour table, which is too small for the entries that so many hosts would learn.
    /// The kernel drops packets when the table is full.
    pub fn introduce(hosts: &[Host], count: u8) {
        for host in hosts {
            let line = |n| {
                let (ip, mac) = (Fabric::vtep(n), mac(n));
                format!("neigh replace {ip} lladdr {mac} dev {UNDERLAY} nud permanent\n")
            };
            let batch = tempfile::NamedTempFile::new().unwrap();
            let lines: String = (1..=count).map(line).collect();
            std::fs::write(batch.path(), lines).unwrap();
            host.ns.ip(&format!("-batch {}", batch.path().display()));
        }
    }

    /// Cuts these hosts off from all others, but not from each other.
    pub fn cut(&self, numbers: &[u8]) {
        let ports: Vec<String> = numbers.iter().map(|n| format!("\"p{n}\"")).collect();
        let ports = ports.join(", ");
        self.rules(&format!(
            "iifname {{ {ports} }} oifname != {{ {ports} }} drop\n\
             iifname != {{ {ports} }} oifname {{ {ports} }} drop"
        ));
    }

    /// Drops `percent` of all frames, at random.
    pub fn lose(&self, percent: u8) {
        self.rules(&format!("numgen random mod 100 < {percent} drop"));
    }

    /// Drops all gossip datagrams, so hosts can exchange entries by connections only.
    pub fn without_gossip(&self) {
        self.rules("udp dport 7946 drop");
    }

    /// Drops the connections of control traffic. Hosts still take each other for up.
    pub fn without_calls(&self) {
        self.rules("tcp dport 7946-7947 drop");
    }

    /// Closes a UDP port, from one host to another or for all hosts.
    pub fn close_udp(&self, port: u16, way: Option<(u8, u8)>) {
        let way = way.map(|(from, to)| format!("iifname \"p{from}\" oifname \"p{to}\" "));
        self.rules(&format!("{}udp dport {port} drop", way.unwrap_or_default()));
    }

    /// Drops `percent` of the datagrams from one host to the data port of another.
    pub fn lose_data(&self, percent: u8, from: u8, to: u8) {
        let way = format!("iifname \"p{from}\" oifname \"p{to}\"");
        self.rules(&format!("{way} udp dport 4789 numgen random mod 100 < {percent} drop"));
    }

    /// Drops the datagrams to a host's data port, except for probes, as a firewall that inspects them might.
    pub fn pass_only_probes(&self, to: u8) {
        let probe = vxmesh::wire::sealed::PROBE;
        self.rules(&format!("oifname \"p{to}\" udp dport 4789 @th,64,8 != {probe} drop"));
    }

    /// Drops VXLAN with a reserved bit, as a firewall that inspects it might.
    pub fn drop_tagged_frames(&self) {
        self.rules("udp dport 4789 @th,64,8 8 @th,72,24 != 0 drop");
    }

    /// Lets only gossip pass. Hosts then look like those that have stopped, and still count as up.
    pub fn pass_only_gossip(&self) {
        self.rules("udp dport 4789 drop\ntcp dport 7946 drop");
    }

    /// Closes the ports of control traffic.
    pub fn close_control(&self) {
        self.rules("udp dport 7946-7947 drop\ntcp dport 7946-7947 drop");
    }

    /// Drops IPv4 packets of more than `bytes` bytes.
    pub fn narrow(&self, bytes: u16) {
        self.rules(&format!("ip length > {bytes} drop"));
    }

    /// Cuts each host off from all others.
    pub fn silence(&self) {
        self.rules("drop");
    }

    /// Ends all faults.
    pub fn heal(&self) {
        self.rules("");
    }

    fn rules(&self, rules: &str) {
        let script = format!(
            "table bridge lab\ndelete table bridge lab\n\
             table bridge lab {{\nchain f {{\ntype filter hook forward priority 0\n{rules}\n}}\n}}\n"
        );
        let mut nft = Command::new("nft");
        nft.args(["-f", "-"]).stdin(Stdio::piped()).stderr(Stdio::piped());
        let output = self.ns.enter(|| {
            let mut nft = nft.spawn().unwrap();
            let mut stdin = nft.stdin.take().expect("it is piped");
            std::io::Write::write_all(&mut stdin, script.as_bytes()).unwrap();
            drop(stdin);
            nft.wait_with_output().unwrap()
        });
        assert!(output.status.success(), "nft: {}", String::from_utf8_lossy(&output.stderr));
    }
}

/// Returns the MAC of a host's port.
fn mac(number: u8) -> String {
    format!("02:99:00:00:00:{number:02x}")
}
