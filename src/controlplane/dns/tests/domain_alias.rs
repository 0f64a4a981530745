//! Aliases that are also domains outside the cluster.

use hickory_proto::rr::rdata::TXT;

use super::*;
use crate::tables::Protocol;

const SWARM_TASK: &str = "web.1.k2x0c7d9qz4m1n8b5v3l6j0ha";

/// A client on `proxy`, where a container and a service have names with dots.
fn on_proxy(is_internal: bool) -> DnsView {
    let aliases =
        ["shop.example", "tasks.example", "front.proxy", "db.other", "web.1", "a.vxmesh.internal", SWARM_TASK];
    let addresses = [ip("10.1.0.2")];
    let front = ZoneEndpoint { name: "front", aliases: &aliases.map(str::to_owned), addresses: &addresses };
    let tasks = vec![ZoneTask { name: "front", addresses: &addresses, weight: 1 }];
    let service = ZoneService {
        name: "api",
        aliases: &["api.example".to_owned()],
        vips: None,
        running: tasks.clone(),
        tasks,
        preferred: Vec::new(),
        tasks_state: PeerState::Sound,
        running_state: PeerState::Sound,
        ports: vec![(80, Protocol::Tcp)],
    };
    let zone = DnsZone::new("proxy", is_internal, [front], [service]);
    let known = [("other".to_owned(), Arc::new(BTreeSet::from([Arc::from("db")])))];
    DnsView::new(vec![zone.into()], [].into()).with_names(known.into())
}

/// The code of our own answer. `None` if the query is forwarded.
fn own_code(view: &DnsView, name: &str, kind: RecordType) -> Option<ResponseCode> {
    match verdict(view, &question(name, kind)) {
        DnsVerdict::Answer(answer) => Some(Message::from_vec(&answer).unwrap().response_code),
        DnsVerdict::Forward(_) => None,
        DnsVerdict::Drop => panic!("{name} is dropped"),
    }
}

#[test]
fn only_the_types_that_lead_to_a_server_stay_local() {
    use RecordType::*;
    let view = on_proxy(false);

    for name in ["Shop.Example.", "api.example.", "tasks.example."] {
        for kind in [SOA, TXT, NS, CAA] {
            assert_eq!(own_code(&view, name, kind), None, "{name} {kind}");
        }
        for kind in [A, AAAA, ANY, CNAME, MX, HTTPS, SVCB, SRV] {
            assert_eq!(own_code(&view, name, kind), Some(ResponseCode::NoError), "{name} {kind}");
        }
    }
}

#[test]
fn names_that_only_the_cluster_can_have_are_never_forwarded() {
    let view = on_proxy(false);
    for name in [
        "front",
        "front.proxy",
        "db.other",
        "shop.example.proxy",
        "shop.example.vxmesh.internal",
        "a.vxmesh.internal",
        "tasks.api",
        "tasks.api.example",
        "all.api.example",
        "web.1",
        SWARM_TASK,
    ] {
        for name in [format!("{name}."), format!("_acme-challenge.{name}.")] {
            assert!(own_code(&view, &name, RecordType::TXT).is_some(), "{name}");
        }
    }
}

#[test]
fn an_acme_challenge_below_an_alias_is_the_domains() {
    let view = on_proxy(false);
    for kind in [RecordType::TXT, RecordType::CNAME, RecordType::SOA] {
        assert_eq!(own_code(&view, "_acme-challenge.shop.example.", kind), None, "{kind}");
    }

    for (name, kind, code) in [
        ("_80._tcp.api.example.", RecordType::SRV, ResponseCode::NoError),
        ("_80._tcp.api.example.", RecordType::TXT, ResponseCode::NoError),
        ("_81._tcp.api.example.", RecordType::SRV, ResponseCode::NXDomain),
        ("_8443._https.shop.example.", RecordType::HTTPS, ResponseCode::NXDomain),
    ] {
        assert_eq!(own_code(&view, name, kind), Some(code), "{name} {kind}");
    }
}

#[test]
fn each_client_gets_the_domains_records_where_it_gets_outside_names() {
    let for_host = on_proxy(false).of_host(&zone("proxy", false, &[]));
    for (client, view, expected) in [
        ("a VM", on_proxy(false).of_machine(), None),
        ("beside Podman's bridge", on_proxy(true).beside_bridge(), None),
        ("Docker under rules", on_proxy(false).of_engine().without_engine(), None),
        // These go on to their other resolver.
        ("Docker", on_proxy(true).of_engine(), Some(ResponseCode::Refused)),
        ("the host", for_host, Some(ResponseCode::Refused)),
        ("an internal container", on_proxy(true), Some(ResponseCode::NoError)),
        ("an internal VM", on_proxy(true).of_machine(), Some(ResponseCode::NoError)),
    ] {
        assert_eq!(own_code(&view, "shop.example.", RecordType::SOA), expected, "{client}");
    }
}

/// What the client gets of a response to a query for TXT records.
fn reconciled(view: &DnsView, name: &str, code: ResponseCode, records: &[RData]) -> Message {
    let mut response = question(name, RecordType::TXT);
    response.metadata.message_type = MessageType::Response;
    response.metadata.response_code = code;
    let owner = Name::from_ascii(name).unwrap();
    response.answers = records.iter().map(|data| Record::from_rdata(owner.clone(), 60, data.clone())).collect();
    Message::from_vec(&reconcile_with_alias(view, response.to_vec().unwrap())).unwrap()
}

#[test]
fn nobody_outside_can_say_that_an_alias_does_not_exist() {
    use ResponseCode::*;
    for (is_internal, name, from_outside, expected) in [
        (false, "shop.example.", NXDomain, NoError),
        (false, "shop.example.", Refused, NoError),
        (false, "shop.example.", ServFail, ServFail),
        (true, "shop.example.", ServFail, NoError),
        (false, "_acme-challenge.shop.example.", NXDomain, NXDomain),
        (false, "other.example.", NXDomain, NXDomain),
    ] {
        let response = reconciled(&on_proxy(is_internal).of_engine(), name, from_outside, &[]);
        assert_eq!((response.id, response.response_code), (0x1234, expected), "{name} {from_outside}");
    }
}

#[test]
fn the_domain_gives_an_alias_no_address() {
    let text = RData::TXT(TXT::try_from("public".to_owned()).unwrap());
    let records = [text.clone(), ip("203.0.113.10").into()];

    let response = reconciled(&on_proxy(false), "shop.example.", ResponseCode::NoError, &records);
    assert_eq!(Vec::from_iter(response.answers.into_iter().map(|record| record.data)), [text]);
}
