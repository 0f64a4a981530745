//! What members send each other: datagrams, requests and answers.

use foca::{Header, Member, Message, State};
use vxmesh_controlplane::cluster::entry::{EntryKey, EntryVersion, IpamResource, NodeSignature, Realm};
use vxmesh_controlplane::cluster::membership::{self, SwimPeer};
use vxmesh_controlplane::cluster::owned::{NumberRange, RangeRequest};
use vxmesh_controlplane::cluster::rpc::{
    self, BucketSummaries, DaemonStart, RpcRequest as Request, RpcResponse as Response, SyncSummaries,
};
use vxmesh_controlplane::cluster::state::{DiskReport, GossipPacket as Packet, ReportedBackend};
use vxmesh_datapath::core::balance::BackendHealth;

use super::entries::{ballot, change, record, signed};
use super::{Sample, at, each, id, node, v6};

pub(super) fn samples() -> Vec<Sample> {
    let mut all = each!(Packet {
        Swim: Packet::Swim(vec![1, 2, 3]),
        News: Packet::News(vec![signed()]),
        Probe: Packet::Probe { nonce: 300, back: true, padding: vec![0; 3] },
        ProbeSeen: Packet::ProbeSeen { nonce: 300, unanswered: true },
        SyncWanted: Packet::SyncWanted,
        DiskReport: Packet::DiskReport(DiskReport {
            has_failed: true,
            stored: EntryVersion(300),
            backends: vec![ReportedBackend { id_prefix: [7; 8], health: BackendHealth::Unhealthy }],
        }),
        LossReport: Packet::LossReport { percent: 20 },
    });
    all.extend(requests());
    all.extend(responses());
    all.extend(compared_refusals());
    let range = NumberRange { first: 4096, last: 5000 };
    all.extend(each!(RangeRequest { Exactly: RangeRequest::Exactly(range), Within: RangeRequest::Within(range, 3) }));
    all.extend(liveness());
    all
}

fn requests() -> Vec<Sample> {
    let entries = || vec![signed()];
    each!(Request {
        Ping: Request::Ping,
        Start: Request::Start(started()),
        Digests: Request::Digests {
            realms: vec![(Realm::Cluster, 7), (Realm::Network(id(2)), u64::MAX)],
            behind: Some(Box::new(EntryKey::Token)),
        },
        Exchange: Request::Exchange { entries: entries(), want: vec![EntryKey::Pools] },
        Share: Request::Share {
            resource: IpamResource::Ipv4,
            want: RangeRequest::Exactly(NumberRange { first: 1, last: 2 }),
            entries: entries(),
        },
        Leave: Request::Leave(entries()),
        Promise: Request::Promise { number: 4, ballot: ballot() },
        Vote: Request::Vote { number: 4, ballot: ballot(), change: Box::new(change()), entries: entries() },
        Ranges: Request::Ranges(4),
        Join: Request::Join { exchange: [5; 32], entries: entries() },
        Drain: Request::Drain { entries: entries(), endpoint: id(4), reset: true },
        Detach: Request::Detach { endpoint: id(4), drain: Some(30) },
        Events: Request::Events { after: Some(9) },
        Routes: Request::Routes,
        GroupDigests: Request::GroupDigests { digests: vec![0, u64::MAX], behind: Some(Box::new(EntryKey::Token)) },
        BucketKeys: Request::BucketKeys { buckets: [1, 4095].into(), behind: None },
        Park: Request::Park { port: 40_000 },
        Through: Request::Through { node: signed().author, port: 40_000 },
        Invite: Request::Invite,
        Welcome: Request::Welcome(entries()),
        Question: Request::Question("\"traffic\"".to_owned()),
    })
}

fn responses() -> Vec<Sample> {
    let have = vec![(EntryKey::Token, EntryVersion(3), 1 << 50)];
    each!(Response {
        Done: Response::Done,
        Starts: Response::Starts(vec![started()]),
        Summaries: Response::Summaries(SyncSummaries {
            realms: vec![Realm::Cluster],
            have,
            end: Some(EntryKey::Pools)
        }),
        BucketDigests: Response::BucketDigests(vec![(3, vec![0, u64::MAX])]),
        BucketKeys: Response::BucketKeys(BucketSummaries {
            buckets: [1, 4095].into(),
            have: vec![(EntryKey::Token, EntryVersion(3), 1 << 50)],
            end: Some(EntryKey::Token)
        }),
        Entries: Response::Entries(vec![signed()]),
        Refused: Response::Refused("no".to_owned()),
        Removed: Response::Removed(vec![signed()]),
        Promise: Response::Promise(record()),
        Vote: Response::Vote(NodeSignature { r: [7; 32], s: [8; 32] }),
        Ranges: Response::Ranges(1 << 60),
        Flows: Response::Flows(12),
        Events: Response::Events("[]".to_owned()),
        Waiting: Response::Waiting(node(1)),
        Answer: Response::Answer("{}".to_owned()),
        Routes: Response::Routes(vec!["192.168.1.0/24".parse().unwrap()]),
    })
}

/// The texts that a joining host looks for in a member's refusal.
fn compared_refusals() -> [Sample; 4] {
    let texts = [
        ("OTHER_CLUSTER", rpc::OTHER_CLUSTER),
        ("ADMITTER_REMOVED", rpc::ADMITTER_REMOVED),
        ("UNREACHED", rpc::UNREACHED),
        ("ONE_FAMILY", rpc::ONE_FAMILY),
    ];
    texts.map(|(name, text)| Sample::postcard(name, text.to_owned()))
}

fn started() -> DaemonStart {
    DaemonStart { number: 1 << 40, control: at(1, 7946), settled: true }
}

/// The failure detector's messages: foca's types in this project's frame.
fn liveness() -> Vec<Sample> {
    let peer = |n| SwimPeer { id: node(n), control: at(n, 7946), generation: 300 };
    let far = SwimPeer { control: (v6(3), 7946).into(), ..peer(3) };
    let (origin, target, probe_number) = (far, far, 9);
    // Custom broadcasts are not in use.
    let name = |message: &Message<SwimPeer>| match message {
        Message::Ping(_) => "Ping",
        Message::Ack(_) => "Ack",
        Message::PingReq { .. } => "PingReq",
        Message::IndirectPing { .. } => "IndirectPing",
        Message::IndirectAck { .. } => "IndirectAck",
        Message::ForwardedAck { .. } => "ForwardedAck",
        Message::Announce => "Announce",
        Message::Feed => "Feed",
        Message::Gossip => "Gossip",
        Message::Broadcast => "Broadcast",
        Message::TurnUndead => "TurnUndead",
    };
    let messages = [
        Message::Ping(probe_number),
        Message::Ack(probe_number),
        Message::PingReq { target, probe_number },
        Message::IndirectPing { origin, probe_number },
        Message::IndirectAck { target, probe_number },
        Message::ForwardedAck { origin, probe_number },
        Message::Announce,
        Message::Feed,
        Message::Gossip,
        Message::TurnUndead,
    ];
    let news = [(State::Alive, 1), (State::Suspect, 2), (State::Down, 300)];
    let news = news.map(|(state, incarnation)| Member::new(far, incarnation, state));
    let sample = |message: Message<SwimPeer>| {
        let name = format!("Swim::{}", name(&message));
        let bare = matches!(message, Message::Announce | Message::TurnUndead);
        let header = Header { src: peer(1), src_incarnation: 2, dst: peer(2), message };
        let news = if bare { Vec::new() } else { news.to_vec() };
        let packet = membership::SwimPacket { header, news };
        Sample::new(&name, packet.encode(), move |bytes| {
            membership::SwimPacket::decode(bytes).as_ref() == Some(&packet)
        })
    };
    messages.into_iter().map(sample).collect()
}
