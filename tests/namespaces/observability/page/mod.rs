//! The page of `vxmesh ui`, in a browser. With VXMESH_PICTURES=DIRECTORY, the tests save what they see.

mod cluster;
mod faults;
mod filter;
mod large_cluster;
mod layout;
mod long_names;
mod shop;
mod why;

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};

use super::Running;
use super::browser::{Browser, ENTER, TAB};
use support::dns::{ELSEWHERE, Manner, Upstream};
use support::fabric::Fabric;
use support::host::Host;
use support::lab::{UNDERLAY, one_host};
use support::netns::Netns;
use support::{root, tool, wait_until};

/// `vxmesh ui`, in a namespace of its own.
pub(super) struct Served {
    pub(super) url: String,
    ui: Running,
    pub(super) ns: Netns,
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

/// A machine outside the cluster that is the hosts' resolver, their client and their internet.
struct Outside {
    _resolver: Upstream,
    ns: Netns,
}

impl Outside {
    fn start(fabric: &Fabric) -> Outside {
        let ns = fabric.plug(99);
        ns.address(&format!("{ELSEWHERE}/32"), UNDERLAY);
        Outside { _resolver: Upstream::start(&ns, Ipv4Addr::new(10, 99, 0, 99), Manner::Honest), ns }
    }

    /// Starts a host that uses this machine.
    fn host(&self, fabric: &Fabric, number: u8, name: &str) -> Host {
        let ns = fabric.plug(number);
        ns.ip(&format!("route add {ELSEWHERE} via {}", Fabric::vtep(99)));
        Host::start(ns, Fabric::vtep(number), &["--name", name, "--dns", "10.99.0.99"])
    }
}

pub(super) fn can_browse() -> Result<(), String> {
    root()?;
    ["chromium", "chromedriver", "curl"].into_iter().try_for_each(tool)
}

/// Sends bytes to a port at which `server` listens.
pub(super) fn send(client: &Netns, server: &Netns, to: SocketAddr, bytes: usize) {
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

/// The bytes that the map's elements stand for, added up.
fn bytes_shown(browser: &Browser, selector: &str) -> u64 {
    let all = format!("[...document.querySelectorAll({selector:?})]");
    browser.value(&format!("{all}.reduce((sum, it) => sum + Number(it.dataset.bytes), 0)")).as_u64().unwrap()
}

/// The title of the map's widest line.
fn widest_line(browser: &Browser) -> String {
    let width = "(it => it.querySelector('path').getAttribute('stroke-width'))";
    let lines = format!("[...document.querySelectorAll('#map .line')].sort((a, b) => {width}(b) - {width}(a))");
    browser.value(&format!("{lines}[0].textContent")).as_str().unwrap().to_owned()
}

/// The selector of a service's box on the map.
fn group(name: &str) -> String {
    format!(".box[data-key='group {name}']")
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
        "main.js",
        &format!("{token}/api.d.ts"),
        &format!("{}/state", &token[..31]),
        &format!("{token}0/state"),
        &format!("{token}/v1/cluster/token"),
    ] {
        assert!(served.curl(&format!("{root}/{path}")).starts_with("HTTP/1.1 404"), "{path}");
    }
    assert!(served.curl(&format!("--location {root}/{token}")).contains("<title>vxmesh</title>"));
    assert!(served.get("state").contains(&format!(r#""label":"{}","checked":true"#, host.ns.name())));
    // A parameter cannot lead to another route of the daemon.
    assert!(served.get("endpoint?id=..%2Fcluster%2Ftoken").starts_with("HTTP/1.1 502"));
    assert!(served.curl(&format!("--request POST {}state", served.url)).starts_with("HTTP/1.1 405"));
    assert!(served.ns.run("ss --tcp --listening --numeric --no-header").contains(&root["http://".len()..]));
    assert!(served.ui.child.try_wait().unwrap().is_none());
}

mod long {
    use super::*;

    #[test]
    #[ignore = "tests/long runs it"]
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
        browser.wait_text("#count", "Workloads (500)");
        assert!(browser.text("#workloads").contains("and 300 more") && browser.text("#summary").ends_with(name));
        assert_eq!(browser.text("#workloads td:nth-child(2)"), name);
        browser.picture("many");
        for (typed, found) in [("/ox-49", 11), ("9", 1), ("9", 0)] {
            browser.press(typed);
            assert_eq!(browser.count("#workloads tbody tr"), found, "{typed}");
        }
        browser.open(&format!("{}#container=box-7", served.url));
        browser.wait_text("#panel", &format!("on {name}"));
        browser.open(&format!("{}#container=<b>x</b>&open=<img>&filter=<img>", served.url));
        browser.wait_text("#panel h2", "<b>x</b>");
        // Should a later change of the script try it, the browser itself refuses to read a string as HTML.
        assert_eq!(
            browser.value("(() => { try { document.body.innerHTML = '<b>' } catch (error) { return error.name } })()"),
            "TypeError"
        );
        browser.value("document.getElementById('from').focus()");
        browser.press(&format!("<b>x</b>{TAB}db:1{ENTER}"));
        browser.wait_text("#cause", "\"<b>x</b>\"");
        assert_eq!(browser.count("img, b, main script"), 0);
    }
}
