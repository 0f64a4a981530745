//! The table as a firewall, with a clock of the test's own.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use proptest::collection::vec;
use proptest::sample::select;

use super::super::account::LARGE_CONTAINER_RECORDS;
use super::super::*;
use crate::core::balance::reset;
use crate::core::frames::envelope::FrameEnvelope;
use crate::core::limits::bounds::MAX_OPENED_ADDRESSES;
use crate::core::plan::{LocalPort, NetworkPlan, NetworkPlanSpec, RemoteEndpoint, RoutedSubnet};
use crate::core::policy::{EndpointPolicy, RefusalCause, RuleSet, Subject};
use crate::wire::frame::protocol::{ICMP, UDP};
use crate::wire::frame::tcp::{ACK, FIN, RST, SYN};
use crate::wire::mac::Mac;
use crate::wire::vxlan::Vni;
use TapDirection::{Received, Sent};

const WEB: PortId = PortId(2);
const WEB_MAC: Mac = Mac([2, 0, 0, 0, 0, 2]);
const DB_MAC: Mac = Mac([2, 0, 0, 0, 0, 3]);
const OTHER_MAC: Mac = Mac([2, 0, 0, 0, 0, 4]);
const ROUTER_MAC: Mac = Mac([2, 0x42, 10, 0, 0, 1]);
const HOUR: u64 = 3600;
const DENIED: Result<(), DropReason> = Err(DropReason::Policy);

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn plan(rules: &[&str]) -> Plan {
    let subnet = |net: &str, gateway| RoutedSubnet { net: net.parse().unwrap(), gateway: ip(gateway) };
    let addresses = |n| vec![ip(&format!("10.0.0.{n}")), ip(&format!("fd00::{n}"))];
    let remote = |mac, n| RemoteEndpoint { mac, addresses: addresses(n), vtep: ip("192.0.2.2") };
    let spec = NetworkPlanSpec {
        subnets: vec![subnet("10.0.0.0/24", "10.0.0.1"), subnet("fd00::/64", "fd00::1")],
        ports: vec![LocalPort { id: WEB, mac: WEB_MAC, addresses: addresses(2), machine: false }],
        remotes: vec![remote(DB_MAC, 3), remote(OTHER_MAC, 4)],
        multicast: true,
        ..NetworkPlanSpec::default()
    };
    let plan = Plan::new(1, ip("192.0.2.1"), [NetworkPlan::new(1, Vni::new(7).unwrap(), spec).into()]);
    let plan = plan.with_port_owners([(WEB, [2; 32])]);
    if rules.is_empty() { plan } else { plan.with_port_policy(WEB, EndpointPolicy::of(rules)) }
}

/// A connection of `web`, with the peer's MAC.
#[derive(Clone, Copy)]
struct Call {
    own: SocketAddr,
    peer: SocketAddr,
    mac: Mac,
}

fn call(port: u16, peer: &str) -> Call {
    let peer: SocketAddr = peer.parse().unwrap();
    let own = SocketAddr::new(ip(if peer.is_ipv4() { "10.0.0.2" } else { "fd00::2" }), port);
    let mac = match &*peer.ip().to_string() {
        "10.0.0.3" | "fd00::3" => DB_MAC,
        "10.0.0.4" | "fd00::4" => OTHER_MAC,
        _ => ROUTER_MAC,
    };
    Call { own, peer, mac }
}

impl Call {
    fn ends(&self, direction: TapDirection) -> ((Mac, Mac), (SocketAddr, SocketAddr)) {
        match direction {
            Sent => ((WEB_MAC, self.mac), (self.own, self.peer)),
            Received => ((self.mac, WEB_MAC), (self.peer, self.own)),
        }
    }

    fn packet(&self, direction: TapDirection, protocol: u8, message: &[u8]) -> Vec<u8> {
        let ((macs, (from, to)), mut frame) = (self.ends(direction), Vec::new());
        let envelope = FrameEnvelope { from: (macs.0, from.ip()), to: (macs.1, to.ip()), hop_limit: 64 };
        envelope.write(&mut frame, protocol, &[message], usize::from(u16::MAX));
        frame
    }

    fn datagram(&self, direction: TapDirection) -> Vec<u8> {
        let (from, to) = self.ends(direction).1;
        let header = [from.port(), to.port(), 16, 0].map(u16::to_be_bytes);
        self.packet(direction, UDP, &[header.as_flattened(), &[7; 8]].concat())
    }

    /// An IPv4 fragment of a datagram, at an offset in units of eight bytes.
    fn fragment(&self, id: u16, offset: u8) -> Vec<u8> {
        let mut frame = self.datagram(Sent);
        frame[18..20].copy_from_slice(&id.to_be_bytes());
        frame[20..22].copy_from_slice(&[0x20, offset]);
        frame
    }
}

struct Firewall {
    table: ConnectionTable,
    plan: Plan,
    now: Now,
}

impl Firewall {
    fn new(rules: &[&str]) -> Firewall {
        let table = ConnectionTable::new(1, RecordCount::default());
        let mut wall = Firewall { table, plan: plan(&[]), now: Now::from_secs(1) };
        wall.set(rules);
        wall
    }

    fn set(&mut self, rules: &[&str]) {
        self.plan = plan(rules);
        self.table.replan(&self.plan, self.now);
    }

    fn pass_from(&mut self, direction: TapDirection, frame: &[u8], is_of_own_host: bool) -> Result<(), DropReason> {
        let view = &View::parse(frame).unwrap();
        let volume = TrafficVolume::new(1, view.end - view.payload);
        let passage = ObservedFrame { port: WEB, way: direction, frame, view, volume };
        match self.table.count_known(self.now, passage) {
            true => Ok(()),
            false => self.table.admit(&self.plan, self.now, passage, is_of_own_host),
        }
    }

    fn pass(&mut self, direction: TapDirection, frame: &[u8]) -> Result<(), DropReason> {
        self.pass_from(direction, frame, false)
    }

    fn tcp(&mut self, direction: TapDirection, call: Call, flags: u8) -> Result<(), DropReason> {
        let ((macs, ends), mut frame) = (call.ends(direction), Vec::new());
        reset::write(&mut frame, macs, ends, (100, 200, flags));
        self.pass(direction, &frame)
    }

    fn udp(&mut self, direction: TapDirection, call: Call) -> Result<(), DropReason> {
        self.pass(direction, &call.datagram(direction))
    }

    fn connect(&mut self, client: TapDirection, call: Call) -> Result<(), DropReason> {
        self.tcp(client, call, SYN)?;
        self.tcp(client.back(), call, SYN | ACK)?;
        self.tcp(client, call, ACK)
    }

    fn resolve(&mut self, name: &str, address: IpAddr, ttl: u64) -> usize {
        let answer = ResolverOutcome::Answered { addresses: vec![address], ttl: Duration::from_secs(ttl) };
        self.table.record_query(self.now, WEB, name.into(), answer)
    }

    fn hello(&mut self, call: Call, name: Option<&str>) -> bool {
        self.table.judge_server_name(&self.plan, self.now, WEB, (call.own, call.peer), name)
    }

    fn wait(&mut self, seconds: u64) -> Vec<ConnectionReport> {
        let (end, mut reports) = (self.now + Duration::from_secs(seconds), Vec::new());
        while let Some(due) = self.table.due().into_iter().chain(self.table.review_due()).min().filter(|at| *at <= end)
        {
            self.now = self.now.max(due);
            self.table.review(&self.plan, self.now);
            self.table.sweep(self.now, &|_, _| None);
            reports.extend(self.table.take_reports());
        }
        self.now = end;
        reports
    }

    /// The direction, the sequence number and the flags of each segment that the table has made.
    fn segments(&mut self) -> Vec<(TapDirection, u8, u8)> {
        self.table.take_notices().iter().map(|it| (it.direction, it.frame[41], it.frame[47])).collect()
    }

    /// The next daemon's table.
    fn restarted(&self, rules: &[&str], downtime: u64) -> Firewall {
        let (saved, is_whole) =
            SavedContainer::read_all(&self.table.save(&self.plan, self.now, 100, [WEB].into_iter()));
        assert!(is_whole);
        let mut next = Firewall::new(rules);
        next.table.restore(saved, Duration::from_secs(downtime));
        next.table.adopt(&next.plan, next.now, WEB);
        next
    }
}

#[test]
fn a_connection_is_judged_by_its_first_packet_and_its_answers_pass() {
    for (db, other) in [("10.0.0.3", "10.0.0.4"), ("[fd00::3]", "[fd00::4]")] {
        let mut wall = Firewall::new(&[&format!("allow {db}:80"), &format!("allow ingress {other}:22")]);
        let [to_db, from_db, to_other, from_other] =
            [(5000, db, 80), (22, db, 5000), (5000, other, 80), (22, other, 5000)]
                .map(|(own, peer, port)| call(own, &format!("{peer}:{port}")));
        assert_eq!([wall.connect(Sent, to_db), wall.connect(Received, from_other)], [Ok(()); 2]);
        assert_eq!([wall.connect(Sent, to_other), wall.connect(Received, from_db)], [DENIED; 2]);
        assert_eq!([wall.udp(Sent, to_db), wall.udp(Received, to_db)], [Ok(()); 2]);
        // The ports of an allowed client open nothing in the other direction, and a low source port makes no server.
        assert_eq!(wall.tcp(Sent, from_other, SYN), DENIED);
        assert_eq!(wall.tcp(Sent, from_other, ACK), Ok(()));
        assert_eq!(wall.udp(Sent, from_other), DENIED);
        assert_eq!([wall.udp(Received, from_other), wall.udp(Sent, from_other)], [Ok(()); 2]);
        for flags in [ACK, SYN | ACK, FIN | ACK, RST] {
            assert!(wall.tcp(Sent, call(6000 + u16::from(flags), &format!("{other}:80")), flags).is_err(), "{flags}");
        }
    }
}

#[test]
fn a_verdict_holds_for_one_mac_only() {
    let mut wall = Firewall::new(&["allow 10.0.0.3"]);
    let (outgoing, incoming) = (call(5000, "10.0.0.3:80"), call(80, "10.0.0.3:5000"));
    for mac in [OTHER_MAC, Mac::BROADCAST] {
        assert_eq!([wall.udp(Sent, outgoing), wall.udp(Received, incoming), wall.udp(Sent, incoming)], [Ok(()); 3]);
        assert_eq!([outgoing, incoming].map(|call| wall.udp(Sent, Call { mac, ..call })), [DENIED; 2]);
    }
    let mut not_ip = outgoing.datagram(Sent);
    not_ip[12..14].copy_from_slice(&[0x88, 0xb5]);
    assert_eq!(wall.pass(Sent, &not_ip), DENIED);
}

#[test]
fn an_icmp_error_passes_between_the_ends_of_its_connection_only() {
    let mut wall = Firewall::new(&["allow 10.0.0.3:80", "deny ingress any"]);
    let (to_db, to_other) = (call(5000, "10.0.0.3:80"), call(5000, "10.0.0.4:80"));
    wall.udp(Sent, to_db).unwrap();
    let error = |about: Vec<u8>| [&[3, 4, 0, 0, 0, 0, 5, 0], &about[14..]].concat();
    for direction in [Sent, Received] {
        let about = |call: Call| error(call.datagram(direction.back()));
        assert_eq!(wall.pass(direction, &to_db.packet(direction, ICMP, &about(to_db))), Ok(()));
        assert_eq!(wall.pass(direction, &to_other.packet(direction, ICMP, &about(to_db))), DENIED);
        assert_eq!(wall.pass(direction, &to_other.packet(direction, ICMP, &about(to_other))), DENIED);
    }
}

#[test]
fn an_address_stays_open_for_hours_after_its_ttl_and_its_last_connection_and_on_443_for_good() {
    let mut wall = Firewall::new(&["allow a.test"]);
    let site = |n: u8, port| call(port, &format!("203.0.113.{n}:22"));
    (1..=40).for_each(|n| _ = wall.resolve("a.test", site(n, 0).peer.ip(), 5));
    wall.wait(6 * HOUR + 4);
    wall.connect(Sent, site(1, 5000)).unwrap();
    wall.wait(2);
    assert_eq!(wall.connect(Sent, site(2, 5000)), DENIED);
    assert_eq!(wall.table.take_denials()[0].denial.cause, DenialCause::AnswerExpired);
    wall.wait(HOUR);
    wall.set(&["allow a.test", "allow b.test"]);
    assert_eq!(wall.tcp(Sent, site(1, 5000), RST), Ok(()));
    wall.wait(6 * HOUR - 1);
    assert_eq!([wall.connect(Sent, site(1, 5001)), wall.tcp(Sent, site(1, 5001), RST)], [Ok(()); 2]);
    wall.wait(100 * HOUR);
    assert_eq!(wall.connect(Sent, site(1, 5002)), DENIED);
    let (mut next, https) = (wall.restarted(&["allow a.test"], 1), call(5000, "203.0.113.2:443"));
    for wall in [&mut wall, &mut next] {
        assert!(wall.connect(Sent, https).is_ok() && wall.hello(https, Some("a.test")));
        assert_eq!(wall.connect(Sent, site(3, 5000)), DENIED);
    }
}

#[test]
fn stale_addresses_make_room_without_a_problem() {
    let mut wall = Firewall::new(&["allow a.test"]);
    for n in 0..2 * MAX_OPENED_ADDRESSES as u32 {
        assert_eq!(wall.resolve("a.test", IpAddr::from((0x0b00_0000 + n).to_be_bytes()), 5), 0);
        wall.wait(1);
    }
}

#[test]
fn a_running_connection_keeps_its_name_however_many_others_are_resolved() {
    let rules = ["allow *.pages.test:443", "allow git.test"];
    for ip in ["203.0.113.1", "[2001:db8::1]"] {
        let mut wall = Firewall::new(&rules);
        let [https, ssh, datagrams] = [443, 22, 123].map(|port| call(5000, &format!("{ip}:{port}")));
        for name in ["first.pages.test", "git.test"] {
            wall.resolve(name, https.peer.ip(), 300);
        }
        assert_eq!([wall.connect(Sent, https), wall.connect(Sent, ssh), wall.udp(Sent, datagrams)], [Ok(()); 3]);
        assert!(wall.hello(https, Some("first.pages.test")));
        (0..600).for_each(|n| _ = wall.resolve(&format!("site{n}.pages.test"), https.peer.ip(), 300));
        wall.wait(11);
        for wall in [&mut wall.restarted(&rules, 1), &mut wall] {
            let mut send = || [wall.tcp(Sent, https, ACK), wall.tcp(Sent, ssh, ACK), wall.udp(Sent, datagrams)];
            assert_eq!(send(), [Ok(()); 3]);
            wall.set(&["allow site599.pages.test:443"]);
            assert_eq!([wall.tcp(Sent, https, ACK), wall.tcp(Sent, ssh, ACK)], [DENIED; 2]);
        }
    }
}

#[test]
fn a_flood_of_answers_is_bounded_and_spares_addresses_in_use() {
    let mut wall = Firewall::new(&["allow *.a.test"]);
    let used = call(5000, "203.0.113.1:80");
    wall.resolve("x.a.test", used.peer.ip(), 5);
    wall.connect(Sent, used).unwrap();
    let mut evicted = 0;
    for n in 0..2 * MAX_OPENED_ADDRESSES as u32 {
        evicted += wall.resolve("y.a.test", IpAddr::from((0x0b00_0000 + n).to_be_bytes()), 3600);
        wall.wait(u64::from(n % 100 == 0));
    }
    assert!(evicted > MAX_OPENED_ADDRESSES, "{evicted}");
    assert_eq!(wall.connect(Sent, call(5001, "203.0.113.1:80")), Ok(()));
}

#[test]
fn a_tls_connection_goes_by_its_own_name() {
    let mut wall = Firewall::new(&["allow a.test", "allow b.test", "allow c.test", "allow 203.0.113.2"]);
    let [a, b, c, none] = [1, 2, 3, 4].map(|n| call(5000 + n, "203.0.113.1:443"));
    let unread = call(5000, "203.0.113.2:443");
    for (name, call) in [("a.test", a), ("b.test", b), ("a.test", unread)] {
        wall.resolve(name, call.peer.ip(), 60);
    }
    [a, b, c, none, unread].into_iter().for_each(|call| wall.connect(Sent, call).unwrap());
    let names = [(a, Some("a.test")), (b, Some("b.test")), (c, Some("c.test")), (none, None)];
    assert_eq!(names.map(|(call, name)| wall.hello(call, name)), [true, true, false, false]);
    let [event] = &wall.table.take_denials()[..] else { panic!() };
    assert_eq!((event.denial.cause, event.name.as_deref()), (DenialCause::ServerName, Some("c.test")));
    let mut wall = wall.restarted(&["allow a.test"], 1);
    assert_eq!([a, b, unread].map(|call| wall.tcp(Sent, call, ACK)), [Ok(()), DENIED, DENIED]);
}

#[test]
fn both_ends_of_a_connection_that_is_ended_get_a_probe_and_then_a_reset() {
    let mut wall = Firewall::new(&[]);
    let (ended, kept) = (call(5000, "10.0.0.3:80"), call(5000, "10.0.0.4:80"));
    [ended, kept].into_iter().for_each(|call| wall.connect(Sent, call).unwrap());
    wall.wait(100);
    wall.set(&["deny 10.0.0.3"]);
    wall.wait(1);
    assert_eq!(wall.segments(), [(Received, 0, ACK), (Sent, 0, ACK)]);
    assert_eq!([wall.tcp(Sent, ended, ACK), wall.tcp(Sent, kept, ACK)], [DENIED, Ok(())]);
    assert_eq!(wall.segments(), [(Sent, 100, RST), (Received, 200, RST)]);
    assert_eq!(wall.tcp(Sent, ended, ACK), DENIED);
    assert_eq!(wall.segments(), [(Received, 200, RST)], "nothing more reaches the peer");
}

#[test]
fn a_reset_that_the_peer_ignores_does_not_hide_a_connection_from_new_rules() {
    let (mut wall, running) = (Firewall::new(&["allow any"]), call(5000, "10.0.0.3:80"));
    assert_eq!([wall.connect(Sent, running), wall.tcp(Sent, running, RST)], [Ok(()); 2]);
    wall.set(&["deny 10.0.0.3"]);
    assert_eq!(wall.tcp(Sent, running, ACK), DENIED);
}

#[test]
fn a_server_cannot_keep_an_ended_stream_of_datagrams_going() {
    let mut wall = Firewall::new(&["allow any"]);
    let (inside, outside) = (call(5000, "10.0.0.3:80"), call(5000, "203.0.113.1:80"));
    assert_eq!([wall.udp(Sent, inside), wall.udp(Sent, outside)], [Ok(()); 2]);
    wall.set(&["allow 10.0.0.4"]);
    wall.wait(10);
    assert_eq!([wall.udp(Received, inside), wall.udp(Sent, inside)], [DENIED; 2]);
    wall.wait(100);
    assert_eq!([wall.udp(Received, outside), wall.udp(Sent, outside)], [DENIED; 2]);
    wall.set(&[]);
    assert_eq!([wall.udp(Sent, outside), wall.udp(Received, outside)], [Ok(()); 2]);
}

#[test]
fn a_later_fragment_has_the_verdict_of_its_own_first_one() {
    let mut wall = Firewall::new(&["allow 10.0.0.3:80"]);
    let (allowed, other_port) = (call(5000, "10.0.0.3:80"), call(5000, "10.0.0.3:81"));
    let mut send = |call: Call, id, offset| wall.pass(Sent, &call.fragment(id, offset));
    assert_eq!([send(allowed, 1, 0), send(other_port, 2, 0), send(allowed, 3, 0)], [Ok(()), DENIED, Ok(())]);
    assert_eq!([1, 2, 3, 4].map(|id| send(allowed, id, 2)), [Ok(()), DENIED, Ok(()), DENIED]);
    assert_eq!(send(call(5000, "10.0.0.4:80"), 3, 2), DENIED);

    // A first fragment whose ports stand behind a header of destination options.
    let mut wall = Firewall::new(&["deny [fd00::3]:80"]);
    let headers = [[60, 0, 0, 1, 0, 0, 0, 9], [UDP, 0, 1, 4, 0, 0, 0, 0], [0x13, 0x88, 0, 80, 0, 16, 0, 0]];
    assert_eq!(wall.pass(Sent, &call(5000, "[fd00::3]:80").packet(Sent, 44, headers.as_flattened())), DENIED);
}

#[test]
fn only_the_own_host_always_gets_in() {
    let mut wall = Firewall::new(&["allow ingress 10.0.0.3"]);
    let frame = call(80, "10.0.0.1:5000").datagram(Received);
    assert_eq!([wall.pass_from(Received, &frame, true), wall.pass(Received, &frame)], [Ok(()), DENIED]);
    let query = call(5000, "10.0.0.1:53");
    assert_eq!([wall.udp(Sent, query), wall.pass_from(Received, &query.datagram(Received), true)], [Ok(()); 2]);
    assert_eq!(wall.udp(Received, query), DENIED);
}

#[test]
fn refusals_are_reported_each_and_announced_once_in_ten_seconds() {
    for (rule, verdict) in [("deny 10.0.0.3", DENIED), ("deny 10.0.0.3 dry-run", Ok(()))] {
        let mut wall = Firewall::new(&[rule]);
        let mut reports = Vec::new();
        for second in 0..12 {
            assert_eq!(wall.udp(Sent, call(5000 + second, "10.0.0.3:80")), verdict);
            reports.extend(wall.wait(1));
        }
        assert_eq!((wall.table.take_denials().len(), wall.table.has_notices()), (2, verdict.is_err()));
        let links: Vec<_> = reports.iter().flat_map(|report| &report.links).collect();
        assert_eq!(links.iter().map(|(_, share)| share.connections).sum::<u64>(), 12);
        for (link, _) in links {
            let denial = link.denial.unwrap();
            assert!(matches!(denial.cause, DenialCause::Rule(RefusalCause::Denied(_))));
            assert_eq!(
                (denial.dry_run, link.outcome == ConnectionOutcome::Forwarded),
                (verdict.is_ok(), verdict.is_ok())
            );
        }
    }
}

#[test]
fn a_container_that_is_detached_at_once_reports_its_refusals() {
    for (rule, is_dropped) in [("deny 10.0.0.3", true), ("deny 10.0.0.3 dry-run", false)] {
        let mut wall = Firewall::new(&[rule]);
        assert_eq!(wall.tcp(Sent, call(5000, "10.0.0.3:80"), SYN).is_err(), is_dropped);

        wall.table.replan(&Plan::new(1, ip("192.0.2.1"), []), wall.now);
        wall.table.close(WEB, wall.now, &|_, _| None);

        let reports = wall.table.take_reports();
        let [connection] = &reports[0].connections[..] else { panic!("{reports:?}") };
        assert!(connection.denial.is_some_and(|denial| denial.rule().is_some()), "{rule}: {connection:?}");
        assert_eq!(connection.outcome == ConnectionOutcome::Dropped(DropReason::Policy), is_dropped);
    }
}

#[test]
fn a_refusal_is_still_reported_after_the_last_rule_is_removed() {
    let mut wall = Firewall::new(&["deny 10.0.0.3"]);
    let metrics = call(5000, "10.0.0.3:8125");
    assert_eq!(wall.udp(Sent, metrics), DENIED);

    wall.set(&[]);
    assert_eq!(wall.udp(Sent, metrics), Ok(()));

    let connections = wall.wait(HOUR).into_iter().flat_map(|report| report.connections);
    let ended = connections.filter(|connection| connection.stage != ConnectionStage::Open);
    let outcomes: Vec<_> = ended.map(|connection| (connection.outcome, connection.denial.is_some())).collect();
    assert_eq!(
        outcomes,
        [(ConnectionOutcome::Dropped(DropReason::Policy), true), (ConnectionOutcome::Forwarded, false)]
    );
}

#[test]
fn a_full_table_refuses_new_connections_and_refused_ones_do_not_fill_it() {
    let mut wall = Firewall::new(&["allow 10.0.0.3"]);
    wall.table.of_host.add(MAX_RECORDS_PER_HOST);
    (0..2000).for_each(|n| assert_eq!(wall.udp(Sent, call(n, "10.0.0.4:80")), DENIED));
    let allowed = (0..2000).take_while(|n| wall.connect(Sent, call(*n, "10.0.0.3:80")).is_ok()).count();
    assert_eq!(allowed, GUARANTEED_RECORDS);
    assert_eq!(wall.udp(Sent, call(3000, "10.0.0.3:80")), Err(DropReason::PolicyFull));
    assert_eq!([wall.tcp(Sent, call(0, "10.0.0.3:80"), ACK), wall.udp(Sent, call(1, "10.0.0.1:53"))], [Ok(()); 2]);
    wall.tcp(Sent, call(0, "10.0.0.3:80"), RST).unwrap();
    assert_eq!(wall.connect(Sent, call(3001, "10.0.0.3:80")), Ok(()), "a closed connection makes room");
    wall.set(&["allow 10.0.0.3 dry-run"]);
    assert_eq!(wall.udp(Sent, call(3000, "10.0.0.3:80")), Ok(()));
}

/// Sends one datagram from each of many ports, a hundred a second.
fn send_metrics(wall: &mut Firewall, count: u16) {
    for port in 10_000..10_000 + count {
        wall.now += Duration::from_millis(10);
        assert_eq!(wall.udp(Sent, call(port, "10.0.0.3:8125")), Ok(()), "port {port}");
    }
}

#[test]
fn finished_flows_make_room_in_a_full_table_and_sessions_stay() {
    let rules = ["allow 10.0.0.3", "deny ingress any"];
    let [restored, session, connection] = [5000, 5001, 5002].map(|port| call(port, "10.0.0.3:80"));
    let mut wall = Firewall::new(&rules);
    wall.udp(Sent, restored).unwrap();
    let mut wall = wall.restarted(&rules, 0);
    wall.table.of_host.add(MAX_RECORDS_PER_HOST);
    wall.connect(Sent, connection).unwrap();
    wall.udp(Sent, session).and(wall.udp(Sent, session)).unwrap();

    send_metrics(&mut wall, 2000);

    let answers = [wall.udp(Received, restored), wall.udp(Received, session), wall.tcp(Received, connection, ACK)];
    assert_eq!((answers, wall.table.evicted_in_use()), ([Ok(()); 3], 0));
    assert_eq!(wall.udp(Received, call(10_000, "10.0.0.3:8125")), DENIED, "an evicted flow lets nothing in");
    assert_eq!(wall.table.of_host.0.load(Relaxed), MAX_RECORDS_PER_HOST + GUARANTEED_RECORDS);
}

#[test]
fn eviction_does_not_reopen_a_flow_that_a_rule_has_cut_off() {
    let mut wall = Firewall::new(&["allow 10.0.0.3", "allow 10.0.0.4"]);
    wall.table.of_host.add(MAX_RECORDS_PER_HOST);
    let cut_off = call(5000, "10.0.0.4:80");
    wall.udp(Sent, cut_off).unwrap();
    wall.set(&["allow 10.0.0.3"]);
    wall.wait(1);

    send_metrics(&mut wall, 2000);

    assert_eq!([wall.udp(Received, cut_off), wall.udp(Sent, cut_off)], [DENIED; 2]);
}

#[test]
fn finished_flows_leave_room_for_other_shards_only_if_the_hosts_table_is_nearly_full() {
    let mut wall = Firewall::new(&[]);
    send_metrics(&mut wall, 1500);
    wall.wait(3);
    assert_eq!(wall.table.of_host.0.load(Relaxed), 1500);

    wall.table.of_host.add(NEARLY_FULL_RECORDS - 1400);
    wall.wait(5);

    assert_eq!(wall.table.of_host.0.load(Relaxed), NEARLY_FULL_RECORDS - 1);
}

#[test]
fn only_a_large_container_loses_quiet_sessions_while_the_hosts_table_has_room() {
    for sessions in [3000, LARGE_CONTAINER_RECORDS + 100] {
        let mut wall = Firewall::new(&["deny ingress any"]);
        let calls: Vec<Call> = (0..sessions).map(|n| call(10_000 + n as u16, "10.0.0.3:5060")).collect();
        for _ in 0..2 {
            calls.iter().for_each(|call| wall.udp(Sent, *call).unwrap());
            wall.wait(3);
        }

        wall.table.of_host.add(NEARLY_FULL_RECORDS);
        wall.wait(35);

        let alive = calls.iter().filter(|call| wall.udp(Received, **call).is_ok()).count();
        assert_eq!(alive, sessions.min(LARGE_CONTAINER_RECORDS));
    }
}

#[test]
fn missing_rules_hold_packets_back_and_end_nothing() {
    let mut wall = Firewall::new(&["allow 10.0.0.3"]);
    let running = call(5000, "10.0.0.3:80");
    wall.connect(Sent, running).unwrap();
    let pending = RuleSet::new(7, &Subject::Label("a".into(), "b".into()), Vec::new(), true);
    wall.plan = plan(&[]).with_port_policy(WEB, EndpointPolicy::new(vec![pending.into()]).unwrap().into());
    wall.table.replan(&wall.plan, wall.now);
    wall.wait(60);
    let verdicts = [wall.tcp(Sent, running, ACK), wall.tcp(Received, call(80, "10.0.0.3:5000"), SYN)];
    assert_eq!((verdicts, wall.segments()), ([Err(DropReason::PolicyPending); 2], Vec::new()));
    wall.set(&["allow 10.0.0.3", "deny ingress any"]);
    assert_eq!(wall.tcp(Received, running, ACK), Ok(()));
}

#[test]
fn the_next_daemon_knows_clients_and_addresses_and_believes_no_other_segment() {
    let rules = ["allow a.test", "allow ingress 10.0.0.3"];
    let mut wall = Firewall::new(&rules);
    let (outgoing, incoming) = (call(5000, "203.0.113.1:22"), call(80, "10.0.0.3:5000"));
    for (n, ttl) in [(1, 5), (2, 5), (3, 600)] {
        wall.resolve("a.test", IpAddr::from([203, 0, 113, n]), ttl);
    }
    wall.wait(6 * HOUR);
    assert_eq!([wall.connect(Sent, outgoing), wall.connect(Received, incoming)], [Ok(()); 2]);
    let mut next = wall.restarted(&rules, 100);
    next.wait(1);
    assert_eq!([next.tcp(Received, outgoing, ACK), next.tcp(Sent, incoming, ACK)], [Ok(()); 2]);
    assert_eq!(
        [1, 2, 3].map(|n| next.connect(Sent, call(6000, &format!("203.0.113.{n}:80")))),
        [Ok(()), DENIED, Ok(())]
    );

    let mut killed = Firewall::new(&rules);
    assert!(killed.tcp(Received, outgoing, ACK).is_err() && killed.tcp(Sent, incoming, ACK).is_err());
    assert_eq!(killed.segments(), [(Sent, 200, RST), (Received, 200, RST)]);
    let mut harmless = Firewall::new(&["deny 10.0.0.4"]);
    assert_eq!(harmless.tcp(Sent, incoming, ACK), Ok(()), "it is allowed, whoever began it");

    let saved = wall.table.save(&wall.plan, wall.now, 100, [WEB].into_iter());
    assert!((1..saved.len()).all(|len| !SavedContainer::read_all(&saved[..len]).1));
}

#[test]
fn a_first_rule_after_a_restart_knows_the_clients() {
    let (incoming, outgoing) = (call(5432, "10.0.0.3:5000"), call(5000, "[fd00::3]:5432"));
    let mut wall = Firewall::new(&[]);
    assert_eq!([wall.connect(Received, incoming), wall.connect(Sent, outgoing)], [Ok(()); 2]);
    wall.udp(Received, incoming).unwrap();
    let mut next = wall.restarted(&[], 1);
    next.udp(Sent, incoming).unwrap();
    next.set(&["allow a.test"]);
    next.wait(1);
    assert_eq!([next.tcp(Sent, incoming, ACK), next.udp(Sent, incoming)], [Ok(()); 2]);
    assert_eq!(next.tcp(Sent, outgoing, ACK), DENIED);
}

#[test]
fn the_sockets_of_a_container_without_rules_say_who_is_the_client() {
    let [busy, idle, of_host] = ["10.0.0.3:5000", "[fd00::3]:5000", "10.0.0.1:5000"].map(|peer| call(5432, peer));
    let outgoing = call(5000, "10.0.0.3:5432");
    let sockets = [busy, idle, of_host, outgoing].map(|Call { own, peer, .. }| EstablishedSocket {
        own,
        peer,
        is_accepted: own.port() == 5432,
    });
    let mut wall = Firewall::new(&[]);
    wall.tcp(Sent, busy, ACK).unwrap();
    wall.table.restore(Vec::from_iter(SavedContainer::of_sockets(&wall.plan, WEB, &sockets)), Duration::ZERO);
    wall.table.adopt(&wall.plan, wall.now, WEB);
    wall.set(&["allow a.test", "allow ingress 10.0.0.3", "allow ingress [fd00::3]:5432"]);
    wall.wait(1);
    assert_eq!([busy, idle, of_host, outgoing].map(|call| wall.tcp(Sent, call, ACK)), [Ok(()), Ok(()), Ok(()), DENIED]);
    assert!(SavedContainer::of_sockets(&wall.plan, WEB, &sockets).is_none(), "under rules, a listener proves nothing");
}

#[test]
fn a_connection_that_is_refused_for_its_server_name_is_reported_with_that_name() {
    for rule in ["allow a.test", "allow a.test dry-run"] {
        let (mut wall, other_site) = (Firewall::new(&[rule]), call(5000, "203.0.113.1:443"));
        wall.resolve("a.test", other_site.peer.ip(), 60);
        wall.connect(Sent, other_site).unwrap();
        wall.hello(other_site, Some("paste.test"));
        let reports = wall.wait(30);
        let links = reports.iter().flat_map(|report| &report.links).map(|(link, _)| link.clone());
        let ended = reports.iter().flat_map(|report| &report.connections).map(ConnectionSnapshot::link);
        let all: Vec<_> = links.chain(ended).map(|link| (link.denial.unwrap().cause, link.server_name)).collect();
        assert_eq!(all, vec![(DenialCause::ServerName, Some("paste.test".into())); 2], "{rule}");
        assert_eq!(wall.table.take_denials().len(), 1, "a review does not blame another name");
    }
}

#[test]
fn plain_http_without_a_host_goes_on_by_a_name_only_if_version_0_3_has_allowed_it() {
    let (mut wall, running) = (Firewall::new(&["allow a.test", "allow internet"]), call(5000, "203.0.113.1:80"));
    wall.resolve("a.test", running.peer.ip(), 60);
    assert!(wall.connect(Sent, running).is_ok() && wall.hello(running, None));
    assert_eq!(wall.restarted(&["allow a.test"], 1).tcp(Sent, running, ACK), DENIED);
    let (mut saved, _) = SavedContainer::read_all(&wall.table.save(&wall.plan, wall.now, 100, [WEB].into_iter()));
    saved[0].connections[0].server_name = 0;
    let mut upgraded = Firewall::new(&["allow a.test"]);
    upgraded.table.restore(saved, Duration::ZERO);
    upgraded.table.adopt(&upgraded.plan, upgraded.now, WEB);
    assert_eq!(upgraded.tcp(Sent, running, ACK), Ok(()));
}

const MODEL_NAMES: [&str; 3] = ["api.x.org", "gist.x.org", "y.org"];
const MODEL_SERVERS: [&str; 4] = ["203.0.113.5", "2001:db8::5", "192.168.7.5", "192.168.8.5"];
/// A target, with the names and the servers that it covers, as indices. `None` needs no name.
type ModelPeer = (&'static str, Option<&'static [usize]>, &'static [usize]);
const MODEL_PEERS: [ModelPeer; 7] = [
    ("any", None, &[0, 1, 2, 3]),
    ("internet", None, &[0, 1]),
    ("203.0.113.0/24", None, &[0]),
    ("*.x.org", Some(&[0, 1]), &[0, 1]),
    ("gist.x.org", Some(&[1]), &[0, 1]),
    ("y.org", Some(&[2]), &[0, 1]),
    ("*.x.org@192.168.7.0/24", Some(&[0, 1]), &[2]),
];

proptest::proptest! {
    /// The model is written from the manual. The same call is made after each answer, so a cached verdict would show.
    #[test]
    fn names_open_and_close_connections_as_the_model_says(
        allows in vec(0..MODEL_PEERS.len(), 0..3),
        denies in vec((3..6usize, select(vec![None, Some(22), Some(443)])), 1..3),
        is_dry_run: bool,
        answers in vec(0..MODEL_NAMES.len(), 0..4),
        server in 0..MODEL_SERVERS.len(),
        port in select(vec![22u16, 443]),
        is_tcp: bool,
        shown in proptest::option::of(0..MODEL_NAMES.len()),
    ) {
        let mut texts: Vec<String> = allows.iter().map(|peer| format!("allow {}", MODEL_PEERS[*peer].0)).collect();
        for (peer, port) in &denies {
            let port = port.map(|port: u16| format!(":{port}")).unwrap_or_default();
            texts.push(format!("deny {}{port}{}", MODEL_PEERS[*peer].0, if is_dry_run { " dry-run" } else { "" }));
        }
        let mut wall = Firewall::new(&texts.iter().map(String::as_str).collect::<Vec<_>>());
        let denies = denies.iter().filter(|(_, only)| !is_dry_run && only.is_none_or(|only| only == port));
        let denied: Vec<usize> = denies.flat_map(|(peer, _)| MODEL_PEERS[*peer].1.unwrap()).copied().collect();
        let covering = || allows.iter().map(|peer| MODEL_PEERS[*peer]).filter(|(.., all)| all.contains(&server));
        let is_open = allows.is_empty() || covering().any(|(_, names, _)| names.is_none());
        let has_address_rule = covering().any(|(text, ..)| text == "203.0.113.0/24");
        let to = SocketAddr::new(ip(MODEL_SERVERS[server]), port);
        for count in 0..=answers.len() {
            let resolved = &answers[..count];
            resolved.last().into_iter().for_each(|name| _ = wall.resolve(MODEL_NAMES[*name], to.ip(), 60));
            let (is_tls, is_quic) = (is_tcp && port == 443, !is_tcp && port == 443);
            let meant = if is_tls { Vec::from_iter(shown) } else { resolved.to_vec() };
            let is_named = meant.iter().filter(|name| !is_quic && resolved.contains(name)).any(|name| {
                is_open || covering().any(|(_, names, _)| names.is_some_and(|names| names.contains(name)))
            });
            let expected = !meant.iter().any(|name| denied.contains(name))
                && (is_named || has_address_rule || is_open && denied.is_empty());
            let call = call(40_000 + count as u16, &to.to_string());
            let server_name = shown.map(|at| MODEL_NAMES[at]);
            let passes = match is_tcp {
                true => wall.connect(Sent, call).is_ok() && (!is_tls || wall.hello(call, server_name)),
                false => wall.udp(Sent, call).is_ok(),
            };
            proptest::prop_assert_eq!(passes, expected, "{:?} after {} answers", texts, count);
        }
    }
}

#[test]
fn a_checkpoint_has_the_oldest_established_connections_of_a_crowded_container() {
    let rules = ["allow 10.0.0.3", "allow ingress 10.0.0.4:22"];
    let mut wall = Firewall::new(&rules);
    let to_db = |port| call(port, "10.0.0.3:80");

    // The oldest records are UDP flows and unanswered SYNs.
    for port in 1000..1200 {
        wall.udp(Sent, to_db(port)).unwrap();
        wall.tcp(Sent, to_db(port), SYN).unwrap();
    }
    for port in 2000..2300 {
        wall.now += Duration::from_millis(1);
        wall.connect(Sent, to_db(port)).unwrap();
    }

    let mut next = wall.restarted(&rules, 0);
    let surviving: Vec<u16> = (2000..2300).filter(|port| next.tcp(Received, to_db(*port), ACK).is_ok()).collect();
    assert_eq!(surviving, Vec::from_iter(2000..2100));
}
