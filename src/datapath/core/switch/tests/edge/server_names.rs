//! Connections to ports 443 and 80 that a name may allow.

use super::*;
use crate::core::policy::EndpointPolicy;

/// Container A has these rules.
fn ruled(rules: &[&str]) -> SwitchLab {
    let lab = lab();
    SwitchLab { plan: lab.plan.with_port_policy(A, EndpointPolicy::of(rules)), ..lab }
}

fn call(lab: &mut SwitchLab, port: u16) -> FrameVerdict {
    let mut frame = lab.sent(false, Packet { ports: (40_000, port), ..syn() }, Sum::Complete);
    lab.port(A, &mut frame)
}

#[test]
fn a_verdict_reaches_only_the_connection_that_has_asked() {
    let mut lab = ruled(&["allow a.org"]);
    call(&mut lab, 22);
    call(&mut lab, 443);
    let [EdgeOrder::Connect { flow: other, .. }, EdgeOrder::ConnectTls { flow, .. }] = lab.orders()[..] else {
        panic!("no orders")
    };
    lab.hear(EdgeReport::ServerName { flow, name: Some("a.org".to_owned()) });
    let (port, mut check) = lab.switch.outside.take_server_names().remove(0);
    assert_eq!((port, check.server), (A, SocketAddr::new(server(false), 443)));
    [true, false].into_iter().for_each(|is_allowed| lab.switch.outside.conclude(&check, is_allowed));
    assert_eq!(lab.orders(), [EdgeOrder::ReleaseName { flow, name: check.name.clone() }, EdgeOrder::End { flow }]);
    check.flow = other;
    lab.switch.outside.conclude(&check, true);
    assert_eq!(lab.orders(), []);
}

#[test]
fn plain_http_shows_its_host() {
    let (mut lab, name) = (ruled(&["allow a.org"]), Some("a.org".to_owned()));
    call(&mut lab, 80);
    let [EdgeOrder::ConnectHttp { flow, .. }] = lab.orders()[..] else { panic!("no order") };
    lab.hear(EdgeReport::ServerName { flow, name: name.clone() });
    let (_, check) = lab.switch.outside.take_server_names().remove(0);
    lab.switch.outside.conclude(&check, true);
    assert_eq!(lab.orders(), [EdgeOrder::ReleaseName { flow, name }]);
}

#[test]
fn a_connection_that_its_address_allows_shows_its_name_if_a_rule_has_one() {
    for (rules, is_held) in [(&["allow a.org", "allow internet"][..], true), (&["allow internet"], false)] {
        for port in [80, 443] {
            let mut lab = ruled(rules);
            call(&mut lab, port);
            assert_eq!(!matches!(lab.orders()[..], [EdgeOrder::Connect { .. }]), is_held, "{rules:?} {port}");
        }
    }
}
