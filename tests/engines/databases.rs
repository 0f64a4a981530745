//! A Compose service with a volume on two hosts: only one host's container has its names.

use serde_json::{Value, json};
use support::engines::{self, Docker, Host, Underlay};

use crate::readers::{READER_LABEL, address, form_cluster, resolve, wait_resolved, wait_unhealthy};
use crate::swarm::eventually;

/// A host with the project `shop`: a database, and a reader that links to it as `store`.
struct ShopHost<'a>(&'a Host);

impl ShopHost<'_> {
    fn write(&self, db_labels: &Value) {
        let (key, value) = READER_LABEL.trim_start_matches("--label ").split_once('=').unwrap();
        let file = json!({
            "version": "2.4",
            "services": {
                "app": {
                    "image": "busybox", "command": "web", "container_name": "app", "labels": { key: value },
                    "links": ["db:store"],
                },
                "db": { "image": "busybox", "command": "web", "volumes": ["data:/data"], "labels": db_labels },
            },
            "volumes": { "data": {} },
            "networks": { "default": { "name": "proxy", "external": true } },
        });
        self.0.run(&format!("mkdir -p /var/lib/shop; cat >/var/lib/shop/compose.yml <<'END'\n{file}\nEND"));
    }

    fn compose(&self, arguments: &str) -> String {
        self.0.run(&format!("cd /var/lib/shop; {} -f compose.yml {arguments}", self.0.compose()))
    }

    fn db(&self) -> String {
        self.0.compose_container("shop", "db")
    }

    fn db_address(&self) -> String {
        address(self.0, &self.db())
    }

    fn expect(&self, name: &str, addresses: &[&String]) {
        wait_resolved(self.0, "app", name, addresses);
    }
}

fn two_shops([a, b]: [&Host; 2]) -> [ShopHost<'_>; 2] {
    form_cluster(&[a, b]);
    [a, b].map(|host| {
        ShopHost(host).write(&json!({}));
        ShopHost(host)
    })
}

#[test]
fn a_second_database_stands_by_until_it_is_moved_or_declared_a_replica() {
    need!(engines::can_run().and_then(|()| support::tool("dig")));
    let underlay = Underlay::new();
    let hosts = [1, 2].map(|number| Host::start(&underlay, number));
    hosts.iter().for_each(Host::start_vxmesh);
    let [a, b] = &two_shops(hosts.each_ref());
    let host_names = hosts.each_ref().map(|host| host.run("hostname"));

    a.compose("up -d");
    a.expect("db", &[&a.db_address()]);
    b.compose("up -d");
    let standby = b.compose("ps -q db");
    for shop in [a, b] {
        shop.0.wait_problem("container_stands_by", &[&b.db(), &host_names[0], &host_names[1]]);
        for name in ["db", "store", &a.db()] {
            assert_eq!(resolve(shop.0, "app", name), [a.db_address()].into(), "{name}");
        }
        wait_unhealthy(shop.0, "app", &standby, true);
    }
    b.expect("app", &[&address(a.0, "app"), &address(b.0, "app")]);

    // Nothing that happens to either makes the standby take over.
    a.compose("rm --stop --force db");
    b.0.kill_vxmesh();
    b.0.start_vxmesh();
    b.compose("up -d --force-recreate");
    b.0.wait_problem("standby_without_holder", &[&b.db()]);
    b.expect("db", &[]);
    wait_unhealthy(b.0, "app", &b.compose("ps -q db"), true);
    b.0.run("vxmesh explain app db:80 2>&1 | grep 'stands by'");
    a.compose("up -d");
    b.expect("db", &[&a.db_address()]);

    // A move.
    a.compose("rm --stop --force db");
    b.compose("rm --stop --force db");
    b.compose("up -d");
    a.expect("db", &[&b.db_address()]);

    for shop in [a, b] {
        shop.write(&json!({ "vxmesh.replicas": "true" }));
        shop.compose("up -d");
    }
    a.expect("db", &[&a.db_address(), &b.db_address()]);
    eventually(a.0, "! vxmesh status --cluster --format json | grep -e stands_by -e standby -e label");
}

mod long {
    use super::*;

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_replacement_beats_the_database_of_a_dead_host_that_returns() {
        need!(engines::can_run().and_then(|()| support::tool("dig")).and_then(|()| engines::has_compose()));
        let underlay = Underlay::new();
        let [mut first, second] = [1, 2].map(|number| Host::start_with(&underlay, number, Docker::Current));
        [&first, &second].into_iter().for_each(Host::start_vxmesh);
        let [a, b] = two_shops([&first, &second]);
        a.compose("up -d");
        eventually(b.0, "vxmesh endpoint ls | grep shop-db-1");

        // The replacement starts at once, while the dead host still counts as up.
        first.reboot();
        let b = ShopHost(&second);
        b.compose("up -d");
        b.expect("db", &[&b.db_address()]);

        first.start_vxmesh();
        first.start_docker();
        let a = ShopHost(&first);
        a.compose("start");
        assert!(!resolve(a.0, "app", "db").contains(&a.db_address()));
        a.0.wait_problem("container_stands_by", &["shop-db-1"]);
        [&a, &b].into_iter().for_each(|shop| shop.expect("db", &[&b.db_address()]));
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn dockers_resolver_gives_out_no_standby_while_dockerd_starts() {
        need!(engines::can_run().and_then(|()| support::tool("dig")));
        let underlay = Underlay::new();
        let hosts = [1, 2].map(|number| Host::start(&underlay, number));
        hosts.iter().for_each(Host::start_vxmesh);
        let [a, b] = &two_shops(hosts.each_ref());
        a.compose("up -d");
        a.expect("db", &[&a.db_address()]);
        b.compose("up -d db");
        b.0.wait_problem("container_stands_by", &[&b.db()]);
        a.compose("stop db");

        // dockerd describes no container before it has started all, which the further ones delay.
        let asking = "while true; do timeout 1 nslookup -type=a db; echo asked; done";
        b.0.run(&format!("docker update --restart always {}", b.db()));
        let run = "docker run -d --restart always --stop-signal KILL --network proxy";
        b.0.run(&format!("{run} --name client --env START_DELAY=12 busybox sh -c '{asking}'"));
        b.0.run(&format!("for _ in $(seq 12); do {run} --env START_DELAY=15 busybox sleep 999; done"));
        for is_slow in [false, false, true] {
            if is_slow {
                b.0.delay_starts();
            }
            b.0.stop_docker();
            b.0.start_docker();
            b.0.wait_problem("container_stands_by", &[&b.db()]);
        }

        let answers = b.0.run("docker kill client; docker logs client 2>&1");
        assert!(answers.contains("asked") && !answers.contains("Address: 10."), "{answers}");
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn beside_the_last_release_shared_names_stay_until_a_container_is_recreated() {
        need!(engines::can_run().and_then(|()| support::tool("dig")));
        let released = match support::released_program() {
            Ok(program) => program,
            Err(why) => return support::skip(&why),
        };
        let underlay = Underlay::new();
        let hosts = [1, 2, 3].map(|number| Host::start(&underlay, number));
        let start = |host: &Host, version: &str| {
            host.run(&format!("ln -f /run/{version} /run/bin/vxmesh"));
            host.start_vxmesh();
        };
        for host in &hosts {
            std::fs::copy(&released, host.file("/run/released")).unwrap();
            std::fs::copy(support::host::binary(), host.file("/run/today")).unwrap();
            start(host, "released");
        }
        form_cluster(&hosts.each_ref());
        let [a, b, old] = &hosts.each_ref().map(ShopHost);
        for shop in [a, b, old] {
            shop.write(&json!({}));
            shop.compose("up -d");
        }
        old.compose("stop db");
        old.compose("rm --force db");

        // A namesake on a host of the last release is only reported. So is one that was stopped over the upgrade.
        a.0.stop_vxmesh();
        start(a.0, "today");
        a.0.wait_problem("names_split", &[&b.0.run("hostname")]);
        b.compose("stop db");
        b.0.stop_vxmesh();
        start(b.0, "today");
        b.compose("start db");
        b.0.wait_problem("names_split", &[&a.0.run("hostname")]);
        [a, b, old].into_iter().for_each(|shop| shop.expect("db", &[&a.db_address(), &b.db_address()]));

        // The host of the last release obeys the standby's own.
        b.compose("up -d --force-recreate");
        b.0.wait_problem("container_stands_by", &[&b.db()]);
        [a, b, old].into_iter().for_each(|shop| shop.expect("db", &[&a.db_address()]));

        eventually(a.0, "vxmesh endpoint drain app --drain 0 2>&1 | grep 'cannot be drained.*upgrade vxmesh there'");
        a.0.refuses(&format!("vxmesh endpoint drain {}", old.compose("ps -q app")), "0.10 cannot drain it");

        // A host that goes back knows no standby, and its claims no longer count.
        b.0.stop_vxmesh();
        start(b.0, "released");
        [a, b, old].into_iter().for_each(|shop| shop.expect("db", &[&a.db_address(), &b.db_address()]));

        // The database moves there, and the old verdict does not return with the next upgrade.
        a.compose("rm --stop --force db");
        b.0.stop_vxmesh();
        start(b.0, "today");
        eventually(b.0, "vxmesh explain app db:80");
        a.compose("up -d db");
        a.0.wait_problem("container_stands_by", &[&a.db()]);
        [a, b, old].into_iter().for_each(|shop| shop.expect("db", &[&b.db_address()]));
    }
}
