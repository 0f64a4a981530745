//! Requests for endpoints that the plan does not have yet.

use super::*;
use crate::core::balance::GeneratedFrame;

/// The cluster before this host knows the remote endpoint.
fn without_remote() -> NetworkPlanSpec {
    NetworkPlanSpec { remotes: Vec::new(), ..spec() }
}

/// An ARP and an ND request of A for the remote endpoint.
fn questions() -> [Vec<u8>; 2] {
    [arp(REQUEST, (a().mac, a().v4), Mac::BROADCAST, remote().v4), solicit((a().mac, a().v6), remote().v6)]
}

/// The answer of a switch that knows the endpoint.
fn prompt_answer(question: &[u8]) -> GeneratedFrame {
    let mut lab = SwitchLab::closed();
    assert_eq!(lab.port(A, &mut question.to_vec()), FrameVerdict::Reply(None));
    GeneratedFrame { vni: vni(VNI), target: ForwardTarget::Port(A), frame: lab.switch.reply().to_vec() }
}

/// The switch's notices when this plan comes after a delay.
fn said_after(lab: &mut SwitchLab, later: Duration, spec: NetworkPlanSpec) -> Vec<GeneratedFrame> {
    lab.now += later;
    lab.plan = plan(spec);
    lab.switch.replan(&lab.plan, lab.now);
    lab.switch.notices(&lab.plan)
}

const BEFORE_RETRANSMIT: Duration = Duration::from_millis(900);

#[test]
fn a_question_is_answered_once_by_the_first_plan_that_can() {
    for question in questions() {
        let mut lab = SwitchLab::new(without_remote());
        let verdict = lab.port(A, &mut question.clone());
        assert_eq!(verdict, FrameVerdict::Drop(DropReason::UnknownNeighbour));
        assert_eq!(said_after(&mut lab, BEFORE_RETRANSMIT / 2, without_remote()), []);
        assert_eq!(said_after(&mut lab, BEFORE_RETRANSMIT / 2, spec()), [prompt_answer(&question)]);
        assert_eq!(said_after(&mut lab, Duration::ZERO, spec()), []);
    }
}

#[test]
fn a_question_to_foreign_vteps_is_answered_too() {
    let open = |spec| NetworkPlanSpec { foreign: vec![foreign()], ..spec };
    for question in questions() {
        let mut lab = SwitchLab::new(open(without_remote()));
        assert_eq!(lab.port(A, &mut question.clone()), FrameVerdict::Flood);
        assert_eq!(said_after(&mut lab, BEFORE_RETRANSMIT, open(spec())), [prompt_answer(&question)]);
    }
}

#[test]
fn after_a_second_the_container_asks_again_itself() {
    for question in questions() {
        let mut lab = SwitchLab::new(without_remote());
        lab.port(A, &mut question.clone());
        assert_eq!(said_after(&mut lab, Duration::from_secs(1), spec()), []);
        assert_eq!(said_after(&mut lab, Duration::ZERO, spec()), []);
    }
}

#[test]
fn the_answer_is_for_who_asked_and_nobody_else() {
    let [question, _] = questions();
    let mut lab = SwitchLab::new(without_remote());
    lab.port(A, &mut question.clone());
    // Another container now has the same port number.
    let mut later = spec();
    later.ports.retain(|port| port.id != A);
    later.ports[0].id = A;
    assert_eq!(said_after(&mut lab, BEFORE_RETRANSMIT, later), []);
    assert_eq!(said_after(&mut lab, Duration::ZERO, spec()), [], "it is forgotten");

    // The container is now on another network, which has the address too.
    let mut lab = SwitchLab::new(without_remote());
    lab.port(A, &mut question.clone());
    let other = NetworkPlan::new(1, vni(OTHER), spec());
    lab.plan = Plan::new(1, own_vtep(), [Arc::new(other)]);
    lab.switch.replan(&lab.plan, lab.now);
    assert_eq!(lab.switch.notices(&lab.plan), []);
}

#[test]
fn a_container_that_asks_for_everybody_loses_only_its_own_questions() {
    let mut lab = SwitchLab::new(without_remote());
    let asks = |host: Host, n| arp(REQUEST, (host.mac, host.v4), Mac::BROADCAST, ip(&format!("10.0.1.{n}")));
    lab.port(B, &mut asks(b(), 100));
    for n in (100..200).chain([199, 199, 199]) {
        lab.port(A, &mut asks(a(), n));
    }
    let far = |n| {
        let Host { mac, v4, .. } = host(1, n);
        RemoteEndpoint { mac, addresses: vec![v4], vtep: member() }
    };
    let all = NetworkPlanSpec { remotes: (100..200).map(far).collect(), ..spec() };
    let said = said_after(&mut lab, BEFORE_RETRANSMIT, all);
    let answered = |to| {
        let frames = said.iter().filter(|n| n.target == ForwardTarget::Port(to)).map(|n| &n.frame);
        // The sender of an ARP answer.
        let mut hosts: Vec<u8> = frames.map(|frame| frame[31]).collect();
        hosts.sort_unstable();
        hosts
    };
    assert_eq!(answered(A), (192..200).collect::<Vec<_>>());
    assert_eq!(answered(B), [100]);
}
