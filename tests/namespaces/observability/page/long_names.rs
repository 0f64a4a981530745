//! A lab with the long names that Compose gives, and a browser that shows it.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::{Outside, Served, send};
use crate::edge::basics::{AddressMirror, PORT, see};
use crate::observability::browser::Browser;
use crate::observability::{at, named};
use support::cluster::{wait_backends, wait_settled};
use support::fabric::Fabric;
use support::host::Host;
use support::lab::wait_network;
use support::netns::Netns;
use support::wait_until;

pub(super) const WORKER: &str = "myshop_notifications_worker_1";
pub(super) const DB: &str = "myshop_postgres_primary_1";
pub(super) const BACKUP: &str = "myshop_nightly_backup_1";
pub(super) const WEB: &str = "myshop_storefront";
pub(super) const WEB_1: &str = "myshop_storefront_1";
pub(super) const WEB_2: &str = "myshop_storefront_2";

const NETWORK: &str = "myshop_default";

/// The page's host has `WORKER`, `DB` and `WEB_1`, and the other one `BACKUP` and `WEB_2`.
pub(super) struct LongNamesLab {
    pub(super) hosts: [Host; 2],
    pub(super) containers: BTreeMap<&'static str, Netns>,
    pub(super) outside: Outside,
    pub(super) served: Served,
    /// The servers that pass the health checks of `WEB_1` and `WEB_2`.
    pub(super) health: Vec<AddressMirror>,
    _fabric: Fabric,
}

impl LongNamesLab {
    pub(super) fn start() -> LongNamesLab {
        let fabric = Fabric::new();
        let outside = Outside::start(&fabric);
        let hosts = [(1, "host-a"), (2, "host-b")].map(|(number, name)| outside.host(&fabric, number, name));
        hosts[1].join(&hosts[0]);
        wait_settled(&hosts.each_ref());

        hosts[0].ok(&format!("network create {NETWORK} --subnet 10.1.0.0/24"));
        hosts[0].ok("network create myshop_notifications_backend --subnet 172.28.128.0/20 \
                     --subnet fd12:3456:789a:bcde::/64 --internal --opt encrypted");
        hosts[0].ok(&format!("service create {WEB} --network {NETWORK} --health tcp:{PORT},interval=200ms"));
        wait_network(NETWORK, &hosts.each_ref());
        wait_until("the service is known", || hosts[1].status().services == 1);

        let backend = &*format!("--service {WEB}");
        let places = [
            (WORKER, 0, ""),
            (DB, 0, "--publish 5432:5432"),
            (BACKUP, 1, ""),
            (WEB_1, 0, backend),
            (WEB_2, 1, backend),
        ];
        let containers =
            BTreeMap::from(places.map(|(name, host, more)| (name, named(&hosts, host, NETWORK, name, more))));
        let health = [WEB_1, WEB_2].map(|name| AddressMirror::start(&containers[name]));
        wait_backends(&hosts, WEB, 2);

        hosts[0].ok(&format!("policy allow {WORKER} example.com:80 {WEB}:8000 192.168.100.0/24:5672"));
        let served = Served::start(&hosts[0]);
        LongNamesLab { hosts, containers, outside, served, health: health.into(), _fabric: fabric }
    }

    /// A browser on a laptop, with the page open at a fragment of its URL.
    pub(super) fn browse(&self, fragment: &str) -> Browser<'_> {
        let browser = Browser::start(&self.served.ns);
        browser.screen((1366, 657), "light");
        self.load(&browser, fragment);
        browser
    }

    /// Loads the page anew, as a bookmark does.
    pub(super) fn load(&self, browser: &Browser, fragment: &str) {
        browser.open("about:blank");
        browser.open(&format!("{}#{fragment}", self.served.url));
        browser.wait_text("#summary", "2 hosts");
    }

    pub(super) fn at(&self, container: &str, port: u16) -> SocketAddr {
        at(&self.hosts[0], container, port)
    }

    /// Makes three connections that work, and one from `WORKER` to port 80 of `DB`, which no rule allows.
    pub(super) fn make_traffic(&self) {
        for (client, server, port) in [(WORKER, WEB_1, 8000), (WEB_2, DB, 5432), (BACKUP, DB, 5432)] {
            send(&self.containers[client], &self.containers[server], self.at(server, port), 50_000);
        }
        see(&self.containers[WORKER], self.at(DB, 80)).unwrap_err();
    }
}
