//! A port of the own host, a domain in a private subnet, and a `deny` by name: packets, and what each verb says.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, TcpListener, UdpSocket};

use super::lab::{expect_icmp_error, receive, udp_socket};
use super::sites::{HOST, Sites, expect_reset, pass};
use support::client_hello::hello;
use support::dns::{can, code};
use support::netns::Netns;
use support::{SHORT_WAIT, resumed, wait_until};

const HOST_V6: &str = "2001:db8:51::1";

/// Expects words in what a command prints, also if it takes the observer a moment.
fn expect_said(sites: &Sites, line: &str, words: &str) {
    let mut said = String::new();
    let is_said = support::holds_within(SHORT_WAIT, || {
        let output = sites.host.try_line(line);
        said = output.out + &output.err;
        said.split_whitespace().collect::<Vec<_>>().join(" ").contains(words)
    });
    assert!(is_said, "{line}: {words:?} is not in {said}");
}

/// What `vxmesh run` says after a script.
fn summary(sites: &Sites, options: &str, script: &str) -> String {
    let words: Vec<&str> = ["run"].into_iter().chain(options.split(' ')).chain(["--", "bash", "-c", script]).collect();
    sites.host.ns.enter(|| sites.host.vx(&words)).err
}

fn expect_hello(sites: &Sites, server: &TcpListener, (ip, name): (&str, &str), passes: bool) {
    let pair = sites.pair(server, ip);
    if passes {
        pass(&pair.0, &pair.1, &hello(name));
    } else {
        (&pair.0).write_all(&hello(name)).unwrap();
        expect_reset(&pair);
    }
}

/// A socket of the container that is connected to a server.
fn udp_client(sites: &Sites, ip: &str, port: u16) -> UdpSocket {
    let any: IpAddr = if ip.contains(':') { "::" } else { "0.0.0.0" }.parse().unwrap();
    let client = udp_socket(&sites.container, (any, 0));
    client.connect((ip, port)).unwrap();
    client
}

#[test]
fn a_rule_opens_one_port_of_the_host_to_one_container_while_it_lasts() {
    need!(can());
    let (mut sites, other) = (Sites::allowing("any host:8000", &["VXMESH_WORKERS=3"]), Netns::new("other"));
    sites.host.ok(&format!("attach red --netns {} --name other --allow any", other.name()));
    sites.host.ok("policy allow --dry-run box host:8001");
    sites.host.ok("policy allow box host:7946");
    let [server, _closed] = [8000, 8001].map(|port| sites.host.ns.bind(|| TcpListener::bind(("::", port))));
    let udp_server = udp_socket(&sites.host.ns, ([0; 16], 8000));
    let open = [HOST, HOST_V6].map(|ip| {
        let (pair, udp) = (sites.pair(&server, ip), udp_client(&sites, ip, 8000));
        pass(&pair.0, &pair.1, b"request");
        udp.send(b"datagram").unwrap();
        assert_eq!(receive(&udp_server).0, b"datagram");
        assert!(sites.connect(ip, 8001).is_err() && sites.connect(ip, 7946).is_err());
        assert!(other.enter(|| std::net::TcpStream::connect((ip, 8000))).is_err());
        (pair, udp)
    });
    expect_said(&sites, "policy check box host:8000", "is allowed");
    expect_said(&sites, &format!("policy check box [{HOST_V6}]:8000/udp"), "is allowed");
    expect_said(&sites, "policy check box host:7946", "is one of vxmesh's own ports");
    expect_said(&sites, "policy check other host:8000", "or allow host:8000");
    expect_said(&sites, &format!("explain other {HOST}:8000"), "or allow host:8000");
    expect_said(&sites, "policy suggest box", "allow box host:self:8000/udp");

    assert!(sites.host.terminate().success());
    sites.host.restart();
    open.iter().for_each(|((client, server), _)| pass(client, server, b"after the restart"));

    // `any` still passes these flows.
    sites.host.ok("policy rm box host:8000");
    for ((client, _server), udp) in &open {
        assert_eq!(resumed(|| (&*client).read(&mut [0])).map_err(|e| e.kind()), Err(ErrorKind::ConnectionReset));
        expect_icmp_error(udp, b"datagram");
    }
    sites.host.ok("policy allow network:red host:8000");
    expect_said(&sites, &format!("explain box {HOST}:8000"), "that is allowed by a rule");
    expect_said(&sites, "export", "host:self:8000");

    let script = format!("exec 2>/dev/null; : >/dev/tcp/{HOST}/8000; : >/dev/tcp/{HOST}/8001");
    let advice = |list| format!("vxmesh: refused: {HOST}:8001 (TCP, once). To allow it, add: --allow {list}\n");
    assert_eq!(summary(&sites, "--allow host:8000", &script), advice("host:8001"));
    assert!(summary(&sites, "--deny any:25", &script).contains(&advice("any,host:8001")));
}

#[test]
fn a_domain_opens_its_addresses_in_its_subnet_and_is_checked_by_its_server_name() {
    need!(can());
    let sites = Sites::allowing("*.corp.test@192.168.77.0/25 six.test@[fd77::/64] plain.test", &[]);
    sites.outside.ip("route add local fd77::/64 dev lo");
    let (server, udp_server) = (sites.listen(443), udp_socket(&sites.outside, ([0; 16], 5000)));
    for (name, ip) in [("git.corp.test", "192.168.77.5"), ("six.test", "fd77::5")] {
        assert!(!sites.reaches(ip, 443));
        sites.resolve(name, ip);
        expect_hello(&sites, &server, (ip, name), true);
        expect_hello(&sites, &server, (ip, "wiki.test"), false);
        udp_client(&sites, ip, 5000).send(b"datagram").unwrap();
        assert_eq!(receive(&udp_server).0, b"datagram");
        expect_said(&sites, &format!("policy check box {name}"), "is allowed");
        expect_said(&sites, "policy suggest box", &format!("{name}@"));
    }
    for (name, ip) in
        [("a.corp.test", "192.168.77.200"), ("b.corp.test", "203.0.113.5"), ("plain.test", "192.168.77.6")]
    {
        sites.resolve(name, ip);
        assert!(!sites.reaches(ip, 443), "{name}");
        expect_said(&sites, &format!("policy check box {name}"), "is refused");
    }
    expect_said(&sites, "policy check box plain.test", "allow plain.test@192.168.77.6");
    expect_said(&sites, "explain box git.corp.test:443", "(box: allow *.corp.test@192.168.77.0/25)");

    let script = "exec 2>/dev/null; : >/dev/tcp/plain.test/443";
    let said = summary(&sites, "--network red --allow plain.test", script);
    assert!(said.contains("--allow plain.test@192.168.77.6:443\n"), "{said}");
    assert_eq!(summary(&sites, "--network red --allow plain.test@192.168.77.6:443", script), "");
}

#[test]
fn a_denied_name_stays_closed_at_a_shared_address_whatever_allows_it() {
    need!(can());
    let sites = Sites::allowing("*.hub.test", &["VXMESH_WORKERS=3"]);
    let (server, shared) = (sites.listen(443), ["203.0.113.5", "2001:db8:113::5"]);
    ["api.hub.test", "gist.hub.test"].iter().for_each(|name| sites.resolve(name, shared[0]));
    let [of_api, of_gist] = ["api.hub.test", "gist.hub.test"].map(|name| {
        let pair = sites.pair(&server, shared[0]);
        pass(&pair.0, &pair.1, &hello(name));
        pass(&pair.1, &pair.0, b"the answer");
        pair
    });
    expect_said(&sites, "policy deny box gist.hub.test", "can now connect to an external address only if");
    expect_reset(&of_gist);
    pass(&of_api.0, &of_api.1, b"still there");

    let mut before = "*.hub.test";
    for allowed in [before, "any", "203.0.113.0/24,2001:db8:113::/64,internet"] {
        sites.host.ok(&format!("policy rm box {before}"));
        sites.host.ok(&format!("policy allow box {allowed}"));
        before = allowed;
        assert_eq!(code(&sites.container, "gist.hub.test A"), "NXDOMAIN", "{allowed}");
        for ip in shared {
            sites.resolve("api.hub.test", ip);
            expect_hello(&sites, &server, (ip, "api.hub.test"), true);
            expect_hello(&sites, &server, (ip, "Gist.hub.test."), false);
        }
        expect_said(&sites, "policy check box api.hub.test", "is allowed");
        expect_said(&sites, "policy check box gist.hub.test", "(box: deny gist.hub.test)");
    }
    expect_said(&sites, "explain box gist.hub.test:443", "(box: deny gist.hub.test)");
    let names_rule = |line: &str| line.contains("gist.hub.test:443") && line.contains("deny gist.hub.test");
    wait_until("flows has the rule", || sites.host.ok("flows --refused").lines().any(names_rule));

    // Without any `allow`, neither a bare address nor QUIC leads to the name.
    sites.host.ok(&format!("policy rm box {before}"));
    let udp_server = udp_socket(&sites.outside, ([0; 16], 5000));
    for (ip, unknown) in [("203.0.113.6", "203.0.113.9"), ("2001:db8:113::6", "2001:db8:113::9")] {
        sites.resolve("api.hub.test", ip);
        assert!(!sites.reaches(unknown, 443));
        expect_icmp_error(&udp_client(&sites, unknown, 5000), b"datagram");
        expect_icmp_error(&udp_client(&sites, ip, 443), b"QUIC");
        udp_client(&sites, ip, 5000).send(b"named").unwrap();
        assert_eq!(receive(&udp_server).0, b"named");
    }
    // No server name tells the two names of this address apart.
    expect_icmp_error(&udp_client(&sites, shared[0], 5000), b"datagram");
    expect_said(&sites, "policy check box 203.0.113.9:443", "cannot tell which domain this connection is for");

    let script = "exec 2>/dev/null; for to in api.hub.test gist.hub.test 203.0.113.9; do : >/dev/tcp/$to/443; done";
    let said = summary(&sites, "--network red --deny gist.hub.test", script);
    let parts = ["--allow any,203.0.113.9:443\n", "the rule \"deny gist.hub.test\" blocks it\n"];
    assert!(parts.iter().all(|part| said.contains(part)) && !said.contains("api"), "{said}");
}

#[test]
fn the_advice_for_a_name_that_leads_to_a_host_of_the_cluster_works() {
    need!(can());
    let sites = Sites::allowing("login.test", &[]);
    let proxy = Netns::new("proxy");
    sites.host.attach("red", &proxy, "--publish 8080:80");
    let _published = proxy.bind(|| TcpListener::bind("[::]:80"));
    let _of_host = sites.host.ns.bind(|| TcpListener::bind("[::]:8000"));

    for (ip, port, target) in [
        (HOST, 8080, format!("{HOST}:8080")),
        (HOST_V6, 8080, format!("[{HOST_V6}]:8080")),
        (HOST, 8000, "host:self:8000".to_owned()),
    ] {
        sites.resolve("login.test", ip);
        let advice = format!("name-based rules do not cover the cluster's hosts: allow {target}");
        expect_said(&sites, &format!("policy check box login.test:{port}"), &advice);
        let word = if target.contains('[') { format!("'{target}'") } else { target.clone() };
        expect_said(&sites, &format!("explain box login.test:{port}"), &format!("`vxmesh policy allow box {word}`"));

        sites.host.ok(&format!("policy allow box {target}"));
        wait_until(&format!("{target} is allowed"), || sites.connect(ip, port).is_ok());
    }
}
