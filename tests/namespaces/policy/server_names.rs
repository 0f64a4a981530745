//! The TLS server name of connections to port 443.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener};

use vxmesh::core::edge::EdgeFlowId;
use vxmesh::core::edge::message::{EdgeOrder, EdgeReport};

use super::sites::{Sites, expect, expect_reset, pass};
use support::client_hello::{hello, long_hello};
use support::dns::can;
use support::edge::{EdgeLab, container};
use support::{SHORT_WAIT, root, wait_until};

const CDN: &str = "203.0.113.5";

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
fn trap_2_a_server_name_needs_our_answer_with_this_address() {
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
fn trap_3_sites_that_share_an_address_are_told_apart() {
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
        pair
    });
    sites.host.ok("policy rm box a.test");
    expect_reset(&of_a);
    pass(&of_b.0, &of_b.1, b"still there");
}

#[test]
fn trap_4_a_long_hello_is_read_whole() {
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
fn trap_5_servers_are_called_first_and_may_speak_first_on_other_ports() {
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
    lab.daemon.order(&EdgeOrder::UdpGso { enabled: true });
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
    lab.daemon.order(&EdgeOrder::UdpGso { enabled: true });
    (&pairs[0].0).write_all(&first[20..]).unwrap();
    for (flow, (client, accepted)) in [reading, asked].into_iter().zip(&pairs) {
        lab.daemon.until(|report| *report == report_of(flow));
        lab.daemon.order(&EdgeOrder::Release { flow });
        expect(accepted, &first);
        pass(accepted, client, b"the answer");
    }
    lab.daemon.order(&EdgeOrder::End { flow: refused });
    expect_reset(&pairs[2]);
}
