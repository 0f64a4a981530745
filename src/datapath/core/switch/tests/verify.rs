use super::*;
use crate::wire::verify::{Kind, frame, parse};

fn hand_in(lab: &mut SwitchLab, mut bytes: Vec<u8>) -> FrameVerdict {
    let view = View::parse(&bytes).unwrap();
    let encap = lab.plan.network(vni(VNI)).unwrap().encap();
    let admission = Switch::admit(&lab.plan, member(), vni(VNI), encap).unwrap();
    lab.switch.from_vtep(&lab.plan, lab.now, admission, &mut bytes, &view)
}

#[test]
fn a_question_over_an_encrypted_network_is_answered() {
    let mut lab = SwitchLab::new(NetworkPlanSpec { encrypted: Some(Arc::default()), ..spec() });
    let router = lab.plan.network(vni(VNI)).unwrap().router_mac;
    assert_eq!(hand_in(&mut lab, frame(router, Kind::Request, b"mark")), FrameVerdict::Reply(None));
    let reply = lab.switch.reply().to_vec();
    let view = View::parse(&reply).unwrap();
    assert_eq!(parse(router, &view, &reply), Some((Kind::Reply, &b"mark"[..])));
    assert_eq!(hand_in(&mut lab, reply), FrameVerdict::Verified);
    // The answers have a rate limit.
    let verdicts: Vec<FrameVerdict> = (0..200).map(|_| hand_in(&mut lab, frame(router, Kind::Request, b""))).collect();
    assert!(verdicts.contains(&FrameVerdict::Drop(DropReason::VerifyRate)));
}

#[test]
fn elsewhere_and_from_containers_it_is_a_frame_like_any_other() {
    let mut lab = SwitchLab::closed();
    let router = lab.plan.network(vni(VNI)).unwrap().router_mac;
    let question = frame(router, Kind::Request, b"mark");
    assert!(matches!(hand_in(&mut lab, question.clone()), FrameVerdict::Drop(_)));
    let mut lab = SwitchLab::new(NetworkPlanSpec { encrypted: Some(Arc::default()), ..spec() });
    let (mut bytes, view) = (question.clone(), View::parse(&question).unwrap());
    let SwitchLab { plan, switch, now } = &mut lab;
    let verdict = switch.from_port(plan, *now, A, &mut bytes, &view, &Offload::NONE);
    assert_eq!(verdict, FrameVerdict::Drop(DropReason::GuardMac));
}
