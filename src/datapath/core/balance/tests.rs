//! Conntrack at its bounds.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use proptest::prelude::*;

use super::Balancer;
use super::conntrack::{Conntrack, ConntrackFull};
use super::flow::{ConntrackEntry, FlowOrigin};
use crate::core::Now;
use crate::core::conntrack::{FlowSide, TcpSegment, TcpState};
use crate::core::plan::{Plan, PortId};
use crate::wire::frame::protocol::{TCP, UDP};
use crate::wire::vxlan::Vni;

const NOW: Now = Duration::from_secs(1000);

fn vni() -> Vni {
    Vni::new(7).unwrap()
}

/// Flow `n` of a container.
fn flow(port: u32, protocol: u8, n: u32) -> ConntrackEntry {
    let client = IpAddr::from([10, 1, (port >> 8) as u8, port as u8]);
    let vip = IpAddr::from([10, 2, (n >> 24) as u8, (n >> 16) as u8]);
    let ports = (n as u16, 80);
    let opening = FlowOrigin { vni: vni(), port: Some(PortId(port)), protocol, client, called: vip, ports };
    // As many backends as virtual IPs, so that no two flows have the same replies.
    let backend = IpAddr::from([10, 3, (n >> 24) as u8, (n >> 16) as u8]);
    ConntrackEntry::new(&opening, SocketAddr::new(backend, 80), 1, NOW).of_kind(false, Some(vip))
}

fn opened(flows: &mut Conntrack, port: u32, n: u32) -> Option<u32> {
    let id = flows.insert(flow(port, 17, n), NOW).ok()?;
    flows.see(id, FlowSide::Server, None, NOW);
    Some(id)
}

/// Number of flows of a container that both directions find.
fn held(flows: &Conntrack, port: u32, range: std::ops::Range<u32>) -> usize {
    let known = |n: &u32| {
        let flow = flow(port, 17, *n);
        let found = [flow.original_tuple(), flow.reply_tuple()].map(|tuple| flows.find(&tuple));
        assert_eq!(found[0].is_some(), found[1].is_some());
        found[0].is_some()
    };
    range.filter(known).count()
}

/// Adds flows in a state, and closes them if `is_closed`.
fn add_flows(balancer: &mut Balancer, protocol: u8, numbers: std::ops::Range<u32>, state: TcpState, is_closed: bool) {
    for n in numbers {
        let mut flow = flow(1, protocol, n);
        flow.state = state;
        let id = balancer.flows.insert(flow, NOW).unwrap();
        if is_closed {
            balancer.flows.close(id);
        }
    }
}

/// The numbers of the flows that the next daemon has after a checkpoint.
fn checkpointed(balancer: &Balancer, limit: usize) -> Vec<u32> {
    let mut next = Balancer::new(2);
    next.restore(&balancer.save_with(&[], limit, None, NOW), Duration::ZERO, NOW);

    let flows = (0..next.flows.end()).filter_map(|id| next.flows.get(id));
    let mut numbers: Vec<u32> = flows.map(|flow| flow.ports().0.into()).collect();
    numbers.sort_unstable();
    numbers
}

#[test]
fn closed_flows_expire_while_new_ones_keep_coming() {
    let mut balancer = Balancer::new(1);
    let plan = Plan::new(1, IpAddr::from([192, 0, 2, 1]), []);
    add_flows(&mut balancer, TCP, 0..50, TcpState::ESTABLISHED, true);

    for second in 0..150 {
        add_flows(&mut balancer, TCP, 50 + second..51 + second, TcpState::ESTABLISHED, false);
        balancer.tick(&plan, NOW + Duration::from_secs(second.into()));
    }

    assert_eq!(balancer.flows.len(), 150);
}

#[test]
fn closed_flows_take_no_room_from_an_open_one_in_a_checkpoint() {
    let mut balancer = Balancer::new(1);
    add_flows(&mut balancer, TCP, 0..50, TcpState::ESTABLISHED, true);
    add_flows(&mut balancer, TCP, 50..51, TcpState::ESTABLISHED, false);

    assert_eq!(checkpointed(&balancer, 10), [50]);
    assert_eq!(checkpointed(&balancer, 51), Vec::from_iter(0..51));
}

#[test]
fn a_checkpoint_has_established_connections_first_and_of_those_the_oldest() {
    let mut balancer = Balancer::new(1);
    add_flows(&mut balancer, TCP, 0..10, TcpState::SYN_SENT, false);
    add_flows(&mut balancer, UDP, 10..20, TcpState::ESTABLISHED, false);
    add_flows(&mut balancer, TCP, 20..30, TcpState::ESTABLISHED, false);

    // The latest connection gets the first slot of the table.
    balancer.flows.remove(0);
    add_flows(&mut balancer, TCP, 30..31, TcpState::ESTABLISHED, false);

    assert_eq!(checkpointed(&balancer, 5), Vec::from_iter(20..25));
    assert_eq!(checkpointed(&balancer, 13), Vec::from_iter((10..12).chain(20..31)));
    assert_eq!(checkpointed(&balancer, 23), Vec::from_iter((1..3).chain(10..31)));
}

#[test]
#[ignore = "slow: the gate runs it"]
fn a_million_idle_flows_fit_into_200_mb() {
    let mut flows = Conntrack::new(1, 1 << 20);
    for n in 0..1 << 20 {
        opened(&mut flows, n >> 14, n).unwrap();
    }
    assert_eq!((flows.len(), flows.stats.evicted), (1 << 20, 0));
    let bytes = flows.bytes();
    println!("{bytes} bytes");
    assert!((100_000_000..170_000_000).contains(&bytes), "{bytes}");
    for n in 0..1 << 20 {
        let (id, sender) = flows.find(&flow(n >> 14, 17, n).reply_tuple()).unwrap();
        assert_eq!(sender, FlowSide::Server);
        flows.remove(id).unwrap();
    }
    assert!(flows.bytes() < 1_000_000, "{} bytes are left", flows.bytes());
}

#[test]
fn a_flood_of_new_flows_pushes_out_itself() {
    let mut flows = Conntrack::new(1, 1000);
    for n in 0..300 {
        opened(&mut flows, 1, n).unwrap();
    }
    for n in 0..20_000 {
        flows.insert(flow(2, 17, n), NOW).unwrap();
    }
    assert_eq!(held(&flows, 1, 0..300), 300);
    assert_eq!(held(&flows, 2, 19_500..20_000), 500, "its last ones are there");
    assert_eq!(flows.len(), 800);
    assert_eq!(flows.stats.evicted, 19_500);
}

#[test]
fn established_flows_of_one_do_not_push_out_anothers() {
    let mut flows = Conntrack::new(1, 1000);
    for n in 0..300 {
        opened(&mut flows, 1, n).unwrap();
    }
    for n in 0..20_000 {
        opened(&mut flows, 2, n);
    }
    assert_eq!(held(&flows, 1, 0..300), 300);
    assert_eq!(flows.len(), 1000);
    // A container below its share replaces flows of containers above theirs.
    for n in 0..200 {
        opened(&mut flows, 3, n).unwrap();
    }
    assert_eq!((held(&flows, 1, 0..300), held(&flows, 3, 0..200)), (300, 200));
}

#[test]
fn what_is_closed_goes_first() {
    let mut flows = Conntrack::new(1, 100);
    let rst = TcpSegment { flags: 4, sequence: 0, acknowledged: 0, len: 0 };
    for n in 0..100 {
        let id = opened(&mut flows, 1, n).unwrap();
        if n % 2 == 0 {
            flows.see(id, FlowSide::Client, Some(&rst), NOW);
        }
    }
    assert_eq!(flows.live(vni(), [10, 3, 0, 0].into()), 50);
    for n in 100..140 {
        opened(&mut flows, 1, n).unwrap();
    }
    assert_eq!((flows.stats.evicted, flows.stats.expired), (0, 40));
    assert_eq!(held(&flows, 1, 0..140), 100);
}

#[test]
fn the_oldest_of_equals_goes() {
    let mut flows = Conntrack::new(1, 32);
    for n in 0..32 {
        let id = opened(&mut flows, 1, n).unwrap();
        flows.see(id, FlowSide::Client, None, NOW + Duration::from_secs(u64::from(n != 7)));
    }
    // The victim is chosen from a random sample, which nearly always has the oldest flow.
    opened(&mut flows, 1, 100);
    assert_eq!(held(&flows, 1, 0..32), 31);
}

#[test]
fn nothing_is_taken_when_there_is_nothing_to_give() {
    let mut flows = Conntrack::new(1, 0);
    assert_eq!(flows.insert(flow(1, 17, 1), NOW), Err(ConntrackFull));
    assert_eq!(flows.len(), 0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    /// The fuzz target `balance` runs the same model.
    #[test]
    #[ignore = "slow: the gate runs it"]
    fn the_switch_does_what_a_naive_model_does(
        input in proptest::collection::vec(any::<u8>(), 0..600),
    ) {
        super::testing::run(&input);
    }
}
