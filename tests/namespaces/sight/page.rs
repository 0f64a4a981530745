//! The page of `vxmesh ui`, in a browser. With VXMESH_PICTURES=DIRECTORY, the tests save what they see.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};

use super::browser::{Browser, ENTER, TAB};
use super::{Running, at, named, vip};
use crate::common::fabric::Fabric;
use crate::common::host::Host;
use crate::common::lab::{one_host, wait_members, wait_network};
use crate::common::netns::Netns;
use crate::common::{root, tool, wait_until};
use crate::edges::see;

/// `vxmesh ui`, in a namespace of its own.
pub(super) struct Served {
    url: String,
    ui: Running,
    ns: Netns,
}

impl Served {
    pub(super) fn start(host: &Host) -> Served {
        let ns = Netns::new("desk");
        let ui = ns.enter(|| Running::start(&mut host.command(&["ui"])));
        Served { url: ui.line_with("http://127.0.0.1:"), ui, ns }
    }

    /// The head and the body of the answer at a path behind the token.
    pub(super) fn get(&self, path: &str) -> String {
        self.curl(&format!("{}{path}", self.url))
    }

    fn curl(&self, arguments: &str) -> String {
        self.ns.run(&format!("curl --silent --include --noproxy * {arguments}"))
    }
}

fn can_browse() -> Result<(), String> {
    root()?;
    ["chromium", "chromedriver", "curl"].into_iter().try_for_each(tool)
}

/// Sends bytes to a port at which `server` listens.
fn send(client: &Netns, server: &Netns, to: SocketAddr, bytes: usize) {
    let listener = server.bind(|| TcpListener::bind(("0.0.0.0", to.port())));
    let mut stream = None;
    wait_until("the server is reached", || {
        stream = client.enter(|| TcpStream::connect(to).ok());
        stream.is_some()
    });
    std::thread::scope(|scope| {
        scope.spawn(|| stream.unwrap().write_all(&vec![7; bytes]).unwrap());
        listener.accept().unwrap().0.read_exact(&mut vec![0; bytes]).unwrap();
    });
}

const NAMES: [[&str; 10]; 3] = [
    ["agent-1", "agent-2", "agent-3", "api-1", "backup", "cache-1", "proxy", "queue", "web-1", "web-2"],
    ["agent-4", "agent-5", "agent-6", "api-2", "cache-2", "db", "mail", "search", "web-3", "web-4"],
    ["agent-7", "agent-8", "agent-9", "api-3", "files", "grafana", "logs", "metrics", "web-5", "web-6"],
];

/// Three hosts with 30 containers. `backup` sends most, and `agent-5` calls its host.
fn shop(fabric: &Fabric) -> (Vec<Host>, Vec<Netns>) {
    let start = |(number, name)| Host::start(fabric.plug(number), Fabric::vtep(number), &["--name", name]);
    let hosts: Vec<Host> = (1..).zip(["host-a", "host-b", "host-c"]).map(start).collect();
    hosts[1..].iter().for_each(|host| host.join(&hosts[0]));
    wait_members(&hosts.iter().collect::<Vec<_>>());
    hosts[0].ok("network create shop --subnet 10.1.0.0/24");
    hosts[0].ok("service create api --network shop");
    wait_network("shop", &hosts.iter().collect::<Vec<_>>());
    let mut boxes = Vec::new();
    for (host, name) in (0..3).flat_map(|host| NAMES[host].map(|name| (host, name))) {
        boxes.push(named(&hosts, host, "shop", name, if name.starts_with("api") { "--service api" } else { "" }));
    }
    let ns = |name| &boxes[NAMES.as_flattened().iter().position(|own| *own == name).unwrap()];
    let api = ["api-1", "api-2", "api-3"].map(|name| crate::edges::AddressMirror::start(ns(name)));
    for web in ["web-1", "web-2", "web-3", "web-4", "web-5", "web-6"] {
        send(ns("proxy"), ns(web), at(&hosts[0], web, 8080), 900_000);
        see(ns(web), vip(&hosts[0], "api", 80)).unwrap();
    }
    drop(api);
    for (from, to, port, megabytes) in [
        ("api-1", "db", 5432, 7),
        ("api-3", "db", 5432, 5),
        ("api-2", "cache-1", 6379, 3),
        ("search", "logs", 5044, 11),
        ("backup", "files", 873, 64),
    ] {
        send(ns(from), ns(to), at(&hosts[0], to, port), megabytes * 1_000_000);
    }
    send(ns("agent-2"), &fabric.plug(99), SocketAddr::new(Fabric::vtep(99), 443), 2_000_000);
    (0..3).for_each(|_| drop(see(ns("agent-5"), SocketAddr::new(Fabric::vtep(2), 22)).unwrap_err()));
    (hosts, boxes)
}

#[test]
fn the_page_shows_who_fills_the_line_and_who_is_refused() {
    need!(can_browse());
    let (fabric, desk) = (Fabric::new(), Netns::new("desk"));
    // The browser starts first, because the traffic is shown for a minute.
    let browser = Browser::start(&desk);
    let (mut hosts, _boxes) = shop(&fabric);
    let ui = desk.enter(|| Running::start(&mut hosts[0].command(&["ui"])));
    browser.screen((1280, 700), "light");
    browser.open(&ui.line_with("http://127.0.0.1:"));
    browser.wait_text("#summary", "3 hosts, 30 containers");
    browser.wait_text("#links tbody tr", "backup → files:873");
    browser.wait_text("#refused", "agent-5 → host-b:22 (3 times)");
    assert!(browser.text("#refused").contains("the host keeps this destination closed"));
    assert!(browser.text("#services").contains("3 of 3 ready"));
    let widest = "[...document.querySelectorAll('#map path')]\
                  .sort((a, b) => b.getAttribute('stroke-width') - a.getAttribute('stroke-width'))";
    assert!(browser.value(&format!("{widest}[0].textContent")).as_str().unwrap().starts_with("backup → files"));
    assert_eq!((browser.count("#map path.refused"), browser.text("#map .bad")), (1, "refused".to_owned()));
    let background = || browser.value("getComputedStyle(document.body).backgroundColor");
    let light = background();
    browser.picture("light");
    browser.screen((1280, 1300), "dark");
    assert_ne!(background(), light);
    browser.picture("dark");
    browser.screen((360, 2300), "light");
    wait_until("nothing is wider than a telephone", || browser.value("document.documentElement.scrollWidth") == 360);
    browser.picture("narrow");

    // With the keyboard alone: the filter, Pause, the map's two rows, and the refusal's button.
    browser.screen((1280, 760), "light");
    browser.press("/agent-5");
    assert_eq!((browser.count("#map path"), browser.text("#count")), (1, "Containers (1 of 30)".to_owned()));
    browser.press(&format!("{}{ENTER}", TAB.repeat(4)));
    browser
        .wait_text("#cause", "host host-b keeps 10.99.0.2 closed to containers: start its daemon with --allow-egress");
    browser.picture("explain");
    assert_eq!(browser.complaints(), [serde_json::Value::Null; 0]);
    assert_eq!(
        browser
            .value("performance.getEntriesByType('resource').filter(it => !it.name.startsWith(location.href)).length"),
        0
    );

    hosts[2].kill_9();
    browser.wait_text("#problems", "node host-c does not answer");
    hosts[0].kill_9();
    browser.wait_text("#failure", "Not up to date: the daemon does not answer");
}

#[test]
fn five_hundred_containers_are_filtered_and_names_stay_text() {
    need!(can_browse());
    let (fabric, name) = (Fabric::new(), "<img><script>alert(1)</script>&amp;");
    let host = Host::start(fabric.plug(1), Fabric::vtep(1), &["--name", name]);
    host.ok("network create red --subnet 10.1.0.0/22");
    // Machines are attached faster than namespaces.
    for n in 0..500 {
        let machine =
            serde_json::json!({"network": "red", "sandbox": {"tap": format!("vm{n}")}, "name": format!("box-{n}")});
        assert_eq!(host.api("POST", "/v1/endpoints", &machine).status, 201);
    }
    let served = Served::start(&host);
    let browser = Browser::start(&served.ns);
    browser.screen((1280, 900), "light");
    browser.open(&served.url);
    browser.wait_text("#count", "Containers (500)");
    assert!(browser.text("#map").contains("and 489 more") && browser.text("#map h3").starts_with(name));
    assert_eq!(browser.count("#containers tbody tr"), 500);
    browser.picture("many");
    for (typed, found) in [("/ox-49", 11), ("9", 1), ("9", 0)] {
        browser.press(typed);
        assert_eq!(browser.count("#containers tbody tr"), found, "{typed}");
    }
    browser.value("document.getElementById('from').focus()");
    browser.press(&format!("<b>x</b>{TAB}db:1{ENTER}"));
    browser.wait_text("#cause", "there is no endpoint \"<b>x</b>\"");
    assert_eq!(browser.count("img, b, main script"), 0);
}

#[test]
fn the_page_is_only_at_its_secret_address_and_changes_nothing() {
    need!(root().and(tool("curl")));
    let host = one_host();
    let (mut served, other) = (Served::start(&host), Served::start(&host));
    let page = served.get("");
    assert!(
        page.starts_with("HTTP/1.1 200") && page.contains("content-security-policy: default-src 'none';"),
        "{page:.500}"
    );
    let (root, token) = served.url.trim_end_matches('/').rsplit_once('/').unwrap();
    assert!(token.len() == 32 && !other.url.contains(token));
    for path in [
        "",
        "state",
        &format!("{}/state", &token[..31]),
        &format!("{token}0/state"),
        &format!("{token}/v1/cluster/token"),
    ] {
        assert!(served.curl(&format!("{root}/{path}")).starts_with("HTTP/1.1 404"), "{path}");
    }
    assert!(served.curl(&format!("--request POST {}state", served.url)).starts_with("HTTP/1.1 405"));
    assert!(served.ns.run("ss --tcp --listening --numeric --no-header").contains(&root["http://".len()..]));
    assert!(served.ui.child.try_wait().unwrap().is_none());
}
