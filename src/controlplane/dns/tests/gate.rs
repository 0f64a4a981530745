//! Which names a client's rules let out, and what an answer opens.

use std::sync::Arc;

use hickory_proto::rr::rdata::{CNAME, SRV};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::plan::PortId;
use vxmesh_datapath::core::policy::{EndpointPolicy, RuleSet, Subject};

use super::*;
use crate::dns::aliases::Aliases;
use crate::dns::gate::{GatedPort, NameGate, ReviewedAnswer, as_server_failure};

fn policy(rules: &[&str]) -> Arc<EndpointPolicy> {
    let rules = rules.iter().map(|rule| rule.parse().unwrap()).collect();
    let set = RuleSet::new(7, &Subject::Label("a".into(), "b".into()), rules, false);
    Arc::new(EndpointPolicy::new(vec![Arc::new(set)]).unwrap())
}

/// The gate of a client whose interfaces have these rules, and are internal or not.
fn gate(ports: &[(&[&str], bool)]) -> Option<NameGate> {
    let ports = ports.iter().zip(0..).map(|((rules, internal), port)| {
        let policy = (!rules.is_empty()).then(|| policy(rules));
        GatedPort { port: PortId(port), internal: *internal, policy }
    });
    NameGate::new(ports.collect())
}

fn message(kind: MessageType, name: &str, answers: Vec<Record>) -> Vec<u8> {
    let mut message = Message::new(7, kind, OpCode::Query);
    message.queries.push(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    message.answers = answers;
    message.to_vec().unwrap()
}

fn blocks(gate: &NameGate, name: &str) -> bool {
    gate.block(&message(MessageType::Query, name, Vec::new()), &Aliases::default(), Now::ZERO).is_some()
}

fn review(gate: &NameGate, answer: Vec<u8>) -> ReviewedAnswer {
    gate.review(answer, &mut Aliases::default(), Now::ZERO)
}

fn record(name: &str, ttl: u32, data: RData) -> Record {
    Record::from_rdata(Name::from_ascii(name).unwrap(), ttl, data)
}

fn alias(name: &str, target: &str) -> Record {
    record(name, 5, RData::CNAME(CNAME(Name::from_ascii(target).unwrap())))
}

#[test]
fn a_name_is_asked_if_one_way_out_allows_it() {
    let two = gate(&[(&["allow a.org"], false), (&["allow b.org"], false)]).unwrap();
    assert_eq!(["a.org.", "B.org.", "c.org."].map(|name| blocks(&two, name)), [false, false, true]);
    assert!(!blocks(&gate(&[(&["allow a.org"], false), (&[], false)]).unwrap(), "c.org."));
    assert!(blocks(&gate(&[(&["allow a.org"], false), (&[], true)]).unwrap(), "c.org."));
    assert!(gate(&[(&["allow a.org"], true), (&[], false)]).is_none());
    assert!(gate(&[(&["deny private"], false)]).is_none());

    let address = record("b.org.", 30, ip("203.0.113.5").into());
    let reviewed = review(&two, message(MessageType::Response, "b.org.", vec![address]));
    assert_eq!((reviewed.opened_at, reviewed.refusal), (vec![(PortId(1), "b.org".into())], None));
}

#[test]
fn a_dot_inside_a_label_matches_no_rule() {
    let gate = gate(&[(&["allow *.x.org"], false)]).unwrap();
    assert!(!blocks(&gate, "a.x.org.") && blocks(&gate, r"a\.x.org."));
}

#[test]
fn a_denied_name_is_not_asked_and_the_addresses_of_all_others_are_noted() {
    let gate = gate(&[(&["deny *.x.org", "deny a.org:22", "deny b.org dry-run"], false)]).unwrap();
    let mut aliases = Aliases::default();
    for name in ["a.org", "b.org", "c.org"] {
        let (asked, target) = (format!("{name}."), "y.x.org.");
        let records = vec![alias(&asked, target), record(target, 1, ip("203.0.113.5").into())];
        let reviewed = gate.review(message(MessageType::Response, &asked, records), &mut aliases, Now::ZERO);
        assert_eq!(reviewed.opened_at, [(PortId(0), name.into())]);
        assert_eq!(reviewed.refusal.map(|refusal| refusal.dry_run), (name == "b.org").then_some(true));
    }
    for name in ["y.x.org.", r"a\.b.x.org."] {
        assert!(gate.block(&message(MessageType::Query, name, Vec::new()), &aliases, Now::ZERO).is_some(), "{name}");
    }
}

#[test]
fn the_address_at_the_end_of_a_chain_is_opened_for_its_own_ttl() {
    let gate = gate(&[(&["allow a.org"], false)]).unwrap();
    let answer = |answers| review(&gate, message(MessageType::Response, "A.org.", answers));
    let address = record("c.net.", 300, ip("203.0.113.5").into());
    let reviewed = answer(vec![alias("a.org.", "b.net."), alias("b.net.", "c.net."), address.clone()]);
    assert_eq!((&*reviewed.name, reviewed.addresses, reviewed.ttl.as_secs()), ("a.org", vec![ip("203.0.113.5")], 300));
    let failure = Message::from_vec(&as_server_failure(&reviewed.answer)).unwrap();
    assert_eq!((failure.metadata.response_code, failure.answers.len()), (ResponseCode::ServFail, 0));

    assert_eq!(answer(vec![alias("a.org.", "b.net."), alias("b.net.", "a.org."), address]).opened_at, []);
    assert_eq!(review(&gate, vec![0; 5]).opened_at, []);
}

#[test]
fn the_sound_addresses_of_a_malformed_answer_are_delivered_and_opened() {
    let gate = gate(&[(&["allow a.org"], false)]).unwrap();
    let addresses = vec![ip("203.0.113.5"), ip("2001:db8::5")];
    let records = addresses.iter().map(|ip| record("a.org.", 30, (*ip).into()));
    let sound = message(MessageType::Response, "a.org.", records.collect());
    let counting_one_more = |count_at: usize| {
        let mut answer = sound.clone();
        answer[count_at] += 1;
        answer
    };
    let mut with_short_address = counting_one_more(7);
    let first_record = message(MessageType::Response, "a.org.", Vec::new()).len();
    with_short_address.splice(first_record..first_record, [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 30, 0, 3, 1, 2, 3]);
    for flawed in [counting_one_more(7), counting_one_more(9), counting_one_more(11), with_short_address] {
        assert_eq!(DnsSummary::read(&flawed).unwrap().addresses, addresses);
        let reviewed = review(&gate, flawed);
        assert_eq!((reviewed.opened_at.len(), &reviewed.addresses, &reviewed.answer), (1, &addresses, &sound));
    }
}

#[test]
fn the_target_of_an_allowed_alias_resolves_while_the_alias_is_valid_and_opens_the_allowed_name() {
    let allowing = gate(&[(&["allow a.org", "allow _http._tcp.a.org"], false)]).unwrap();
    let mut aliases = Aliases::default();
    let mut answer = |name, records| {
        let reviewed = allowing.review(message(MessageType::Response, name, records), &mut aliases, Now::ZERO);
        (reviewed.opened_at, reviewed.refusal)
    };
    let address = |name| record(name, 1, ip("203.0.113.5").into());
    let service = RData::SRV(SRV::new(0, 0, 80, Name::from_ascii("mirror.net.").unwrap()));
    answer("a.org.", vec![alias("a.org.", "B.net."), alias("stray.org.", "stray.net.")]);
    answer("b.net.", vec![alias("b.net.", "c.net.")]);
    answer("_http._tcp.a.org.", vec![record("_http._tcp.a.org.", 5, service)]);
    answer("other.org.", vec![alias("other.org.", "other.net.")]);
    for target in ["c.net.", "mirror.net."] {
        assert_eq!(answer(target, vec![address(target)]), (vec![(PortId(0), "a.org".into())], None));
    }
    let asks = |gate: &NameGate, name, seconds| {
        gate.block(&message(MessageType::Query, name, Vec::new()), &aliases, Now::from_secs(seconds)).is_none()
    };
    assert!(["b.net.", "c.net.", "mirror.net."].iter().all(|name| asks(&allowing, name, 64)));
    assert!(!["stray.net.", "other.net.", "x.b.net."].iter().any(|name| asks(&allowing, name, 0)));
    assert!(!asks(&allowing, "b.net.", 65), "the alias has expired");
    assert!(!asks(&gate(&[(&["allow z.org"], false)]).unwrap(), "b.net.", 0), "its rule is gone");
}
