//! The web UI of 500 containers in 25 services on 10 hosts.

mod long {
    use std::collections::BTreeMap;
    use std::net::{SocketAddr, TcpStream, UdpSocket};

    use vxmesh::api::Endpoint;

    use crate::observability::browser::Browser;
    use crate::observability::page::{Served, bytes_shown, can_browse, group, send, widest_line};
    use crate::observability::top;
    use support::fabric::Fabric;
    use support::host::Host;
    use support::netns::Netns;
    use support::{CONVERGENCE_WAIT, SHORT_WAIT, holds_within};

    /// Each client with its servers.
    const CALLS: [(&str, &str); 13] = [
        ("gateway", "web mobile"),
        ("web", "auth cart search catalog images ads"),
        ("mobile", "cart reviews"),
        ("cart", "orders redis"),
        ("orders", "payments stock kafka postgres"),
        ("search", "elastic ranking"),
        ("catalog", "postgres"),
        ("images", "minio"),
        ("mail", "kafka"),
        ("billing", "postgres"),
        ("metrics", "kafka"),
        ("agents", "search"),
        ("backup", "minio"),
    ];
    const DATAGRAM: [u8; 1000] = [7; 1000];
    /// What each replica of `backup` sends besides its datagrams.
    const BACKUP_BYTES: usize = 200_000;

    struct Replica {
        endpoint: Endpoint,
        socket: UdpSocket,
        ns: Netns,
    }

    impl Replica {
        fn start(host: &Host, service: &str, number: usize) -> Replica {
            let ns = Netns::new("box");
            host.ok(&format!("attach shop --netns {} --name {service}-{number} --service {service}", ns.name()));
            let endpoint = host.endpoint(&format!("{service}-{number}"));
            let socket = ns.enter(|| UdpSocket::bind(("0.0.0.0", 7000)).unwrap());
            socket.set_read_timeout(Some(SHORT_WAIT)).unwrap();
            Replica { endpoint, socket, ns }
        }

        fn at(&self, port: u16) -> SocketAddr {
            SocketAddr::new(self.endpoint.addresses[0].addr(), port)
        }

        /// All namespaces share the kernel's neighbour table, which is too small for what so many would learn.
        fn introduce<'a>(&self, peers: impl Iterator<Item = &'a Replica>) {
            let line = |peer: &Replica| {
                format!("neigh replace {} lladdr {} dev eth0 nud permanent\n", peer.at(0).ip(), peer.endpoint.mac)
            };
            let batch = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(batch.path(), peers.map(line).collect::<String>()).unwrap();
            self.ns.ip(&format!("-batch {}", batch.path().display()));
        }
    }

    /// VXMESH_REPLICAS makes the services smaller, for an unoptimized build.
    fn replica_count() -> usize {
        std::env::var("VXMESH_REPLICAS").map_or(20, |count| count.parse().unwrap())
    }

    fn relations() -> impl Iterator<Item = (&'static str, &'static str)> {
        CALLS.into_iter().flat_map(|(client, servers)| servers.split(' ').map(move |server| (client, server)))
    }

    fn start_services(hosts: &[Host]) -> BTreeMap<&'static str, Vec<Replica>> {
        hosts[0].ok("network create shop --subnet 10.1.0.0/21");
        let mut services: BTreeMap<_, _> = relations().flat_map(<[_; 2]>::from).map(|it| (it, Vec::new())).collect();
        services.insert("logs", Vec::new());
        assert_eq!(services.len(), 25);
        services.keys().for_each(|name| drop(hosts[0].ok(&format!("service create {name} --network shop"))));
        hosts[0].ok("policy deny agents postgres");
        assert!(holds_within(CONVERGENCE_WAIT, || hosts.iter().all(|host| host.status().services == 25)));
        for (name, replicas) in &mut services {
            replicas.extend(
                (0..replica_count()).map(|number| Replica::start(&hosts[number % hosts.len()], name, number + 1)),
            );
        }
        for (name, replicas) in &services {
            let pairs = relations().chain([("agents", "postgres"), ("minio", "backup")]);
            let servers: Vec<_> = pairs.filter(|(client, _)| client == name).map(|(_, server)| server).collect();
            replicas.iter().for_each(|it| it.introduce(servers.iter().flat_map(|server| &services[server])));
        }
        let knows_all =
            |host: &Host| host.endpoints().len() == 25 * replica_count() && host.ok("policy ls").contains("deny");
        assert!(holds_within(CONVERGENCE_WAIT, || hosts.iter().all(knows_all)));
        services
    }

    /// Each replica calls each replica of its servers, which makes 10,000 links. Returns the bytes.
    fn make_traffic(services: &BTreeMap<&str, Vec<Replica>>) -> usize {
        let call = |client: &str, server: &str| {
            for from in &services[client] {
                for to in &services[server] {
                    from.socket.send_to(&DATAGRAM, to.at(7000)).unwrap();
                }
                for to in &services[server] {
                    assert_eq!(to.socket.recv(&mut [0; 2000]).unwrap(), DATAGRAM.len());
                }
            }
        };
        // All of it must fit into the minute that the page shows.
        std::thread::scope(|scope| {
            for (client, server) in relations() {
                scope.spawn(move || call(client, server));
            }
            for (from, to) in services["backup"].iter().zip(services["minio"].iter().rev()) {
                scope.spawn(move || send(&from.ns, &to.ns, to.at(9000), BACKUP_BYTES));
            }
            for (from, to) in services["agents"].iter().zip(&services["postgres"]) {
                from.ns.enter(|| TcpStream::connect_timeout(&to.at(5432), SHORT_WAIT)).unwrap_err();
            }
        });
        relations().count() * replica_count().pow(2) * DATAGRAM.len() + replica_count() * BACKUP_BYTES
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn the_bytes_of_five_hundred_containers_add_up_on_one_screen() {
        need!(can_browse());
        let fabric = Fabric::new();
        let hosts = fabric.cluster::<10>();
        let services = start_services(&hosts);
        let served = Served::start(&hosts[0]);
        let browser = Browser::start(&served.ns);
        browser.screen((1280, 760), "light");
        let sent = make_traffic(&services) as u64;
        browser.open(&served.url);
        browser.wait_text("#summary", &format!("10 hosts, {} containers", 25 * replica_count()));
        browser.wait_text("#refused", &format!("{} times", replica_count()));
        browser.click("#pause");

        let mut by_top = BTreeMap::<String, u64>::new();
        for row in top(&hosts[0]).containers.into_iter().map(|it| it.traffic) {
            *by_top.entry(row.container.service.unwrap()).or_default() += row.last_minute_bytes;
        }
        // `top` counts a byte at both of its ends.
        let (lines, all_by_top) = (bytes_shown(&browser, "#map .line"), by_top.values().sum::<u64>() / 2);
        println!("sent {sent} bytes; top has {all_by_top}, and the lines of the web UI have {lines}");
        let is_near = |a: u64, b: u64| a.abs_diff(b) * 100 <= b;
        // TCP may have sent some bytes again.
        assert!(is_near(lines, all_by_top) && lines >= sent);
        for (service, bytes) in by_top {
            let shown = bytes_shown(&browser, &group(&service));
            assert!(is_near(shown, bytes), "{service} has {shown} bytes on the map, and {bytes} in top");
        }

        browser.picture("large");
        assert!(widest_line(&browser).starts_with("backup → minio"));
        assert!(browser.text("#links li").contains("backup → minio"));
        let refusal = browser.text("#refused");
        assert!(refusal.contains("agents → postgres:5432") && refusal.contains("deny postgres"), "{refusal}");
        assert_eq!((browser.count("#map .line"), browser.count("#map .badge")), (relations().count() as u64 + 1, 1));
        let parts = "[...document.querySelectorAll('.box, #links, #refused')]";
        assert_eq!(browser.value(&format!("{parts}.every(it => it.getBoundingClientRect().bottom <= 760)")), true);
        browser.screen((1280, 900), "dark");
        browser.click("#links a");
        assert_eq!(browser.count("#map a.member"), 2 * replica_count() as u64);
        browser.picture("large-open");
    }
}
