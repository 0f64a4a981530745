//! The lists of the web UI, and the names on its map.

mod long {
    use std::collections::BTreeSet;
    use std::net::{TcpListener, UdpSocket};

    use serde_json::{Value, json};

    use crate::observability::at;
    use crate::observability::browser::Browser;
    use crate::observability::page::{Served, can_browse, group, send};
    use support::cluster::wait_settled;
    use support::fabric::Fabric;
    use support::host::Host;
    use support::lab::one_host;
    use support::netns::Netns;
    use support::wait_until;

    /// Each service calls the one at its place in the next tier.
    const TIERS: [&str; 8] = [
        "gateway admin-console mobile-gateway partner-api webhooks",
        "storefront auth graphql rate-limiter scheduler",
        "checkout accounts recommendations catalog notifications",
        "payments sessions search-indexer inventory rabbitmq",
        "worker-invoices worker-imports worker-images worker-exports worker-emails",
        "ledger audit-log thumbnailer reports smtp-relay",
        "pgbouncer kafka minio clickhouse redis",
        "postgres-primary zookeeper backup postgres-replica redis-sentinel",
    ];

    /// Shows the page on a desk's screen and on a telephone, light and dark, and runs `check` each time.
    fn on_each_screen(browser: &Browser, name: &str, check: impl Fn()) {
        for screen in [(420, 3200), (1440, 1900), (1440, 900)] {
            for scheme in ["dark", "light"] {
                browser.screen(screen, scheme);
                browser.value("dispatchEvent(new Event('resize'))");
                wait_until("the page fits", || browser.value("document.documentElement.scrollWidth") == screen.0);
                browser.picture(&format!("{name}-{}x{}-{scheme}", screen.0, screen.1));
                check();
            }
        }
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn forty_services_on_four_hosts_keep_their_names_and_show_each_hosts_problems() {
        need!(can_browse());
        let fabric = Fabric::new();
        let start = |(number, name)| Host::start(fabric.plug(number), Fabric::vtep(number), &["--name", name]);
        let hosts: Vec<Host> = (1..).zip(["host-a", "host-b", "host-c", "host-d"]).map(start).collect();
        let served = Served::start(&hosts[0]);
        let browser = Browser::start(&served.ns);
        browser.open(&served.url);
        browser.wait_text("#welcome", "vxmesh network create");
        on_each_screen(&browser, "empty", || assert_eq!(browser.text("#verdict"), "no problems"));

        hosts[1..].iter().for_each(|host| host.join(&hosts[0]));
        wait_settled(&Vec::from_iter(&hosts));
        let _other_program = hosts[2].ns.bind(|| TcpListener::bind(("0.0.0.0", 8080)));
        hosts[0].ok("network create shop --subnet 10.1.0.0/24");
        hosts[0].ok("network create vault --subnet 10.2.0.0/24 --internal --opt encrypted");
        let services = Vec::from_iter(TIERS.iter().flat_map(|tier| tier.split(' ')));
        for service in &services {
            hosts[0].ok(&format!("service create {service} --network shop"));
        }
        hosts[0].ok("service update gateway --publish-add 8080:80");
        hosts[0].ok("service update backup --health tcp:1");
        hosts[0].ok("policy deny webhooks postgres-primary:5432");
        wait_until("the services are known", || hosts.iter().all(|host| host.status().services == services.len()));

        let containers = Vec::from_iter(services.iter().map(|_| Netns::new("box")));
        for ((service, ns), host) in services.iter().zip(&containers).zip(hosts.iter().cycle()) {
            host.ok(&format!("attach shop --netns {} --name {service}-1 --service {service}", ns.name()));
        }
        wait_until("the containers are known", || hosts.iter().all(|host| host.endpoints().len() == services.len()));
        let sockets = Vec::from_iter(containers.iter().map(|ns| ns.bind(|| UdpSocket::bind(("0.0.0.0", 7000)))));
        for (index, (client, server)) in sockets.iter().zip(&services[5..]).enumerate() {
            client.send_to(&vec![7; 1200 - 30 * index], at(&hosts[0], &format!("{server}-1"), 7000)).unwrap();
        }

        browser.wait_text("#problems", "port 8080/tcp is closed on host host-c\nreported by host-c");
        browser.wait_text("#problems code", "vxmesh service ps backup");
        browser.wait_text("#host-list", " ms");
        browser.wait_text("#network-list", "encrypted, internal");
        browser.wait_text("#service-list [data-key='gateway']", "gateway-1");
        browser.wait_text("#rule-list", "postgres-primary:5432");
        browser.wait_text("#map", "5 more");
        browser.click("#pause");
        on_each_screen(&browser, "forty", || {
            let is_whole = "it => it.scrollWidth <= it.clientWidth && !it.textContent.includes('…')";
            let whole = format!("[...document.querySelectorAll('#map .head .name')].filter({is_whole}).length");
            assert_eq!(browser.value(&whole), 36);
        });

        browser.open(&format!("{}#from=gateway&to=storefront", served.url));
        browser.wait_text("#steps", "using gateway-1 for service gateway");
        assert_eq!(browser.complaints(), [Value::Null; 0]);
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_dead_service_and_a_dead_host_are_red_and_the_healthy_hosts_are_not() {
        need!(can_browse());
        let fabric = Fabric::new();
        let start = |(number, name)| Host::start(fabric.plug(number), Fabric::vtep(number), &["--name", name]);
        let mut hosts: Vec<Host> = (1..).zip(["nuc", "nas", "pi"]).map(start).collect();
        hosts[1..].iter().for_each(|host| host.join(&hosts[0]));
        wait_settled(&Vec::from_iter(&hosts));

        hosts[0].ok("network create home --subnet 10.1.0.0/24");
        let [web, photos, music] = ["web", "photos", "music"].map(|service| {
            hosts[0].ok(&format!("service create {service} --network home"));
            Netns::new("box")
        });
        wait_until("the services are known", || hosts.iter().all(|host| host.status().services == 3));
        for (host, (service, ns)) in hosts.iter().zip([("web", &web), ("photos", &photos), ("music", &music)]) {
            host.ok(&format!("attach home --netns {} --name {service}-1 --service {service}", ns.name()));
        }
        wait_until("the containers are known", || hosts.iter().all(|host| host.endpoints().len() == 3));
        send(&web, &photos, at(&hosts[0], "photos-1", 80), 300_000);
        send(&web, &music, at(&hosts[0], "music-1", 80), 100_000);

        let served = Served::start(&hosts[0]);
        let browser = Browser::start(&served.ns);
        browser.screen((1440, 1400), "light");
        browser.open(&served.url);
        browser.wait_text(&group("photos"), "photos");
        assert_eq!(browser.count("#map .down"), 0);
        let red_hosts = || {
            let rows = "[...document.querySelectorAll('#host-list tr:has(td:last-child .bad)')]";
            browser.value(&format!("{rows}.map(row => row.cells[0].textContent)"))
        };

        hosts[1].ok("detach photos-1");
        browser.wait_text(&format!("{}.down .badge", group("photos")), "no backends");
        browser.wait_text("#problems", "vxmesh service ps photos");
        browser.picture("dead-service");
        assert_eq!(red_hosts(), json!([]));

        hosts[2].kill_9();
        browser.wait_text("#host-list", "down");
        browser.wait_text("#problems", "host pi does not answer");
        browser.wait_text(&format!("{}.down .badge", group("music")), "no ready backend");
        browser.picture("dead-host");
        assert_eq!(red_hosts(), json!(["pi"]));
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn hostile_names_stay_text_in_each_list_and_like_ones_stay_apart() {
        need!(can_browse());
        let host = one_host();
        let served = Served::start(&host);
        let browser = Browser::start(&served.ns);
        browser.open(&served.url);
        browser.wait_text("#host-list", host.ns.name());

        // An honest daemon refuses most of these names, so the page gets them in place of its answer.
        let x = "<img src=x><b>&amp;";
        let problem = json!({"summary": x, "cause": format!("`{x}`"), "remedies": [{"action": x}], "hosts": [x]});
        let backend = json!({"id": x, "name": x, "node": x, "state": x, "reason": x});
        let state = json!({
            "node": x, "encrypted_networks": [], "traffic": {"containers": [], "links": [], "missing": []},
            "status": {"hosts": [{"id": x, "label": x}], "problems": [problem], "notes": [x]},
            "nodes": [{"id": x, "name": x, "state": x, "vtep": x, "version": x}],
            "networks": [{"Name": x, "IPAM": {"Config": [{"Subnet": x}]}}],
            "services": [{"name": x, "published": [], "networks": [], "ready": 0, "backends": [backend]}],
            "policy": {"rules": [{"id": x, "subject": x, "action": x, "target": x}]},
            "endpoints": [], "container_names": {x: {"name": x, "host": x}},
        });
        browser.value(&format!("void (window.fetch = async () => Response.json({state}))"));
        for list in ["#problems code", "#notes", "#host-list", "#network-list", "#service-list", "#rule-list"] {
            browser.wait_text(list, x);
        }
        assert_eq!(browser.count("img, b"), 0);

        let (head, tail) = ("production-europe-west", "consumer-of-the-queue");
        let names =
            json!(["db", "db", format!("{head}-a-{tail}"), format!("{head}-b-{tail}"), "a".repeat(30), "a".repeat(31)]);
        let shown = browser.value(&format!(
            "import('./captions.js').then(({{ abridge, qualifyNamesakes }}) => {{
                const boxes = {names}.map((name, key) => ({{ name, key: String(key) }}));
                qualifyNamesakes(boxes);
                const all = boxes.map(box => box.name);
                return all.map(name => abridge(name, all.filter(it => it !== name), text => text.length <= 16));
            }})"
        ));
        let shown: BTreeSet<String> = serde_json::from_value(shown).unwrap();
        assert!(shown.len() == 6 && shown.iter().all(|name| name.chars().count() <= 16), "{shown:?}");
    }
}
