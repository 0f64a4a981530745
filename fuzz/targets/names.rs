//! A message from a container to its resolver, and an answer from upstream. The result is always a
//! valid message that fits its transport.
#![no_main]

use std::net::IpAddr;
use std::sync::LazyLock;
use std::time::Duration;

use libfuzzer_sys::fuzz_target;
use vxmesh_controlplane::dns::forward::{DnsForwarder, UpstreamOutcome, at};
use vxmesh_controlplane::dns::{
    DnsTransport, DnsVerdict, DnsView, DnsZone, ZoneEndpoint, ZoneService, ZoneTask, answer, reconcile_with_alias,
    without_cookie,
};
use vxmesh_controlplane::peer_state::PeerState;
use vxmesh_controlplane::tables::Protocol;

/// A network with two endpoints, with a hundred behind one alias, and with a service.
static VIEW: LazyLock<DnsView> = LazyLock::new(|| {
    let addresses: Vec<IpAddr> = (0..100).map(|n| IpAddr::from([10, 1, 0, n])).collect();
    let both = [addresses[2], IpAddr::from([0xfd01, 0, 0, 0, 0, 0, 0, 2])];
    let aliases = ["api".to_owned(), "many".to_owned(), "c.d".to_owned()];
    let zone = DnsZone::new(
        "web",
        false,
        [
            ZoneEndpoint { name: "box", aliases: &aliases, addresses: &both },
            ZoneEndpoint { name: "many", aliases: &[], addresses: &addresses },
        ],
        [ZoneService {
            name: "shop",
            aliases: &aliases[..1],
            vips: None,
            tasks: [("box", &both[..]), ("many", &addresses[..])]
                .map(|(name, addresses)| ZoneTask { name, addresses, weight: 1 })
                .into(),
            preferred: Vec::new(),
            running: vec![ZoneTask { name: "box", addresses: &both, weight: 1 }],
            tasks_state: PeerState::Sound,
            running_state: PeerState::Sound,
            ports: vec![(80, Protocol::Tcp)],
        }],
    );
    let subnet = "10.1.0.0/16".parse().expect("a subnet");
    DnsView::new(vec![zone.into()], [subnet].into())
});

fuzz_target!(|input: &[u8]| {
    vxmesh_fuzz::explain::resolver(input);
    let Some((kind, message)) = input.split_first() else { return };
    drop(vxmesh_controlplane::dns::DnsSummary::read(message));
    remove_cookie(message);
    drop(reconcile_with_alias(&VIEW, message.to_vec()));

    let transport = if kind & 1 == 0 { DnsTransport::Datagram(4096) } else { DnsTransport::Tcp };
    match answer(&VIEW, transport, message, (*kind).into()) {
        DnsVerdict::Drop => assert!(message.len() < 12 || message[2] & 0x80 != 0),
        DnsVerdict::Answer(reply) => {
            assert_eq!(reply[..2], message[..2]);
            assert!(reply.len() >= 12 && reply[2] & 0x80 != 0);
            assert!(reply.len() <= if transport != DnsTransport::Tcp { 4096 } else { 65_535 });
        }
        DnsVerdict::Forward(question) => forward(question, message),
    }
});

/// A query without its cookie has the same header, and no further cookie.
fn remove_cookie(query: &[u8]) {
    let relayed = without_cookie(query);
    assert!(relayed.len() <= query.len());
    assert_eq!(relayed.get(..12), query.get(..12));
    assert_eq!(without_cookie(&relayed), relayed);
}

/// Uses both the question and the client's bytes as a resolver's answer.
fn forward(question: Vec<u8>, answer: &[u8]) {
    let mut forwarder = DnsForwarder::new();
    forwarder.set_upstreams([at([192, 0, 2, 1].into())]);
    let id = u16::from_be_bytes([question[0], question[1]]);
    let mut pending = forwarder.begin(Duration::ZERO, (), question.clone()).expect("it is a whole question");
    forwarder.next(Duration::ZERO, &mut pending, id).expect("there is a resolver");
    for bytes in [answer, &question] {
        let mut bytes = bytes.to_vec();
        bytes[2] |= 0x80;
        if let UpstreamOutcome::Answer(heard) = forwarder.heard(&mut pending, bytes) {
            assert_eq!(heard[..2], question[..2]);
        }
    }
    assert!(pending.give_up().len() >= 12);
    forwarder.end(&pending);
    assert_eq!(forwarder.in_flight(), 0);
}
