//! Traffic through virtual IPs, also while backends are missing or go.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use serde_json::Value;
use socket2::{Domain, Socket, Type};
use vxmesh::api::Service;

use support::cluster::{container, wait_backends};
use support::dns::{can, code, data};
use support::fabric::Fabric;
use support::host::Host;
use support::lab::{UNDERLAY, attach_known, one_host, wait_network};
use support::netns::Netns;
use support::pages::{Call, Load, PORT, Page, ask_udp, calls};
use support::{CONVERGENCE_WAIT, SHORT_WAIT, holds_within, resumed, root, wait_until};

/// Three hosts with network `red` and its service `shop`.
struct Shop {
    hosts: [Host; 3],
    /// The service's virtual IPs.
    v4: IpAddr,
    v6: IpAddr,
    fabric: Fabric,
}

fn shown(host: &Host, name: &str) -> Service {
    let answer = host.api("GET", &format!("/v1/services/{name}"), &Value::Null);
    serde_json::from_value(answer.body).unwrap()
}

impl Shop {
    fn new(options: &str) -> Shop {
        let fabric = Fabric::new();
        let hosts = fabric.cluster::<3>();
        hosts[0].ok("network create red --subnet 10.1.0.0/24 --subnet fd01::/64");
        wait_network("red", &hosts.each_ref());
        hosts[0].ok(&format!("service create shop --network red {options}"));
        for host in &hosts {
            wait_until("the service is known", || host.try_line("service inspect shop").ok());
        }
        let vips = shown(&hosts[0], "shop").networks[0].vips.clone();
        let [v4, v6] = vips[..] else { panic!("{vips:?}") };
        Shop { hosts, v4, v6, fabric }
    }

    /// Starts `each` pages on every host, and waits until all hosts know them.
    fn stock(&self, each: usize) -> Vec<Page> {
        let hosts = self.hosts.iter().flat_map(|host| std::iter::repeat_n(host, each));
        let pages: Vec<Page> = hosts.map(|host| Page::start(host, "red", "shop")).collect();
        wait_backends(&self.hosts, "shop", pages.len());
        pages
    }

    /// Attaches a container, and waits until the other hosts know it. A host drops packets of
    /// unknown containers.
    fn client(&self, at: usize, network: &str) -> Netns {
        let ns = Netns::new("c");
        let host = &self.hosts[at];
        let others: Vec<&Host> = self.hosts.iter().filter(|h| h.vtep != host.vtep).collect();
        attach_known(host, network, &ns, "", &others);
        ns
    }
}

fn names(pages: &[Page]) -> BTreeSet<String> {
    pages.iter().map(|page| page.name().to_owned()).collect()
}

#[test]
fn sixty_calls_reach_all_nine_backends() {
    need!(root());
    let shop = Shop::new("");
    let pages = shop.stock(3);
    let clients = [0, 1, 2].map(|at| shop.client(at, "red"));
    for client in &clients {
        for vip in [shop.v4, shop.v6] {
            let answers = calls(client, vip, 60);
            assert!(answers.failures.is_empty(), "{answers:?}");
            assert_eq!(answers.by.keys().cloned().collect::<BTreeSet<_>>(), names(&pages));
        }
        client.ping(shop.v4);
        client.ping(shop.v6);
    }
    // A backend may be a client of its own service, and may be served by itself.
    let answers = calls(&pages[0].ns, shop.v4, 27);
    assert!(answers.failures.is_empty(), "{answers:?}");
    assert!(answers.by.contains_key(pages[0].name()), "{answers:?}");
}

/// The page that a client gets at a host's published port. Call this in the client's namespace.
fn page_for(client: IpAddr, host: IpAddr) -> io::Result<String> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.bind(&SocketAddr::new(client, 0).into())?;
    socket.connect_timeout(&SocketAddr::new(host, PORT).into(), SHORT_WAIT)?;
    socket.set_read_timeout(Some(SHORT_WAIT))?;

    let line = BufReader::new(TcpStream::from(socket)).lines().next();
    line.unwrap_or_else(|| Err(io::ErrorKind::UnexpectedEof.into()))
}

#[test]
fn with_affinity_a_hundred_clients_keep_their_backends_at_all_hosts_and_over_restarts() {
    need!(root());
    let mut shop = Shop::new(&format!("--affinity client-ip --publish {PORT}:{PORT}"));
    let pages = [0, 1, 2, 2].map(|at| Page::start(&shop.hosts[at], "red", "shop"));
    let outside = shop.fabric.plug(100);
    let clients: Vec<IpAddr> = (101..=200).map(Fabric::vtep).collect();
    for client in &clients {
        outside.address(&format!("{client}/32"), UNDERLAY);
    }

    // Each client's backend, which must be the same at all hosts.
    let backends = |shop: &Shop, ready: usize| {
        wait_backends(&shop.hosts, "shop", ready);
        let [first, second, third] = shop.hosts.each_ref().map(|host| {
            let host = host.vtep;
            wait_until("the port is open", || Call::new(&outside, host).is_ok());
            outside.enter(|| Vec::from_iter(clients.iter().map(|client| page_for(*client, host).unwrap())))
        });
        assert_eq!((&second, &third), (&first, &first));
        first
    };
    let before = backends(&shop, 4);
    assert_eq!(BTreeSet::from_iter(before.iter().cloned()), names(&pages));

    for at in 0..3 {
        shop.hosts[at].terminate();
        shop.hosts[at].restart();
        assert_eq!(backends(&shop, 4), before, "after the restart of host {at}");
    }

    shop.hosts[0].ok(&format!("detach {} --drain 0", pages[0].name()));
    for (before, after) in before.iter().zip(backends(&shop, 3)) {
        assert_eq!(*before != after, before == pages[0].name(), "from {before} to {after}");
    }
}

#[test]
fn with_prefer_local_calls_stay_on_their_host_while_its_backend_takes_them() {
    need!(root());
    let shop = Shop::new(&format!("--prefer-local --publish {PORT}:{PORT}"));
    let mut pages = shop.stock(1);
    let clients = [0, 1, 2].map(|at| shop.client(at, "red"));
    let reached = |from: &Netns, to: IpAddr| {
        let answers = calls(from, to, 100);
        assert!(answers.failures.is_empty(), "{answers:?}");
        BTreeSet::from_iter(answers.by.into_keys())
    };
    for (at, host) in shop.hosts.iter().enumerate() {
        wait_until("the port is open", || Call::new(&host.ns, host.vtep).is_ok());
        let outside = &shop.hosts[(at + 1) % 3].ns;
        for (from, to) in [(&clients[at], shop.v4), (&clients[at], shop.v6), (outside, host.vtep)] {
            assert_eq!(reached(from, to), names(&pages[at..=at]), "{to}");
        }
    }

    // The others take what the local backend refuses.
    pages[2].close();
    assert_eq!(reached(&clients[2], shop.v4), names(&pages[..2]));
    pages[2].open();

    let loads = [Load::start(&clients[0], shop.v4), Load::start(&shop.hosts[1].ns, shop.hosts[0].vtep)];
    wait_until("calls are under way", || loads.iter().all(|load| load.made() > 5));
    shop.hosts[0].ok(&format!("detach {}", pages[0].name()));
    wait_until("calls go elsewhere", || loads.iter().all(|load| load.so_far().by.len() > 1));
    for answers in loads.map(Load::stop) {
        assert!(answers.failures.is_empty(), "{answers:?}");
    }

    assert!(shop.hosts[2].ok("export").contains("prefer-local = true"));
    shop.hosts[2].ok("service update shop --prefer-local=false");
    wait_until("the second host follows", || reached(&clients[1], shop.v4) == names(&pages[1..]));
}

#[test]
fn datagrams_pass_also_in_fragments() {
    need!(root());
    let shop = Shop::new("");
    let pages = shop.stock(1);
    let client = shop.client(0, "red");
    for vip in [shop.v4, shop.v6] {
        for len in [1, 1400, 8000, 60_000] {
            let mut served = BTreeSet::new();
            for _ in 0..6 {
                let (name, got) = ask_udp(&client, vip, len).unwrap();
                assert_eq!(got, len, "by {name}, {vip}");
                served.insert(name);
            }
            assert_eq!(served, names(&pages), "{vip}, {len} bytes");
        }
    }
}

#[test]
fn without_a_backend_callers_hear_so_at_once() {
    need!(can());
    let host = one_host();
    host.ok("network create red --subnet 10.1.0.0/24");
    host.ok("service create shop --network red");
    let vip = shown(&host, "shop").networks[0].vips[0];
    let client = container(&host, "red", "");
    // A connection or datagram without an answer would time out, with another error.
    let refused = Call::new(&client.ns, vip).unwrap_err();
    assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
    let answer = client.ns.enter(|| {
        let socket = UdpSocket::bind(("0.0.0.0", 0))?;
        socket.connect((vip, PORT))?;
        socket.set_read_timeout(Some(Duration::from_secs(5)))?;
        socket.send(b"?")?;
        resumed(|| socket.recv(&mut [0]))
    });
    assert_eq!(answer.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
    assert_eq!((code(&client.ns, "shop"), data(&client.ns, "shop").len()), ("NOERROR".into(), 0));
    assert!(host.ok("service ls").contains("0/0"), "{}", host.ok("service ls"));
    // The only backend calls itself.
    let page = Page::start(&host, "red", "shop");
    let mut own = Call::new(&page.ns, vip).unwrap();
    own.echo().unwrap();
    assert_eq!(own.name, page.name());
    assert_eq!(ask_udp(&page.ns, vip, 4000).unwrap(), (page.name().to_owned(), 4000));
}

#[test]
fn a_killed_host_costs_nothing_once_it_is_known() {
    need!(root());
    let mut shop = Shop::new("");
    let pages = shop.stock(1);
    let client = shop.client(0, "red");
    let load = Load::start(&client, shop.v4);
    let mut held: Vec<Call> = Vec::new();
    while !held.iter().any(|call| call.name == pages[2].name()) {
        held.push(Call::new(&client, shop.v4).unwrap());
    }
    shop.hosts[2].kill_9();
    wait_backends([&shop.hosts[0]], "shop", 2);
    let failed = load.so_far().failures.len();
    let mark = load.made();
    wait_until("two seconds of calls more", || load.made() > mark + 200);
    let answers = load.stop();
    // Calls that were under way when the host was killed may have failed later.
    let late = answers.failures.len() - failed;
    assert!(late <= 4, "after it was known, {late} of them: {answers:?}");
    let last = calls(&client, shop.v4, 60);
    assert!(last.failures.is_empty(), "{last:?}");
    assert_eq!(last.by.len(), 2);
    // After the host's removal, connections to its backend end with an error.
    shop.hosts[0].ok(&format!("node rm {}", shop.hosts[2].ns.name()));
    for call in &mut held {
        match call.echo() {
            Ok(()) => assert_ne!(call.name, pages[2].name()),
            Err(e) => {
                assert_eq!(call.name, pages[2].name(), "{e}");
                assert_ne!(e.kind(), io::ErrorKind::WouldBlock, "it waited in vain: {call:?}");
            }
        }
    }
}

#[test]
fn flows_survive_a_restart_of_the_clients_daemon() {
    need!(root());
    let mut shop = Shop::new("");
    let pages = shop.stock(1);
    let client = shop.client(0, "red");
    let mut held: Vec<Call> = (0..9).map(|_| Call::new(&client, shop.v4).unwrap()).collect();
    assert!(shop.hosts[0].terminate().success());
    for killed in [false, true] {
        shop.hosts[0].restart();
        wait_backends(&shop.hosts, "shop", pages.len());
        for call in &mut held {
            call.echo().unwrap_or_else(|e| panic!("{e}: {call:?}"));
        }
        if !killed {
            let left = shop.hosts[0].data_dir().join("flows");
            wait_until("flows are left in case it is killed", || left.exists());
            shop.hosts[0].kill_9();
        }
    }
}

#[test]
fn a_thousand_services_across_three_hosts() {
    need!(root());
    let shop = Shop::new("");
    for (i, host) in shop.hosts.iter().enumerate() {
        let create = |n: usize| {
            let body = serde_json::json!({ "name": format!("s{n}"), "networks": ["red6"] });
            let answer = host.api("POST", "/v1/services", &body);
            assert_eq!(answer.status, 201, "{answer:?}");
        };
        if i == 0 {
            host.ok("network create red6 --subnet 10.6.0.0/16");
            wait_network("red6", &shop.hosts.each_ref());
        }
        (0..1000).filter(|n| n % 3 == i).for_each(create);
    }
    for host in &shop.hosts {
        let all = holds_within(CONVERGENCE_WAIT, || host.status().services == 1001);
        assert!(all, "{} of 1001", host.status().services);
    }
    let pages: Vec<Page> =
        [5, 500, 999].iter().zip(&shop.hosts).map(|(n, host)| Page::start(host, "red6", &format!("s{n}"))).collect();
    let client = shop.client(1, "red6");
    for (n, page) in [5, 500, 999].iter().zip(&pages) {
        wait_backends(&shop.hosts, &format!("s{n}"), 1);
        let vip = shown(&shop.hosts[1], &format!("s{n}")).networks[0].vips[0];
        let answers = calls(&client, vip, 10);
        assert_eq!(answers.by.get(page.name()), Some(&10), "s{n}: {answers:?}");
    }
}

#[test]
fn least_conn_counts_the_connections_of_all_workers() {
    need!(root());
    let fabric = Fabric::new();
    let host = Host::start(fabric.plug(1), Fabric::vtep(1), &["--workers", "2"]);
    host.ok("network create red --subnet 10.1.0.0/24");
    host.ok("service create shop --network red --scheduler least-conn");
    let pages: Vec<Page> = (0..4).map(|_| Page::start(&host, "red", "shop")).collect();
    let vip = shown(&host, "shop").networks[0].vips[0];
    // Containers with neighbouring addresses are in different groups.
    let clients: Vec<_> = (0..8).map(|_| container(&host, "red", "")).collect();
    let held: Vec<Call> = clients.iter().map(|c| Call::new(&c.ns, vip).unwrap()).collect();
    for round in held.chunks(pages.len()) {
        let served: BTreeSet<String> = round.iter().map(|call| call.name.clone()).collect();
        assert_eq!(served, names(&pages));
    }
}
