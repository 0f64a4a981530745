//! The TLS server name of connections to port 443, and the HTTP host of those to port 80.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener};

use socket2::SockRef;
use vxmesh_datapath::core::edge::EdgeFlowId;
use vxmesh_datapath::core::edge::message::{EdgeOrder, EdgeReport};

use super::sites::{Sites, expect, expect_reset, pass};
use support::client_hello::{hello, hello_retry_request, long_hello};
use support::dns::can;
use support::edge::{EdgeLab, container};
use support::{SHORT_WAIT, root, wait_until};

const CDN: &str = "203.0.113.5";

fn get(host: &str) -> Vec<u8> {
    format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n").into()
}

fn post(host: &str, body_len: usize) -> Vec<u8> {
    format!("POST / HTTP/1.1\r\nHost: {host}\r\nContent-Length: {body_len}\r\n\r\n").into()
}

fn expect_passed(sites: &Sites, server: &TcpListener, ip: &str, first: &[u8]) {
    let (client, accepted) = sites.pair(server, ip);
    pass(&client, &accepted, first);
    pass(&accepted, &client, b"the answer");
    pass(&client, &accepted, b"more");
}

fn expect_refused(sites: &Sites, server: &TcpListener, ip: &str, first: &[u8]) {
    let pair = sites.pair(server, ip);
    (&pair.0).write_all(first).unwrap();
    expect_reset(&pair);
}

#[test]
fn a_server_name_needs_our_answer_with_this_address() {
    need!(can());
    let sites = Sites::allowing("a.test b.test", &[]);
    let server = sites.listen(443);
    assert!(!sites.reaches(CDN, 443), "whatever name would follow");
    sites.resolve("a.test", CDN);
    expect_refused(&sites, &server, CDN, &hello("b.test"));
    sites.resolve("b.test", "203.0.113.6");
    expect_refused(&sites, &server, CDN, &hello("b.test"));
    expect_passed(&sites, &server, "203.0.113.6", &hello("b.test"));
    expect_passed(&sites, &server, CDN, &hello("A.test."));
}

#[test]
fn sites_that_share_an_address_are_told_apart() {
    need!(can());
    // The container's shard is then another than the one that hears the edge process.
    let sites = Sites::allowing("a.test b.test 203.0.113.9", &["VXMESH_WORKERS=3"]);
    let server = sites.listen(443);
    for ip in [CDN, "2001:db8:113::5"] {
        sites.resolve("a.test", ip);
        expect_passed(&sites, &server, ip, &hello("a.test"));
        for first in [hello("evil.test"), long_hello(None, 32, 1000), b"GET / HTTP/1.1\r\n".to_vec()] {
            expect_refused(&sites, &server, ip, &first);
        }
    }
    sites.wait_refusal("evil.test");
    let refused = || sites.host.ok("flows --refused");
    wait_until("flows has the refusals", || ["evil.test:443", CDN].iter().all(|name| refused().contains(name)));
    assert!(!refused().contains("a.test"), "{}", refused());
    // A rule by address asks for no name.
    expect_passed(&sites, &server, "203.0.113.9", b"SSH-2.0");

    sites.resolve("b.test", CDN);
    let [of_a, of_b] = ["a.test", "b.test"].map(|name| {
        let pair = sites.pair(&server, CDN);
        pass(&pair.0, &pair.1, &hello(name));
        pass(&pair.1, &pair.0, b"the answer");
        pair
    });
    sites.host.ok("policy rm box a.test");
    expect_reset(&of_a);
    pass(&of_b.0, &of_b.1, b"still there");
}

#[test]
fn a_long_hello_is_read_whole() {
    need!(can());
    let sites = Sites::allowing("a.test", &[]);
    let server = sites.listen(443);
    sites.resolve("a.test", CDN);
    for (share_len, record_len) in [(1216, 1 << 14), (16_000, 1 << 14), (16_000, 100)] {
        expect_passed(&sites, &server, CDN, &long_hello(Some("a.test"), share_len, record_len));
        expect_refused(&sites, &server, CDN, &long_hello(Some("evil.test"), share_len, record_len));
    }
    expect_refused(&sites, &server, CDN, &long_hello(Some("a.test"), 16_500, 1 << 14));

    let (pair, first) = (sites.pair(&server, CDN), hello("a.test"));
    first.chunks(3).for_each(|segment| (&pair.0).write_all(segment).unwrap());
    expect(&pair.1, &first);
    let pair = sites.pair(&server, CDN);
    (&pair.0).write_all(&first[..first.len() - 1]).unwrap();
    pair.0.shutdown(Shutdown::Write).unwrap();
    expect_reset(&pair);
}

#[test]
fn servers_are_called_first_and_may_speak_first_on_other_ports() {
    need!(can());
    let sites = Sites::allowing("a.test", &[]);
    sites.resolve("a.test", CDN);
    assert!(!sites.reaches(CDN, 443), "nobody listens");
    let (client, accepted) = sites.pair(&sites.listen(25), CDN);
    pass(&accepted, &client, b"220 ready\r\n");

    let server = sites.listen(443);
    let pair = sites.pair(&server, CDN);
    (&pair.1).write_all(b"220 ready\r\n").unwrap();
    expect_reset(&pair);
    // A test for an open port is no offence.
    let (client, mut accepted) = sites.pair(&server, CDN);
    drop(client);
    assert_eq!(accepted.read(&mut [0]).unwrap(), 0);
}

#[test]
fn held_connections_stay_held_over_a_handover() {
    need!(root());
    let mut lab = EdgeLab::new();
    let (server, first) = (lab.server(0), hello("a.test"));
    let [reading, asked, refused] = [1, 2, 3].map(EdgeFlowId);
    let pairs = [(reading, 20), (asked, first.len()), (refused, first.len())].map(|(flow, sent)| {
        lab.daemon.order(&EdgeOrder::ConnectTls { flow, from: container(flow), to: server.local_addr().unwrap() });
        lab.daemon.until(|report| *report == EdgeReport::Connected { flow });
        let pair = (lab.arrive(flow, false), server.accept().unwrap().0);
        for end in [&pair.0, &pair.1] {
            end.set_read_timeout(Some(SHORT_WAIT)).unwrap();
        }
        (&pair.0).write_all(&first[..sent]).unwrap();
        pair
    });
    let report_of = |flow| EdgeReport::ServerName { flow, name: Some("a.test".to_owned()) };
    lab.daemon.until(|report| *report == report_of(refused));

    lab.renew();
    (&pairs[0].0).write_all(&first[20..]).unwrap();
    for (flow, (client, accepted)) in [reading, asked].into_iter().zip(&pairs) {
        lab.daemon.until(|report| *report == report_of(flow));
        lab.daemon.order(&EdgeOrder::ReleaseName { flow, name: Some("a.test".to_owned()) });
        expect(accepted, &first);
        pass(accepted, client, b"the answer");
    }
    lab.daemon.order(&EdgeOrder::End { flow: refused });
    expect_reset(&pairs[2]);
}

#[test]
fn the_hello_after_a_retry_request_reaches_the_server_with_the_first_name_only() {
    need!(can());
    let sites = Sites::allowing("a.test", &[]);
    let server = sites.listen(443);
    sites.resolve("a.test", CDN);
    let [same, other] = ["a.test", "evil.test"].map(|second| {
        let pair = sites.pair(&server, CDN);
        // A hostile client need not wait for the server.
        (&pair.0).write_all(&[hello("a.test"), hello(second)].concat()).unwrap();
        expect(&pair.1, &hello("a.test"));
        (&pair.1).write_all(&hello_retry_request()).unwrap();
        pair
    });
    expect(&same.0, &hello_retry_request());
    expect(&same.1, &hello("a.test"));
    pass(&same.0, &same.1, b"more");
    expect_reset(&other);
}

#[test]
fn each_request_to_port_80_needs_an_allowed_host() {
    need!(can());
    let sites = Sites::allowing("a.test b.test", &["VXMESH_WORKERS=3"]);
    let server = sites.listen(80);
    for ip in [CDN, "2001:db8:113::5"] {
        ["a.test", "b.test"].iter().for_each(|name| sites.resolve(name, ip));
        expect_refused(&sites, &server, ip, &get("evil.test"));
        let pair = sites.pair(&server, ip);
        let (client, accepted) = &pair;
        pass(client, accepted, &[get("a.test"), get("b.test"), post("a.test", 40_000), vec![b'x'; 39_999]].concat());
        // As an urgent byte, it would be missing in the server's stream.
        SockRef::from(client).send_out_of_band(b"!").unwrap();
        expect(accepted, b"!");
        pass(accepted, client, b"the answers");
        (&pair.0).write_all(&get("evil.test")).unwrap();
        expect_reset(&pair);
    }
    sites.wait_refusal("evil.test");

    let (client, accepted) = sites.pair(&server, CDN);
    pass(&client, &accepted, b"GET / HTTP/1.1\r\nHost: a.test\r\nUpgrade: websocket\r\n\r\n");
    pass(&accepted, &client, b"HTTP/1.1 101 Switching Protocols\r\n\r\n");
    pass(&client, &accepted, b"\x81\x00");

    let (client, mut accepted) = sites.pair(&server, CDN);
    pass(&client, &accepted, &get("a.test"));
    client.shutdown(Shutdown::Write).unwrap();
    assert_eq!(accepted.read(&mut [0]).unwrap(), 0);
    pass(&accepted, &client, b"the answer");
}

#[test]
fn a_connection_goes_on_by_its_name_when_the_rule_for_its_address_is_removed() {
    need!(can());
    let sites = Sites::allowing("a.test internet", &[]);
    sites.resolve("a.test", CDN);
    let mut pairs = Vec::new();
    for (port, first) in [(443, hello as fn(&str) -> Vec<u8>), (80, get)] {
        let server = sites.listen(port);
        pairs.push([first("a.test"), first("evil.test"), b"another protocol".to_vec()].map(|first| {
            let pair = sites.pair(&server, CDN);
            pass(&pair.0, &pair.1, &first);
            pass(&pair.1, &pair.0, b"the answer");
            pair
        }));
    }
    sites.host.ok("policy rm box internet");
    for [named, others @ ..] in &pairs {
        others.iter().for_each(expect_reset);
        pass(&named.1, &named.0, b"the rest");
        pass(&named.0, &named.1, &get("a.test"));
    }
}

#[test]
fn requests_are_followed_over_a_handover_and_a_verdict_counts_for_its_own_name() {
    need!(root());
    let mut lab = EdgeLab::new();
    let (server, flow) = (lab.server(0), EdgeFlowId(1));
    let asks =
        |name: &'static str| move |report: &_| *report == EdgeReport::ServerName { flow, name: Some(name.into()) };
    let release = EdgeOrder::ReleaseName { flow, name: Some("a.test".to_owned()) };
    lab.daemon.order(&EdgeOrder::ConnectHttp { flow, from: container(flow), to: server.local_addr().unwrap() });
    lab.daemon.until(|report| *report == EdgeReport::Connected { flow });
    let pair = (lab.arrive(flow, false), server.accept().unwrap().0);
    [&pair.0, &pair.1].iter().for_each(|end| end.set_read_timeout(Some(SHORT_WAIT)).unwrap());
    (&pair.0).write_all(&post("a.test", 4)).unwrap();
    lab.daemon.until(asks("a.test"));
    lab.daemon.order(&release);
    expect(&pair.1, &post("a.test", 4));

    lab.renew();
    (&pair.0).write_all(&[b"body", &get("evil.test")[..]].concat()).unwrap();
    expect(&pair.1, b"body");
    lab.daemon.until(asks("evil.test"));
    lab.daemon.order(&release);
    lab.daemon.order(&EdgeOrder::End { flow });
    expect_reset(&pair);
}
