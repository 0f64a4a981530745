use std::net::{IpAddr, SocketAddr};

use super::*;
use crate::wire::testing::flag;
use crate::wire::vxlan::Vni;

const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
const OTHER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));

fn ends(client: u32) -> FlowKey {
    let [a, b, c, d] = client.to_be_bytes();
    FlowKey {
        vni: Vni::new(7).unwrap(),
        protocol: protocol::TCP,
        inside: "10.0.0.5:80".parse().unwrap(),
        outside: SocketAddr::new([a | 0x60, b, c, d].into(), 5000),
    }
}

fn segment(flags: u8) -> TcpSegment {
    TcpSegment { flags, sequence: 1, acknowledged: 1, len: 0 }
}

#[test]
fn answers_go_back_the_way_that_the_client_came() {
    let mut paths = ReturnPaths::new(1);
    assert_eq!(paths.back(&ends(1), None, Now::ZERO), None);
    assert!(paths.record(ends(1), HOST, Some(&segment(flag::SYN)), Now::ZERO));
    assert_eq!(paths.back(&ends(1), None, Now::ZERO), Some(HOST));
    assert!(!paths.record(ends(1), OTHER, Some(&segment(flag::SYN)), Now::ZERO));
    assert_eq!(paths.back(&ends(1), None, Now::ZERO), Some(HOST));
}

#[test]
fn a_closed_connection_makes_room_for_one_by_another_host() {
    let mut paths = ReturnPaths::new(1);
    assert!(paths.record(ends(1), HOST, Some(&segment(flag::SYN)), Now::ZERO));
    assert!(paths.record(ends(1), HOST, Some(&segment(flag::FIN | flag::ACK)), Now::ZERO));
    let later = ConntrackTimeouts::RETURN_PATHS.closed + Duration::from_secs(1);
    assert!(!paths.record(ends(1), OTHER, Some(&segment(flag::SYN)), later), "half closed");
    paths.back(&ends(1), Some(&segment(flag::FIN | flag::ACK)), Now::ZERO);
    assert!(!paths.record(ends(1), OTHER, Some(&segment(flag::ACK)), Now::ZERO));
    assert!(paths.record(ends(1), OTHER, Some(&segment(flag::SYN)), Now::ZERO));
    assert_eq!(paths.back(&ends(1), None, Now::ZERO), Some(OTHER));
}

#[test]
fn of_two_clients_with_one_port_the_later_gets_another() {
    let mut paths = ReturnPaths::new(1);
    let (syn, ack) = (segment(flag::SYN), segment(flag::ACK));
    let mut enter = |by, segment| {
        let (shown, _) = paths.choose_key(ends(1), by, Some(segment), Now::ZERO, |key| key.outside.port() == 5001)?;
        paths.record_as(ends(1), shown, by, Some(segment), Now::ZERO).is_ok().then_some(shown.outside.port())
    };
    assert_eq!(enter(HOST, &syn), Some(5000));
    assert_eq!(enter(OTHER, &ack), None, "it never began");
    assert_eq!(enter(OTHER, &syn), Some(5002));
    assert_eq!(enter(HOST, &syn), Some(5000), "a repeated SYN");
    assert_eq!([enter(OTHER, &syn), enter(OTHER, &ack)], [Some(5002); 2]);
    assert_eq!(paths.back(&at_port(&ends(1), 5002), None, Now::ZERO), Some(OTHER));
    assert_eq!(paths.back(&ends(1), None, Now::ZERO), Some(HOST));
    assert!(paths.has_client(&ends(1), Now::ZERO) && !paths.has_client(&ends(2), Now::ZERO));
}

/// The last packet of a connection came just after a restart.
#[test]
fn a_connection_whose_beginning_was_not_seen_makes_room() {
    let mut paths = ReturnPaths::new(1);
    assert!(paths.record(ends(1), HOST, Some(&segment(flag::ACK)), Now::ZERO));
    assert!(!paths.record(ends(1), OTHER, Some(&segment(flag::ACK)), Now::ZERO));
    assert!(paths.record(ends(1), OTHER, Some(&segment(flag::SYN)), Now::ZERO));
}

#[test]
fn short_connections_do_not_fill_the_table_and_an_idle_one_stays() {
    let mut paths = ReturnPaths::new(1);
    paths.record(ends(0), HOST, Some(&segment(flag::SYN)), Now::ZERO);

    // Five a second, for three hours.
    for client in 1..54_000 {
        let now = Duration::from_millis(200) * client;
        paths.record(ends(client), HOST, Some(&segment(flag::RST)), now);
        assert!(paths.longest_table_len() <= 1024, "after {now:?}");
    }

    assert_eq!(paths.back(&ends(0), None, Duration::from_secs(3 * 3600)), Some(HOST));
}

const SMALL_LIMIT: usize = 100;

fn udp(client: u32) -> FlowKey {
    FlowKey { protocol: protocol::UDP, ..ends(client) }
}

fn connect<V: Copy + Eq + Hash>(paths: &mut ReturnPaths<V>, flow_key: FlowKey, by: V, now: Now) -> bool {
    paths.record(flow_key, by, Some(&segment(flag::SYN)), now)
        && paths.back(&flow_key, Some(&segment(flag::SYN | flag::ACK)), now).is_some()
        && paths.record(flow_key, by, Some(&segment(flag::ACK)), now)
}

fn exchange<V: Copy + Eq + Hash>(paths: &mut ReturnPaths<V>, flow_key: FlowKey, by: V, now: Now) -> bool {
    paths.record(flow_key, by, None, now) && paths.back(&flow_key, None, now).is_some()
}

#[test]
fn a_full_table_forgets_what_is_over() {
    let mut paths = ReturnPaths::with_limit(1, SMALL_LIMIT);
    assert!((0..200).all(|client| paths.record(ends(client), HOST, Some(&segment(flag::RST)), Now::ZERO)));
    assert_eq!((paths.paths.len(), paths.refused), (SMALL_LIMIT, 0));

    assert!(connect(&mut paths, ends(200), HOST, ConntrackTimeouts::RETURN_PATHS.closed * 2));
    assert_eq!((paths.paths.len(), paths.by_client.len()), (1, 1));
}

#[test]
fn finished_flows_keep_out_no_new_one_and_displace_no_bystander() {
    let fin = segment(flag::FIN | flag::ACK);
    let mut paths = ReturnPaths::with_limit(1, SMALL_LIMIT);
    let [idle, half_closed, session] = [ends(0), ends(1), udp(0)];
    let of_small_user = FlowKey { inside: "10.0.0.6:80".parse().unwrap(), ..udp(1) };
    assert!([idle, half_closed].iter().all(|key| connect(&mut paths, *key, HOST, Now::ZERO)));
    paths.back(&half_closed, Some(&fin), Now::ZERO);
    let start = Duration::from_secs(3 * 3600);
    assert!([session, session, of_small_user].iter().all(|key| exchange(&mut paths, *key, HOST, start)));

    for client in 2..2000 {
        let now = start + Duration::from_millis(100) * client;
        assert!(paths.record(ends(client + 10_000), HOST, Some(&segment(flag::SYN)), now), "an unanswered SYN");
        assert!(connect(&mut paths, ends(client), HOST, now));
        paths.record(ends(client), HOST, Some(&fin), now);
        paths.back(&ends(client), Some(&fin), now);
        assert!(exchange(&mut paths, udp(client), HOST, now));
        assert!(paths.record(ends(client), HOST, Some(&segment(flag::ACK)), now), "the last ACK");
    }

    assert!([idle, half_closed, session, of_small_user].iter().all(|key| paths.is_known(key, HOST)));
    assert_eq!((paths.paths.len(), paths.evicted_in_use), (SMALL_LIMIT, 0));
}

#[test]
fn a_table_of_open_connections_refuses_with_its_own_reason_until_they_expire() {
    let mut paths = ReturnPaths::with_limit(1, SMALL_LIMIT);
    exchange(&mut paths, udp(0), HOST, Now::ZERO);
    assert!((0..SMALL_LIMIT as u32).all(|client| connect(&mut paths, ends(client), HOST, Now::ZERO)));

    let [soon, late] = [1, 3].map(|hours| paths.try_record(udp(1), HOST, None, Duration::from_secs(hours * 3600)));

    assert_eq!((soon, late), (Err(DropReason::ReturnPathsFull), Ok(())));
    assert_eq!((paths.refused, paths.evicted_in_use), (1, 1));
}

#[test]
fn a_client_without_a_free_port_gets_that_of_a_finished_exchange() {
    let mut paths = ReturnPaths::new(1);
    assert!(with_next_client_ports(udp(0)).chain([udp(0)]).all(|key| exchange(&mut paths, key, HOST, Now::ZERO)));
    assert_eq!(paths.choose_key(udp(0), OTHER, None, Now::ZERO, |_| false), None, "all are active");

    let later = Duration::from_secs(3);
    let (shown, _) = paths.choose_key(udp(0), OTHER, None, later, |_| false).unwrap();
    paths.record_as(udp(0), shown, OTHER, None, later).unwrap();

    assert_eq!([udp(0), shown].map(|key| paths.back(&key, None, later)), [Some(HOST), Some(OTHER)]);
}

#[test]
fn a_checkpoint_has_established_connections_first_and_then_the_oldest_answered_udp() {
    let mut paths = ReturnPaths::new(1);
    let by = SocketAddr::new(HOST, 5000);
    paths.record(ends(0), by, Some(&segment(flag::SYN)), Now::ZERO);
    paths.record(udp(1), by, None, Now::ZERO);
    assert!((2..500).all(|client| exchange(&mut paths, udp(client), by, Now::ZERO)));
    assert!((500..503).all(|client| connect(&mut paths, ends(client), by, Now::ZERO)));

    let saved = BTreeSet::from_iter(paths.save(5, Now::ZERO).map(|path| path.outside));

    assert_eq!(saved, [2, 3, 500, 501, 502].map(|client| ends(client).outside).into());
}

#[test]
fn a_checkpoint_has_a_young_session_before_older_single_exchanges() {
    let mut paths = ReturnPaths::new(1);
    let by = SocketAddr::new(HOST, 5000);
    assert!((0..100).chain([99]).all(|client| exchange(&mut paths, udp(client), by, Now::ZERO)));

    let saved = BTreeSet::from_iter(paths.save(2, Now::ZERO).map(|path| path.outside));

    assert_eq!(saved, [0, 99].map(|client| ends(client).outside).into());
}
