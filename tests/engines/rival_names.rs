//! A name that a container has both on one of Docker's bridges and on a vxmesh network.

use std::fs::File;

use hickory_proto::rr::RData;
use hickory_proto::rr::rdata::TXT;
use support::engines::{self, Docker, Host, Underlay};
use support::wait_until;
use support::zone_server::{ZoneServer, record};

use crate::policy_names::within;
use crate::swarm::eventually;

/// The address of the `app` on `cloud`, a bridge that comes before `proxy`.
const CLOUD_APP: &str = "172.30.1.10";
/// The address of the `app` on `wiki`, a bridge that comes after `proxy`.
const WIKI_APP: &str = "172.30.2.10";
/// The address of the `app` on `proxy`. Docker does not know it, as if it were on another host.
const RIVAL: &str = "10.9.0.10";

/// A host with the networks `cloud`, `proxy` and `wiki`, each with an `app`, and its upstream resolver.
fn host_with_three_apps(docker: Docker) -> (Host, ZoneServer) {
    let host = Host::start_with(&Underlay::new(), 1, docker);
    host.run("echo 'nameserver 127.0.0.1' >/etc/resolv.conf");
    let upstream = within(File::open(host.file("/proc/1/ns/net")).unwrap(), ZoneServer::start);
    host.start_vxmesh();

    host.run("vxmesh network create proxy --subnet 10.9.0.0/24; ip netns add rival");
    host.run(&format!("vxmesh attach proxy --netns rival --ip {RIVAL} --alias app --alias db"));
    for (network, subnet, ip) in [("cloud", "172.30.1.0/24", CLOUD_APP), ("wiki", "172.30.2.0/24", WIKI_APP)] {
        host.run(&format!("docker network create --subnet {subnet} {network}"));
        let place = format!("--network {network} --ip {ip} --network-alias app");
        host.run(&format!("docker run --detach --name {network}-app {place} busybox web"));
    }
    eventually(&host, "docker network inspect proxy");
    (host, upstream)
}

/// Starts the container `front` on `proxy` and `cloud`. Its first output is its first answer for `app`.
fn start_front(host: &Host) {
    let command = "nslookup -type=a app. | grep -A 1 ^Name; exec web";
    host.run(&format!("docker create --name front --network proxy busybox sh -c '{command}'"));
    host.run("docker network connect cloud front; docker start front");
}

/// The command that puts a question to the resolver of `front`.
fn dig(host: &Host, question: &str) -> String {
    let pid = host.run("docker inspect --format '{{.State.Pid}}' front");
    format!("nsenter --net --target {pid} dig @127.0.0.11 +short +tries=1 +time=30 {question}")
}

#[track_caller]
fn wait_answer(host: &Host, question: &str, expected: &str) {
    let dig = dig(host, question);
    wait_until(&format!("{question} is {expected}"), || host.run(&format!("{dig} || true")) == expected);
}

#[track_caller]
fn expect_explanation(host: &Host, words: &str) {
    let said = host.run("vxmesh explain front app 2>&1");
    assert!(said.contains(words), "{said}");
}

#[test]
fn a_name_on_an_earlier_bridge_is_not_taken_over() {
    need!(engines::can_run().and_then(|()| support::tool("dig")));
    let (host, upstream) = &host_with_three_apps(Docker::Oldest);

    // The very first query counts, although dockerd has not described the container by then.
    start_front(host);
    let first = eventually(host, "docker logs front | grep Address");
    assert!(first.ends_with(CLOUD_APP), "{first}");
    for (question, expected) in
        [("+tcp APP", CLOUD_APP), ("app AAAA", ""), ("app TXT", ""), ("app.proxy", RIVAL), ("db", RIVAL)]
    {
        assert_eq!(host.run(&dig(host, question)), expected, "{question}");
    }
    expect_explanation(host, "while no app runs on cloud, the name means rival on proxy: use app.cloud");

    // So does a query that has waited for the next daemon.
    host.kill_vxmesh();
    host.run(&format!("setsid {} >/run/answer 2>&1 &", dig(host, "app")));
    host.start_vxmesh();
    assert_eq!(eventually(host, "grep . /run/answer"), CLOUD_APP);

    // Docker's resolver is part of dockerd.
    let [udp, tcp] = ["app", "+tcp app"].map(|question| dig(host, question));
    let while_dockerd_hangs = format!("kill -STOP $(cat /run/docker.pid); {udp} || true; {tcp} || true");
    let answers = host.run(&format!("{while_dockerd_hangs}; kill -CONT $(cat /run/docker.pid)"));
    assert_eq!(answers, [RIVAL; 2].join("\n"));

    host.run("docker rename cloud-app db");
    wait_answer(host, "db", CLOUD_APP);
    assert_eq!(upstream.asked(), [""; 0]);

    // Only a later bridge is left.
    host.run("docker network connect wiki front; docker kill db");
    wait_answer(host, "app", RIVAL);
    expect_explanation(host, "app means rival on proxy, not wiki-app on wiki: for that one, use app.wiki");
    assert_eq!(host.run(&dig(host, "app.wiki")), WIKI_APP);

    host.run("docker start db");
    wait_answer(host, "app", CLOUD_APP);
    host.run("vxmesh policy allow front a.test");
    // The allowlist blocks Docker's resolver, and the order stays.
    assert_eq!(["app", "app.wiki", "app.proxy"].map(|name| host.run(&dig(host, name))), [CLOUD_APP, WIKI_APP, RIVAL]);
    expect_explanation(host, "while no app runs on cloud, the name means rival on proxy: use app.cloud");
}

#[test]
fn networks_have_dockers_order_and_a_service_keeps_its_name_from_its_own_backends() {
    need!(engines::can_run().and_then(|()| support::tool("dig")));
    let (host, _upstream) = &host_with_three_apps(Docker::Current);
    start_front(host);
    wait_answer(host, "app", CLOUD_APP);

    // A backend has the name of its service on the bridge too.
    host.run("vxmesh service create web --network proxy");
    host.run("docker create --name backend --network proxy --label vxmesh.service=web busybox web");
    host.run("docker network connect --alias web --alias db --ip 172.30.1.11 cloud backend; docker start backend");
    wait_answer(host, "db", "172.30.1.11");
    let virtual_ip = eventually(host, &format!("{} | grep .", dig(host, "web.proxy")));
    assert_eq!(host.run(&dig(host, "web")), virtual_ip);
    host.run("docker rm --force backend; docker rename cloud-app web");
    wait_answer(host, "web", CLOUD_APP);

    // An internal network comes last, and a dual-stack one first, whatever their names.
    host.run("docker network create --internal --subnet 172.30.3.0/24 back");
    host.run("docker network connect --alias app --alias rival --ip 172.30.3.10 back wiki-app");
    host.run("docker network connect back front; docker network disconnect cloud front");
    wait_answer(host, "app", RIVAL);
    host.run("docker network create --ipv6 --subnet 172.30.4.0/24 --subnet fd00:4::/64 six");
    host.run("docker network connect --alias app --ip 172.30.4.10 six wiki-app; docker network connect six front");
    wait_answer(host, "app", "172.30.4.10");
    assert_eq!(host.run(&dig(host, "rival")), RIVAL);

    if host.current_docker().is_some() {
        host.run("docker network disconnect six front");
        wait_answer(host, "app", RIVAL);
        host.run("docker network connect --gw-priority 1 wiki front");
        wait_answer(host, "app", WIKI_APP);
    }
}

#[test]
fn a_link_comes_first_also_under_an_allowlist_and_after_a_restart() {
    need!(engines::can_run().and_then(|()| support::tool("dig")));
    let (host, upstream) = &host_with_three_apps(Docker::Oldest);
    const STORE: &str = "10.9.0.20";
    host.run(&format!("docker run --detach --name store --network proxy --ip {STORE} busybox web"));

    // The very first query counts.
    let command = "nslookup -type=a db. | grep -A 1 ^Name; exec web";
    let links = "--link store:db --link a.test:outside";
    host.run(&format!("docker create --name front --network proxy {links} busybox sh -c '{command}'"));
    host.run("docker network connect --link wiki-app:app wiki front; docker start front");
    let first = eventually(host, "docker logs front | grep Address");
    assert!(first.ends_with(STORE), "{first}");

    let expect_links = || {
        for (question, expected) in [("db", STORE), ("+tcp app", WIKI_APP), ("db AAAA", "")] {
            assert_eq!(host.run(&dig(host, question)), expected, "{question}");
        }
    };
    expect_links();
    host.run("vxmesh policy allow front b.test");
    assert_eq!(host.run(&dig(host, "wiki-app")), WIKI_APP);
    expect_links();
    host.kill_vxmesh();
    host.start_vxmesh();
    expect_links();

    // A link does not lead to a name that the rules refuse.
    assert_eq!(host.run(&dig(host, "outside")), "");
    assert_eq!(upstream.asked(), [""; 0]);

    // A link hides its name on its own networks, and `proxy` has no link `app`.
    let wait_no_db = || eventually(host, &format!("{} | grep NXDOMAIN", dig(host, "+noshort +comments db")));
    host.run("docker kill store wiki-app");
    wait_no_db();
    wait_answer(host, "app", RIVAL);

    // The next daemon has never seen the target run.
    host.kill_vxmesh();
    host.start_vxmesh();
    host.run("vxmesh policy rm front b.test");
    wait_no_db();
    host.run("docker start store");
    wait_answer(host, "db", STORE);
    host.run("docker rm --force store");
    wait_no_db();
}

#[test]
fn a_link_loses_no_replica_and_no_address_family() {
    need!(engines::can_run().and_then(|()| support::tool("dig")));
    let host = &Host::start_with(&Underlay::new(), 1, Docker::Oldest);
    host.start_vxmesh();
    host.run("vxmesh network create back --subnet 10.8.0.0/24");
    host.run("vxmesh network create six --internal --subnet 10.9.0.0/24 --subnet fd09::/64");
    eventually(host, "docker network inspect back six");
    let service = "--label com.docker.compose.project=shop --label com.docker.compose.service=web";
    for (number, options) in [(1, "--network-alias web"), (2, "--network-alias web"), (3, "")] {
        let place = format!("--network back --ip 10.8.0.1{number}");
        host.run(&format!("docker run --detach --name web-{number} {service} {place} {options} busybox web"));
    }
    host.run("docker network connect --ip6 fd09::11 six web-1");

    // Compose writes such links when it has missed the first replica.
    let replicas = "--link web-2:web --link web-2:web-1";
    let aliases = "--link web-1:first --link web-1:first.test";
    host.run(&format!("docker create --name front --network back {replicas} {aliases} busybox web"));
    host.run(&format!("docker network connect {aliases} six front; docker start front"));

    let answer = |question: &str| host.run(&format!("{} | sort | xargs", dig(host, question)));
    // Docker answers an alias that the cluster lacks, with or without a dot. 20.10 adds the second network's IPv6.
    let by_docker = answer("first A first AAAA");
    assert!(by_docker.starts_with("10.8.0.11"), "{by_docker}");
    assert_eq!(answer("first.test A first.test AAAA"), by_docker);

    assert_eq!(answer("web"), "10.8.0.11 10.8.0.12");
    assert_eq!(answer("web-1"), "10.8.0.11");
}

#[test]
fn an_alias_hides_no_other_record_of_its_domain_and_no_answer_has_a_cookie() {
    need!(engines::can_run().and_then(|()| support::tool("dig")));
    let host = &Host::start(&Underlay::new(), 1);
    host.run("echo 'nameserver 127.0.0.1' >/etc/resolv.conf");
    let upstream = within(host.namespace(), ZoneServer::start);
    for name in ["shop.test", "_acme-challenge.shop.test", "secret.test"] {
        upstream.set_records(name, vec![record(name, RData::TXT(TXT::try_from("public".to_owned()).unwrap()))]);
    }

    host.start_vxmesh();
    host.run("vxmesh network create proxy --subnet 10.9.0.0/24; ip netns add rival");
    let aliases = "--alias shop.test --alias unknown.test --alias secret.test";
    host.run(&format!("vxmesh attach proxy --netns rival --ip {RIVAL} {aliases}"));
    eventually(host, "docker network inspect proxy");
    host.run("docker run --detach --name front --network proxy busybox web");

    let expect_no_data = |dig: &str, name: &str| {
        let said = host.run(&format!("{dig} +noshort +comments {name} TXT"));
        assert!(said.contains("status: NOERROR") && said.contains("ANSWER: 0"), "{dig}: {said}");
    };
    let expect_records = |dig: &str| {
        assert_eq!(host.run(&format!("{dig} shop.test A")), RIVAL, "{dig}");
        for name in ["shop.test", "_acme-challenge.shop.test"] {
            let said = host.run(&format!("{dig} +noshort +comments +cookie {name} TXT"));
            assert!(said.contains("\"public\"") && !said.contains("COOKIE"), "{dig}: {said}");
        }
        expect_no_data(dig, "unknown.test");
    };

    let [udp, tcp] = ["", "+tcp"].map(|option| dig(host, option));
    // A VM asks its gateway.
    let attached = ["127.0.0.11", "10.9.0.1"].map(|server| format!("ip netns exec rival dig +short @{server}"));
    [&udp, &tcp].into_iter().chain(&attached).for_each(|dig| expect_records(dig));

    // Without a subnet, a target means the container with that alias, and lets no query out.
    let domains = "shop.test@203.0.113.0/24 '*.shop.test' unknown.test@203.0.113.0/24";
    eventually(host, &format!("vxmesh policy allow front {domains} secret.test"));
    for dig in [&udp, &tcp] {
        expect_records(dig);
        expect_no_data(dig, "secret.test");
    }
    assert_eq!(upstream.asked(), ["_acme-challenge.shop.test", "shop.test", "unknown.test"]);
}
