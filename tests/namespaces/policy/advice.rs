//! What `explain` advises for a refusal works as it is printed, and opens only that connection.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener};
use std::process::Command;
use std::thread::JoinHandle;

use serde_json::{Value, json};
use socket2::SockRef;
use vxmesh::api::{Explanation, StepResult};

use super::lab::hosts;
use super::sites::{HOST, Sites};
use crate::edge::basics::{AddressMirror, PORT, see, see_udp};
use support::client_hello::hello;
use support::dns::{can, data};
use support::host::Host;
use support::lab::{Pair, wait_network};
use support::netns::{Netns, Output};
use support::{SHORT_WAIT, resumed, root, wait_until};

/// The address of a client outside, in [`Sites`].
const CLIENT: &str = "198.51.100.2";
const CDN: &str = "203.0.113.5";
const WRONG_SERVER_NAME: &str = "the TLS server name or HTTP host is not one of the allowed names for this address";

/// Rules that refuse a connection, and what `explain` must say of it.
struct Refusal<'a> {
    /// Commands of `vxmesh policy`.
    rules: &'a [&'a str],
    /// The arguments of `explain`.
    question: &'a str,
    /// A part of the problem.
    cause: &'a str,
    /// The command. `DENIES` stands for the ids of all `deny` rules.
    advice: &'a str,
    connects: &'a dyn Fn() -> bool,
}

impl Refusal<'_> {
    /// Asks the host `asked`, and runs its advice in a shell on `operator`. Leaves no rule behind.
    fn check(&self, asked: &Host, operator: &Host) {
        let question = self.question;
        for rule in self.rules {
            asked.ok(&format!("policy {rule}"));
        }
        wait_until(&format!("{question} is refused"), || !(self.connects)());

        let told = explain(asked, question);
        let (problem, command) =
            told.problem.as_ref().zip(told.command.as_ref()).unwrap_or_else(|| panic!("{told:#?}"));
        assert!(problem.contains(self.cause) && problem.ends_with(&format!("`{command}`")), "{told:#?}");
        let denies = rule_ids(asked, |rule| rule["action"] == "deny");
        assert_eq!(sorted_ids(command), self.advice.replace("DENIES", &denies), "{question}");

        run_in_shell(operator, command);
        wait_until(&format!("{question} works after {command}"), self.connects);
        assert_eq!(explain(asked, question).problem, None, "{question}");

        let left = rule_ids(asked, |_| true);
        if !left.is_empty() {
            asked.ok(&format!("policy rm {left}"));
        }
    }
}

fn explain(host: &Host, question: &str) -> Explanation {
    let output = host.try_line(&format!("explain {question} --format json"));
    serde_json::from_str(&output.out).expect(&output.err)
}

/// The sorted ids of some rules.
fn rule_ids(host: &Host, is_wanted: fn(&Value) -> bool) -> String {
    let rules: Vec<Value> = serde_json::from_str(&host.ok("policy ls --format json")).unwrap();
    let mut ids: Vec<_> =
        rules.iter().filter(|rule| is_wanted(rule)).map(|rule| rule["id"].as_str().unwrap()).collect();
    ids.sort_unstable();
    ids.join(" ")
}

/// A command, with the arguments of its `policy rm` in order.
fn sorted_ids(command: &str) -> String {
    let Some((before, ids)) = command.split_once("policy rm ") else { return command.to_owned() };
    let mut ids: Vec<_> = ids.split(' ').collect();
    ids.sort_unstable();
    format!("{before}policy rm {}", ids.join(" "))
}

/// With `failglob`, a pattern that is not quoted is an error.
fn run_in_shell(host: &Host, command: &str) {
    let script = format!("shopt -s failglob\nvxmesh() {{ \"$PROGRAM\" --socket \"$SOCKET\" \"$@\"; }}\n{command}");
    let mut shell = Command::new("bash");
    shell.args(["-c", &script]).env("PROGRAM", support::host::binary()).env("SOCKET", host.socket());
    let output = Output::of(&mut shell);
    assert!(output.ok(), "{command}: {output:?}");
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn tcp(from: &Netns, to: &str) -> bool {
    see(from, SocketAddr::new(ip(to), PORT)).is_ok()
}

fn ping(from: &Netns, to: &str) -> bool {
    from.try_run(&format!("ping -c 1 -W 5 {to}")).ok()
}

/// A container with a server.
struct Container {
    _mirror: AddressMirror,
    ns: Netns,
}

impl Container {
    /// `arguments` are those of `attach`, without the namespace. Waits until all `hosts` know it.
    fn attach(host: &Host, arguments: &str, hosts: &[&Host]) -> Container {
        let ns = Netns::new("box");
        host.ok(&format!("attach {arguments} --netns {}", ns.name()));
        wait_for_endpoints(hosts);
        Container { _mirror: AddressMirror::start(&ns), ns }
    }
}

fn wait_for_endpoints(hosts: &[&Host]) {
    let ids = |host: &Host| BTreeSet::from_iter(host.endpoints().into_iter().map(|endpoint| endpoint.id));
    wait_until("the hosts know the same endpoints", || hosts.iter().all(|host| ids(host) == ids(hosts[0])));
}

#[test]
fn the_advised_command_allows_each_kind_of_refused_connection() {
    need!(can());
    let Pair { a, b } = &hosts("");
    let web = Container::attach(a, "red --name web --ip 10.1.0.10", &[a, b]);
    let db = Container::attach(b, "red --name db --alias store --ip 10.1.0.20 --label tier=data", &[a, b]);
    check_containers((a, b), &web.ns);
    check_services((a, b), &web.ns);
    check_namesakes((a, b), &web.ns);
    drop((web, db));

    let sites = Sites::allowing("a.test", &[]);
    sites.host.ok("policy rm box --all");
    check_sites(&sites);
    check_server_names(&sites);
    check_hosts_ports(&sites);
}

fn check_containers((a, b): (&Host, &Host), web: &Netns) {
    let to_db = Refusal {
        rules: &["allow web mail.test:80"],
        question: "web db:80",
        cause: "no egress rule of web allows it; to allow it, run",
        advice: "vxmesh policy allow web db:80",
        connects: &|| tcp(web, "10.1.0.20"),
    };
    let ping_db = Refusal { question: "web db/icmp", connects: &|| ping(web, "10.1.0.20"), ..to_db };
    let by_deny = Refusal { cause: "is refused by rule", advice: "vxmesh policy rm DENIES", ..to_db };
    let wide = "to allow it, and all else that the rule denies, run";
    let both_ends = "vxmesh policy allow web db:80 && vxmesh policy allow --ingress db web:80";

    for refusal in [
        Refusal { ..to_db },
        Refusal { question: "web 10.1.0.20:80", ..to_db },
        Refusal { question: "web store.red:80", advice: "vxmesh policy allow web store:80", ..to_db },
        Refusal { rules: &["allow network:red mail.test:80"], ..to_db },
        Refusal {
            question: "web db:80/udp",
            advice: "vxmesh policy allow web db:80/udp",
            connects: &|| see_udp(web, SocketAddr::new(ip("10.1.0.20"), PORT)).is_ok(),
            ..to_db
        },
        Refusal {
            rules: &["allow --ingress tier=data api:80"],
            cause: "no ingress rule of db allows it",
            advice: "vxmesh policy allow --ingress db web:80",
            ..to_db
        },
        Refusal { rules: &["allow web mail.test:80", "allow --ingress db api:80"], advice: both_ends, ..to_db },
        Refusal { rules: &["deny web db:80"], cause: "(web: deny db:80); to allow it, run", ..by_deny },
        Refusal { rules: &["deny network:red tier=data"], cause: wide, ..by_deny },
        Refusal { rules: &["deny web db", "deny web any:80", "deny --ingress db web"], ..by_deny },
        Refusal {
            rules: &["allow web mail.test:80", "deny web db"],
            advice: "vxmesh policy allow web db:80 && vxmesh policy rm DENIES",
            ..by_deny
        },
        Refusal { rules: &["deny web db/icmp"], cause: "(web: deny db/icmp)", advice: by_deny.advice, ..ping_db },
        Refusal { question: "web 10.1.0.20/icmp", advice: "vxmesh policy allow web db/icmp", ..ping_db },
        Refusal {
            rules: &["allow --ingress db web:80"],
            cause: "no ingress rule of db allows it",
            advice: "vxmesh policy allow --ingress db web/icmp",
            ..ping_db
        },
    ] {
        refusal.check(b, a);
    }
}

fn check_services((a, b): (&Host, &Host), web: &Netns) {
    a.ok("service create api --network red");
    wait_until("the other host knows the service", || b.try_line("service inspect api").ok());
    let backends = [(a, 1), (b, 2)].map(|(host, n)| {
        Container::attach(host, &format!("red --name api-{n} --service api --ip 10.1.0.3{n}"), &[a, b])
    });
    wait_until("both backends answer", || {
        explain(a, "web api:80").steps.iter().any(|step| step.found.contains("2 of 2 backends answered"))
    });
    let vip = &data(web, "api A")[0];

    let to_api = Refusal {
        rules: &["allow web db:80"],
        question: &format!("web {vip}:80"),
        cause: "no egress rule of web allows it",
        advice: "vxmesh policy allow web api:80",
        // The backends take turns.
        connects: &|| tcp(web, vip) && tcp(web, vip),
    };
    let at_backends = Refusal { question: "web api:80", cause: "no ingress rule of api-", ..to_api };

    for refusal in [
        Refusal { ..to_api },
        Refusal { rules: &["deny web api-2"], cause: "deny api-2", advice: "vxmesh policy rm DENIES", ..to_api },
        Refusal {
            rules: &["allow --ingress api db:80"],
            advice: "vxmesh policy allow --ingress api web:80",
            ..at_backends
        },
        // A rule of the service would close the other backend, which has no allowlist.
        Refusal {
            rules: &["allow --ingress api-2 db:80"],
            advice: "vxmesh policy allow --ingress api-2 web:80",
            connects: &|| tcp(web, "10.1.0.32"),
            ..at_backends
        },
        Refusal {
            rules: &["allow api mail.test:80"],
            question: "api-1 db:80",
            cause: "no egress rule of api-1 allows it",
            advice: "vxmesh policy allow api-1 db:80",
            connects: &|| tcp(&backends[0].ns, "10.1.0.20"),
        },
    ] {
        refusal.check(a, b);
    }
}

/// Other containers, networks and keywords have the same names.
fn check_namesakes((a, b): (&Host, &Host), web: &Netns) {
    a.ok("network create blue --subnet 10.2.0.0/24");
    a.ok("network create db --subnet 10.3.0.0/24");
    wait_network("db", &[a, b]);
    wait_network("blue", &[a, b]);
    let _other_web = Container::attach(b, "blue --name web", &[a, b]);
    let _other_store = Container::attach(b, "blue --name store", &[a, b]);
    let _other_replica = Container::attach(b, "blue --name cache-2", &[a, b]);
    let _keyword = Container::attach(b, "red --name private --ip 10.1.0.40", &[a, b]);
    let _replicas = [(a, 1), (b, 2)].map(|(host, n)| {
        Container::attach(host, &format!("red --name cache-{n} --alias cache --ip 10.1.0.4{n}"), &[a, b])
    });
    let both = Container::attach(a, "red --name both", &[a, b]);
    a.ok(&format!("attach blue --name both --netns {}", both.ns.name()));
    wait_for_endpoints(&[a, b]);

    let from_web = Refusal {
        rules: &["allow web.red mail.test:80"],
        question: "web.red db:80",
        cause: "no egress rule of web allows it",
        advice: "vxmesh policy allow web.red db:80",
        connects: &|| tcp(web, "10.1.0.20"),
    };
    for refusal in [
        Refusal { ..from_web },
        Refusal {
            rules: &["allow --ingress container:db api:80"],
            cause: "no ingress rule of db allows it",
            advice: "vxmesh policy allow --ingress container:db web:80",
            ..from_web
        },
        Refusal {
            question: "web.red private:80",
            advice: "vxmesh policy allow web.red name:private:80",
            connects: &|| tcp(web, "10.1.0.40"),
            ..from_web
        },
        Refusal {
            question: "web.red cache:80",
            advice: "vxmesh policy allow web.red cache:80",
            connects: &|| tcp(web, "10.1.0.41") && tcp(web, "10.1.0.42"),
            ..from_web
        },
        // A rule for `store` would open the container on blue too.
        Refusal {
            rules: &["allow network:red mail.test:80"],
            question: "both store.red:80",
            cause: "an allow rule of both will also limit it on its other networks",
            advice: "vxmesh policy allow both.red db:80",
            connects: &|| tcp(&both.ns, "10.1.0.20"),
        },
        Refusal {
            rules: &["allow network:red mail.test:80", "allow network:blue mail.test:80"],
            question: "both 10.1.0.42:80",
            cause: "no egress rule of both allows it; to allow it, run",
            advice: "vxmesh policy allow both.red 10.1.0.42:80",
            connects: &|| tcp(&both.ns, "10.1.0.42"),
        },
    ] {
        refusal.check(a, b);
    }
}

fn check_sites(sites: &Sites) {
    let _server = sites.listen(7000);
    sites.zone.set("b.test", &[CDN]);
    sites.zone.set("nas.test", &["192.168.77.5"]);
    let reaches = |name: &str| {
        let answer = data(&sites.container, &format!("{name} A"));
        answer.first().is_some_and(|ip| sites.reaches(ip, 7000))
    };

    let to_site = Refusal {
        rules: &["allow box a.test:443"],
        question: "box b.test:7000",
        cause: "no egress rule of box allows the name",
        advice: "vxmesh policy allow box b.test:7000",
        connects: &|| reaches("b.test"),
    };
    let to_address = Refusal {
        question: "box [2001:db8:113::5]:7000",
        cause: "no egress rule of box allows it",
        advice: "vxmesh policy allow box '[2001:db8:113::5]:7000'",
        connects: &|| sites.reaches("2001:db8:113::5", 7000),
        ..to_site
    };

    for refusal in [
        Refusal { ..to_site },
        Refusal { rules: &["allow box b.test:443"], cause: "no egress rule of box allows it", ..to_site },
        Refusal { rules: &["deny box b.test"], cause: "deny b.test", advice: "vxmesh policy rm DENIES", ..to_site },
        Refusal {
            rules: &["allow box nas.test:7000"],
            question: "box nas.test:7000",
            cause: "name-based rules do not cover private addresses",
            advice: "vxmesh policy allow box nas.test@192.168.77.5:7000",
            connects: &|| reaches("nas.test"),
        },
        Refusal { ..to_address },
        // Without `any`, the first `allow` would close all other connections.
        Refusal {
            rules: &["deny box a.test"],
            cause: "vxmesh cannot tell which domain",
            advice: "vxmesh policy allow box any '[2001:db8:113::5]:7000'",
            ..to_address
        },
    ] {
        refusal.check(&sites.host, &sites.host);
    }
}

fn check_server_names(sites: &Sites) {
    let _tls = HelloServer::start(sites);
    let _speaks_first = AddressMirror::start(&sites.outside);
    sites.zone.set("a.test", &[CDN]);
    // The allowed name opens the address that the sites share.
    let shakes_hands = |name: &str| {
        data(&sites.container, "a.test A");
        data(&sites.container, &format!("{name} A"));
        delivers_hello(sites, name)
    };

    let to_shared_address = Refusal {
        rules: &["allow box a.test"],
        question: &format!("box {CDN}:443"),
        cause: WRONG_SERVER_NAME,
        advice: &format!("vxmesh policy allow box {CDN}:443"),
        connects: &|| shakes_hands("unknown.test"),
    };
    let to_other_site = Refusal {
        rules: &["allow box a.test b.test:22"],
        question: "box b.test:443",
        advice: "vxmesh policy allow box b.test:443",
        connects: &|| shakes_hands("b.test"),
        ..to_shared_address
    };

    for refusal in [
        Refusal { ..to_shared_address },
        Refusal { ..to_other_site },
        Refusal { rules: &["allow box a.test"], cause: "no egress rule of box allows the name", ..to_other_site },
        Refusal {
            rules: &["allow box *.test", "deny box b.test:443"],
            cause: "(box: deny b.test:443)",
            advice: "vxmesh policy rm DENIES",
            ..to_other_site
        },
        Refusal {
            question: "box a.test:80",
            advice: &format!("vxmesh policy allow box {CDN}:80"),
            connects: &|| !data(&sites.container, "a.test A").is_empty() && tcp(&sites.container, CDN),
            ..to_shared_address
        },
    ] {
        refusal.check(&sites.host, &sites.host);
    }
}

/// A server at port 443 of all sites, which answers the first bytes of each connection.
struct HelloServer {
    listener: TcpListener,
    thread: Option<JoinHandle<()>>,
}

impl HelloServer {
    fn start(sites: &Sites) -> HelloServer {
        let listener = sites.listen(443);
        let accepting = listener.try_clone().unwrap();
        let thread = std::thread::spawn(move || {
            while let Ok((mut stream, _)) = resumed(|| accepting.accept()) {
                stream.set_read_timeout(Some(SHORT_WAIT)).unwrap();
                if resumed(|| stream.read(&mut [0; 4096])).is_ok_and(|len| len > 0) {
                    // The client may have gone.
                    let _ = stream.write_all(b"the answer");
                }
            }
        });
        HelloServer { listener, thread: Some(thread) }
    }
}

impl Drop for HelloServer {
    fn drop(&mut self) {
        // This ends the thread's accept(2).
        SockRef::from(&self.listener).shutdown(Shutdown::Both).unwrap();
        self.thread.take().unwrap().join().unwrap();
    }
}

/// Whether a [`HelloServer`] answers a ClientHello for `name` at [`CDN`].
fn delivers_hello(sites: &Sites, name: &str) -> bool {
    let Ok(mut client) = sites.connect(CDN, 443) else { return false };
    client.write_all(&hello(name)).is_ok() && resumed(|| client.read(&mut [0])).is_ok_and(|len| len == 1)
}

/// Programs on the host, and published ports from inside and from outside.
fn check_hosts_ports(sites: &Sites) {
    let host = &sites.host;
    let _of_host = host.ns.bind(|| TcpListener::bind("[::]:8000"));
    let _site = Container::attach(host, "red --name site --publish 8080:80", &[host]);
    host.ok("service create shop --network red --publish 8081:80");
    let _backend = Container::attach(host, "red --name shop-1 --service shop", &[host]);
    let visits = |from: &Netns, port| see(from, SocketAddr::new(ip(HOST), port)).is_ok();
    wait_until("the ports are open", || visits(&sites.outside, 8080) && visits(&sites.outside, 8081));

    let from_outside = Refusal {
        rules: &["allow --ingress site box:80"],
        question: &format!("{CLIENT} site:80"),
        cause: "no ingress rule of site allows it",
        advice: &format!("vxmesh policy allow --ingress site {CLIENT}:80"),
        connects: &|| visits(&sites.outside, 8080),
    };
    for refusal in [
        Refusal { ..from_outside },
        Refusal {
            rules: &["deny --ingress site internet"],
            cause: "(site: deny ingress internet)",
            advice: "vxmesh policy rm DENIES",
            ..from_outside
        },
        Refusal {
            rules: &["allow --ingress shop box:80"],
            question: &format!("{CLIENT} shop-1:80"),
            cause: "no ingress rule of shop-1 allows it",
            advice: &format!("vxmesh policy allow --ingress shop {CLIENT}:80"),
            connects: &|| visits(&sites.outside, 8081),
        },
        Refusal {
            rules: &["allow box a.test:443", "allow --ingress site shop:80"],
            question: &format!("box {HOST}:8080"),
            cause: "no egress rule of box allows it",
            advice: &format!("vxmesh policy allow box {HOST}:8080 && vxmesh policy allow --ingress site box:80"),
            connects: &|| visits(&sites.container, 8080),
        },
        Refusal {
            rules: &[],
            question: &format!("box {HOST}:8000"),
            cause: "blocks containers from reaching",
            advice: "vxmesh policy allow box any host:self:8000",
            connects: &|| sites.connect(HOST, 8000).is_ok(),
        },
    ] {
        refusal.check(host, host);
    }
}

#[test]
fn a_rule_from_a_label_is_fixed_in_that_label() {
    need!(root());
    let Pair { a, b } = &hosts("");
    let [web, db] = ["web", "db"].map(Netns::new);
    // As Podman's plug-in attaches a container with labels.
    let attach = |host: &Host, ns: &Netns, name: &str, rules: Value| {
        let endpoint = json!({ "network": "red", "sandbox": { "netns": ns.name() }, "name": name, "container": name });
        let answer = host.api("POST", "/v1/policy/endpoints", &json!({ "endpoint": endpoint, "rules": rules }));
        assert_eq!(answer.status, 201, "{}", answer.body);
    };
    attach(a, &web, "web", json!([{ "action": "allow", "target": "db:81, db:82" }]));
    attach(b, &db, "db", json!([{ "action": "deny", "direction": "ingress", "target": "any:81, any:25" }]));
    b.ok("policy deny --ingress db web:82");
    wait_for_endpoints(&[a, b]);

    for (port, remedy, has_command) in [
        (80, "add `db:80` to the label `vxmesh.allow` of web, then recreate web", false),
        (81, "remove `any:81` from the label `vxmesh.deny-ingress` of db, then recreate db", false),
        (82, "run `vxmesh policy rm", true),
    ] {
        let told = explain(b, &format!("web db:{port}"));
        assert!(told.problem.as_ref().is_some_and(|problem| problem.contains(remedy)), "{told:#?}");
        assert_eq!(told.command.is_some(), has_command, "{told:#?}");
    }
}

#[test]
fn a_name_that_was_sent_to_another_sites_address_has_the_cause_that_flows_gives() {
    need!(can());
    let sites = Sites::allowing("a.test b.test", &[]);
    sites.resolve("a.test", CDN);
    sites.resolve("b.test", "203.0.113.6");
    let _server = HelloServer::start(&sites);
    assert!(!delivers_hello(&sites, "b.test") && !delivers_hello(&sites, "c.test"));

    for name in ["b.test", "c.test"] {
        let told = explain(&sites.host, &format!("box {name}:443"));
        let found = format!("box -> {name} ({CDN}:443) was refused in the last minute: {WRONG_SERVER_NAME}");
        let has_row = told.steps.iter().any(|row| row.result == StepResult::Impaired && row.found.starts_with(&found));
        assert!(has_row, "{told:#?}");
    }
    assert!(sites.host.ok("flows --refused --format json").contains(WRONG_SERVER_NAME));
}

#[test]
fn a_refused_client_outside_is_listed_with_what_explain_needs() {
    need!(can());
    let sites = Sites::allowing("a.test", &[]);
    let host = &sites.host;
    let _site = Container::attach(host, "red --name site --publish 8080:80 --allow-ingress box", &[host]);

    let mut link = None;
    wait_until("the refusal is listed", || {
        assert!(see(&sites.outside, SocketAddr::new(ip(HOST), 8080)).is_err());
        let traffic = host.api("GET", "/v1/traffic", &Value::Null).body;
        link = traffic["links"].as_array().unwrap().iter().find(|link| link["ingress"] == true).cloned();
        link.is_some()
    });

    let link = link.unwrap();
    assert!(link["source_ip"] == CLIENT && link["last_seen_seconds"].is_u64(), "{link}");
    for (question, error) in [
        (format!("{CLIENT} site"), "specify the container's port"),
        (format!("{CLIENT} {HOST}:8080"), "must be a container or a service"),
        (format!("{} site:80", host.endpoint("box").addresses[0].addr()), "is the address of box"),
    ] {
        let output = host.try_line(&format!("explain {question}"));
        assert!(!output.ok() && output.err.contains(error), "{output:?}");
    }
}
