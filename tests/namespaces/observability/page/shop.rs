//! A shop with replicas, as README.md shows it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};

use serde_json::Value;

use super::{Outside, bytes_shown, can_browse, group, send, widest_line};
use crate::observability::browser::{Browser, ENTER, ESCAPE};
use crate::observability::{Running, at, named};
use support::cluster::wait_settled;
use support::dns::{self, ELSEWHERE};
use support::fabric::Fabric;
use support::host::Host;
use support::lab::wait_network;
use support::netns::Netns;
use support::{SHORT_WAIT, wait_until};

/// Each service with its number of replicas and its network.
const SERVICES: [(&str, usize, &str); 8] = [
    ("proxy", 2, "shop"),
    ("web", 6, "shop"),
    ("api", 4, "shop"),
    ("search", 2, "shop"),
    ("cache", 2, "data"),
    ("db", 2, "data"),
    ("worker", 3, "data"),
    ("agent", 6, "data"),
];

/// Three hosts with 30 containers.
struct Shop {
    hosts: Vec<Host>,
    containers: BTreeMap<String, Netns>,
    outside: Outside,
}

impl Shop {
    fn start(fabric: &Fabric) -> Shop {
        let outside = Outside::start(fabric);
        let start = |(number, name)| outside.host(fabric, number, name);
        let hosts: Vec<Host> = (1..).zip(["host-a", "host-b", "host-c"]).map(start).collect();
        hosts[1..].iter().for_each(|host| host.join(&hosts[0]));
        wait_settled(&hosts.iter().collect::<Vec<_>>());
        hosts[0].ok("network create shop --subnet 10.1.0.0/24");
        hosts[0].ok("network create data --subnet 10.2.0.0/24 --opt encrypted");
        hosts[0].ok("network create tools --subnet 10.3.0.0/24");
        for (service, _, network) in SERVICES {
            let published = if service == "proxy" { "--publish 443:8443" } else { "" };
            hosts[0].ok(&format!("service create {service} --network {network} {published}"));
        }
        hosts[0].ok("policy deny agent db");
        for network in ["shop", "data", "tools"] {
            wait_network(network, &hosts.iter().collect::<Vec<_>>());
        }
        for host in &hosts {
            wait_until("the services are known", || host.status().services == SERVICES.len());
            wait_until("the rule is known", || host.try_line("policy ls").out.contains("deny"));
        }
        let replicas = SERVICES.iter().flat_map(|(service, count, network)| {
            (1..=*count).map(move |number| (format!("{service}-{number}"), *network, format!("--service {service}")))
        });
        let singles = ["backup", "files", "grafana"].map(|name| (name.to_owned(), "tools", String::new()));
        let attach = |(index, (name, network, more)): (usize, (String, &str, String))| {
            let ns = named(&hosts, index % 3, network, &name, &more);
            if name.starts_with("api") {
                hosts[index % 3].ok(&format!("attach data --netns {} --name {name}-data --ifname eth1", ns.name()));
            }
            (name, ns)
        };
        let containers = replicas.chain(singles).enumerate().map(attach).collect();
        Shop { hosts, containers, outside }
    }

    /// A workload's containers.
    fn of(&self, workload: &str) -> Vec<(&String, &Netns)> {
        self.containers.iter().filter(|(name, _)| name.starts_with(workload)).collect()
    }

    /// Connects each replica of the larger workload to one of the other.
    fn call(&self, client: &str, server: &str, port: u16, kilobytes: usize) {
        let (clients, servers) = (self.of(client), self.of(server));
        for index in 0..clients.len().max(servers.len()) {
            let ((_, from), (name, to)) = (clients[index % clients.len()], servers[index % servers.len()]);
            send(from, to, at(&self.hosts[0], name, port), kilobytes * 1000);
        }
    }

    fn call_outside(&self, client: &str, name: &str, kilobytes: usize) {
        assert_eq!(dns::data(&self.containers[client], name), [ELSEWHERE]);
        let to = SocketAddr::new(ELSEWHERE.parse().unwrap(), 443);
        send(&self.containers[client], &self.outside.ns, to, kilobytes * 1000);
    }

    /// `backup` sends most, and `agent` is refused. All of it must fit into the minute that the page shows, also on a
    /// busy machine, so only calls of the same port wait for each other.
    fn make_traffic(&self) {
        std::thread::scope(|scope| {
            scope.spawn(|| self.call("proxy", "web", 8080, 200));
            scope.spawn(|| self.call("web", "api", 80, 150));
            scope.spawn(|| self.call("web", "search", 9200, 60));
            scope.spawn(|| self.call("api", "cache", 6379, 120));
            scope.spawn(|| self.call("backup", "files", 873, 6400));
            scope.spawn(|| self.call_published_port(1_300_000));
            scope.spawn(|| {
                self.call("api", "db", 5432, 500);
                self.call("worker", "db", 5432, 100);
            });
            scope.spawn(|| {
                self.call_outside("api-1", "example.com", 80);
                self.call_outside("agent-2", "pypi.org", 600);
            });
        });
        let refuse = |client: &Netns, to| client.enter(|| TcpStream::connect_timeout(&to, SHORT_WAIT)).unwrap_err();
        let db = at(&self.hosts[0], "db-1", 5432);
        for (_, agent) in self.of("agent") {
            refuse(agent, db);
        }
        refuse(&self.containers["agent-5"], SocketAddr::new(Fabric::vtep(2), 22));
    }

    /// Either replica may get the connection.
    fn call_published_port(&self, bytes: usize) {
        let listen = |(_, ns): &(&String, &Netns)| ns.bind(|| TcpListener::bind(("0.0.0.0", 8443)));
        let listeners: Vec<_> = self.of("proxy").iter().map(listen).collect();
        listeners.iter().for_each(|listener| listener.set_nonblocking(true).unwrap());
        let (mut client, mut server) = (None, None);
        wait_until("the published port is open", || {
            client = self.outside.ns.enter(|| TcpStream::connect((Fabric::vtep(1), 443)).ok());
            client.is_some()
        });
        wait_until("a replica accepts", || {
            server = listeners.iter().find_map(|listener| listener.accept().ok());
            server.is_some()
        });
        std::thread::scope(|scope| {
            scope.spawn(|| server.unwrap().0.write_all(&vec![7; bytes]).unwrap());
            client.unwrap().read_exact(&mut vec![0; bytes]).unwrap();
        });
    }
}

fn the_map_has_workloads_from_clients_to_servers(browser: &Browser) {
    // A line for each relation, whatever the number of replicas.
    assert_eq!((browser.count("#map .line"), browser.count("#map .line.refused")), (12, 2), "{}", browser.text("main"));
    assert!(widest_line(browser).starts_with("backup → files:873"));
    let left = |selector: &str| browser.value(&format!("document.querySelector({selector:?}).offsetLeft")).as_u64();
    let chain = [".box[data-key='(outside)']".to_owned(), group("proxy"), group("web"), group("api"), group("db")];
    let places: Vec<_> = chain.iter().map(|it| left(it)).chain([left(".box[data-key$='pypi.org']")]).collect();
    assert!(places.is_sorted_by(|a, b| a < b), "{places:?}");
    assert!(browser.text(&group("web")).contains("×6"));
    assert_eq!(
        (browser.count("#map .badge"), browser.text(&format!("{} .badge", group("agent")))),
        (1, "refused".into())
    );
    let refusal = browser.text("#refused li");
    assert!(refusal.contains("agent → db:5432") && refusal.contains("deny db"), "{refusal}");
    assert_eq!(browser.count("#refused li"), 2);
    let row = browser.text("#workloads [data-key='group web']");
    assert!(["6 containers on 3 hosts", "shop", "6 of 6 ready"].iter().all(|cell| row.contains(cell)), "{row}");
}

fn boxes_have_the_colours_of_their_networks(browser: &Browser) {
    let marks = |selector: &str| {
        let all = format!("[...document.querySelectorAll({:?})]", format!("{selector} .mark"));
        let read = "it => [it.title, getComputedStyle(it).color, it.matches('.encrypted')]";
        serde_json::from_value::<Vec<(String, String, bool)>>(browser.value(&format!("{all}.map({read})"))).unwrap()
    };

    let legend = marks("#networks");
    let named: Vec<_> = legend.iter().map(|(title, _, has_padlock)| (title.as_str(), *has_padlock)).collect();
    assert_eq!(named, [("data (encrypted)", true), ("shop", false), ("tools", false)]);
    assert_eq!(legend.iter().map(|(_, colour, _)| colour).collect::<BTreeSet<_>>().len(), 3);

    assert_eq!(marks(&group("db")), legend[..1]);
    assert_eq!(marks(&group("web")), legend[1..2]);
    assert_eq!(marks(&group("api")), legend[..2]);

    browser.click("#networks [data-key='tools']");
    assert_eq!((browser.count("#map .box"), browser.count("#workloads tbody tr")), (2, 3));
    browser.click("#networks [data-key='tools']");
}

fn each_refusal_has_one_cause(browser: &Browser) {
    let denied = browser.text("#refused li");
    assert!(denied.contains("refused by the rule") && !denied.contains("do not allow"), "{denied}");
    // The shop has no `allow` rule.
    let call = "{ reason: 'the rules do not allow it', rule: 'no rule allows it' }";
    let cause = browser.value(&format!("import('./refusals.js').then(it => it.refusalCause({call}).textContent)"));
    assert_eq!(cause, "no rule allows it");
}

fn the_page_fits_other_screens(browser: &Browser) {
    let background = || browser.value("getComputedStyle(document.body).backgroundColor");
    let light = background();
    browser.screen((1280, 1000), "dark");
    assert_ne!(background(), light);
    browser.picture("dark");
    browser.screen((360, 2000), "light");
    wait_until("nothing is wider than a telephone", || browser.value("document.documentElement.scrollWidth") == 360);
    browser.picture("narrow");
    for screen in [(420, 2000), (1440, 1100)] {
        browser.screen(screen, "light");
        wait_until("the page fits", || browser.value("document.documentElement.scrollWidth") == screen.0);
        browser.picture(&format!("width-{}", screen.0));
    }
    browser.screen((1280, 800), "light");
    wait_until("the map has its columns again", || {
        browser.value(&format!("document.querySelector({:?}).offsetLeft > 0", group("db"))) == true
    });
}

fn the_keyboard_opens_a_group_and_a_container(browser: &Browser, shop: &Shop) {
    let (agent, bytes) = (group("agent"), bytes_shown(browser, "#map .line"));
    browser.tab_to(&format!("{agent} .head"));
    browser.press(ENTER);
    assert_eq!((browser.count(&format!("{agent} .host")), browser.count(&format!("{agent} a.member"))), (3, 6));
    assert_eq!((browser.count("#map .line.refused"), bytes_shown(browser, "#map .line")), (7, bytes));

    browser.tab_to("a.member[title='agent-5']");
    browser.press(ENTER);
    browser.wait_text("#facts", &format!("{} on data", shop.hosts[0].endpoint("agent-5").addresses[0]));
    browser.wait_text("#rules", "deny db");
    browser.wait_text("#flows", "to host-b:22");
    browser.picture("panel");
    browser.press(ESCAPE);
    assert_eq!(
        browser.value("[document.getElementById('panel').hidden, document.activeElement.title].join()"),
        "true,agent-5"
    );
}

mod long {
    use super::*;

    #[test]
    #[ignore = "tests/long runs it"]
    fn the_page_shows_which_service_fills_the_line_and_which_is_refused() {
        need!(can_browse().and(dns::can()));
        let (fabric, desk) = (Fabric::new(), Netns::new("desk"));
        // The browser starts first, because the traffic is shown for a minute.
        let browser = Browser::start(&desk);
        let mut shop = Shop::start(&fabric);
        let ui = desk.enter(|| Running::start(&mut shop.hosts[0].command(&["ui"])));
        let url = ui.line_with("http://127.0.0.1:");
        browser.screen((1280, 798), "light");
        shop.make_traffic();
        browser.open(&url);
        browser.wait_text("#summary", "3 hosts, 30 containers");
        browser.wait_text("#links li", "backup → files:873");
        browser.wait_text("#refused", "6 times by agent-1, agent-2 and 4 more");
        browser.wait_text("#refused", "the host blocks this destination");
        browser.wait_text("#map", "outside");
        browser.picture("light");
        // What is on the screen stays, however long the rest takes.
        browser.click("#pause");

        the_map_has_workloads_from_clients_to_servers(&browser);
        boxes_have_the_colours_of_their_networks(&browser);
        each_refusal_has_one_cause(&browser);
        the_page_fits_other_screens(&browser);
        the_keyboard_opens_a_group_and_a_container(&browser, &shop);
        let (hash, back) = (|| browser.value("location.hash"), || browser.value("history.back()"));
        assert_eq!(hash(), "#open=agent");
        back();
        browser.wait_text("#panel h2", "agent-5");

        browser.press(&format!("{ESCAPE}{ESCAPE}/host-b:22"));
        assert_eq!((hash(), browser.count("#map .line")), ("#filter=host-b%3A22".into(), 1));
        browser.tab_to("#refused button");
        browser.press(ENTER);
        browser.wait_text("#cause", "allow-egress");
        browser.picture("explain");

        browser.open("about:blank");
        browser.open(&format!("{url}#open=proxy&container=proxy-2"));
        browser.wait_text("#facts", "published 443 → 8443");
        browser.wait_text("#rules", "No rule");
        assert_eq!(browser.count("#workloads .replica"), 2);
        assert_eq!(browser.complaints(), [Value::Null; 0]);
        let foreign = format!("performance.getEntriesByType('resource').filter(it => !it.name.startsWith({url:?}))");
        assert_eq!(browser.value(&format!("{foreign}.length")), 0);

        shop.hosts[2].kill_9();
        browser.wait_text("#problems", "host host-c does not answer");
        shop.hosts[0].kill_9();
        browser.wait_text("#failure", "Not up to date: the daemon does not answer");
        assert_eq!(browser.text("#verdict"), "");
    }
}
