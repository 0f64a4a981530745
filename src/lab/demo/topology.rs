//! The demo's topology: the hosts, networks and containers of a small shop.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

/// The hosts' names, in the order of the underlay's sites.
pub(super) const DEMO_HOSTS: [&str; 3] = ["host-a", "host-b", "host-c"];

/// A network of the demo.
#[derive(Debug)]
pub(super) struct DemoNetwork {
    pub(super) name: &'static str,
    pub(super) subnets: &'static [IpNet],
    pub(super) gateways: &'static [IpAddr],
    pub(super) encrypted: bool,
    /// The network's service, if it has one.
    pub(super) service: Option<&'static str>,
}

/// The network of most steps.
pub(super) static BACKEND: DemoNetwork = DemoNetwork {
    name: "backend",
    subnets: &[IpNet::new_assert(ipv4(10, 88, 0, 0), 24), IpNet::new_assert(backend_ipv6(0), 64)],
    gateways: &[ipv4(10, 88, 0, 1), backend_ipv6(1)],
    encrypted: false,
    service: None,
};

/// A network that must not reach [`BACKEND`].
pub(super) static OFFICE: DemoNetwork = DemoNetwork {
    name: "office",
    subnets: &[IpNet::new_assert(ipv4(10, 99, 0, 0), 24)],
    gateways: &[ipv4(10, 99, 0, 1)],
    encrypted: false,
    service: None,
};

/// The encrypted network.
pub(super) static PAYMENTS: DemoNetwork = DemoNetwork {
    name: "payments",
    subnets: &[IpNet::new_assert(ipv4(10, 77, 0, 0), 24)],
    gateways: &[ipv4(10, 77, 0, 1)],
    encrypted: true,
    service: None,
};

/// The network with a service.
pub(super) static WEBSITE: DemoNetwork = DemoNetwork {
    name: "website",
    subnets: &[IpNet::new_assert(ipv4(10, 66, 0, 0), 24)],
    gateways: &[ipv4(10, 66, 0, 1)],
    encrypted: false,
    service: Some("web"),
};

/// All networks, in the order in which they appear.
pub(super) static DEMO_NETWORKS: [&DemoNetwork; 4] = [&BACKEND, &OFFICE, &PAYMENTS, &WEBSITE];

/// A container of the demo.
#[derive(Debug)]
pub(super) struct DemoContainer {
    pub(super) name: &'static str,
    /// Index into [`DEMO_HOSTS`].
    pub(super) host: usize,
    pub(super) network: &'static DemoNetwork,
    pub(super) ips: &'static [IpAddr],
    /// Whether the container is a backend of its network's service.
    pub(super) serves: bool,
}

impl DemoContainer {
    const fn new(
        name: &'static str,
        host: usize,
        network: &'static DemoNetwork,
        ips: &'static [IpAddr],
    ) -> DemoContainer {
        DemoContainer { name, host, network, ips, serves: false }
    }

    const fn serving(mut self) -> DemoContainer {
        self.serves = true;
        self
    }

    /// The service whose backend the container is.
    pub(super) fn service(&self) -> Option<&'static str> {
        self.network.service.filter(|_| self.serves)
    }
}

pub(super) static ORDERS: DemoContainer =
    DemoContainer::new("orders", 0, &BACKEND, &[ipv4(10, 88, 0, 11), backend_ipv6(0x11)]);
pub(super) static MAILER: DemoContainer =
    DemoContainer::new("mailer", 0, &BACKEND, &[ipv4(10, 88, 0, 12), backend_ipv6(0x12)]);
pub(super) static DB: DemoContainer = DemoContainer::new("db", 1, &BACKEND, &[ipv4(10, 88, 0, 21), backend_ipv6(0x21)]);
pub(super) static BACKUP: DemoContainer =
    DemoContainer::new("backup", 2, &BACKEND, &[ipv4(10, 88, 0, 22), backend_ipv6(0x22)]);
pub(super) static WIKI: DemoContainer = DemoContainer::new("wiki", 0, &OFFICE, &[ipv4(10, 99, 0, 11)]);
pub(super) static CHAT: DemoContainer = DemoContainer::new("chat", 1, &OFFICE, &[ipv4(10, 99, 0, 21)]);
pub(super) static CHECKOUT: DemoContainer = DemoContainer::new("checkout", 1, &PAYMENTS, &[ipv4(10, 77, 0, 11)]);
pub(super) static LEDGER: DemoContainer = DemoContainer::new("ledger", 2, &PAYMENTS, &[ipv4(10, 77, 0, 21)]);
pub(super) static PROXY: DemoContainer = DemoContainer::new("proxy", 0, &WEBSITE, &[ipv4(10, 66, 0, 11)]);
pub(super) static WEB_1: DemoContainer = DemoContainer::new("web-1", 0, &WEBSITE, &[ipv4(10, 66, 0, 21)]).serving();
pub(super) static WEB_2: DemoContainer = DemoContainer::new("web-2", 1, &WEBSITE, &[ipv4(10, 66, 0, 22)]).serving();
pub(super) static WEB_3: DemoContainer = DemoContainer::new("web-3", 2, &WEBSITE, &[ipv4(10, 66, 0, 23)]).serving();

/// All containers, in the order in which they appear.
pub(super) fn containers() -> [&'static DemoContainer; 12] {
    [&ORDERS, &MAILER, &DB, &BACKUP, &WIKI, &CHAT, &CHECKOUT, &LEDGER, &PROXY, &WEB_1, &WEB_2, &WEB_3]
}

/// `--ip 10.88.0.11 --ip fd00:88::11`.
pub(super) fn ip_flags(ips: &[IpAddr]) -> String {
    ips.iter().map(|ip| format!(" --ip {ip}")).collect::<String>().trim_start().to_owned()
}

const fn ipv4(a: u8, b: u8, c: u8, d: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(a, b, c, d))
}

const fn backend_ipv6(n: u16) -> IpAddr {
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0x88, 0, 0, 0, 0, 0, n))
}

/// The containers of one network.
pub(super) fn containers_on(network: &DemoNetwork) -> impl Iterator<Item = &'static DemoContainer> {
    containers().into_iter().filter(move |role| role.network.name == network.name)
}

/// A table of the containers, with a row for each network and a column for each host.
pub(super) fn overview() -> String {
    let mut lines = vec![overview_line("network", DEMO_HOSTS.map(|host| format!("on {host}")))];
    for network in DEMO_NETWORKS {
        let cells = std::array::from_fn(|host| {
            let here = containers_on(network).filter(|role| role.host == host);
            here.map(|role| role.name).collect::<Vec<_>>().join(", ")
        });
        lines.push(overview_line(network.name, cells));
    }
    lines.join("\n")
}

fn overview_line(network: &str, [on_a, on_b, on_c]: [String; 3]) -> String {
    format!("   {network:10}│ {on_a:16}│ {on_b:11}│ {on_c}").trim_end().to_owned()
}
