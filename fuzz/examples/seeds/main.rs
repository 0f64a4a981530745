//! Writes the seed corpus, `fuzz/seeds/<target>/`: valid inputs of every kind for each target. Run
//! in `fuzz/`: `cargo run --example seeds`.

mod containers;
mod members;

use std::time::Duration;
use std::{fs, io};

use vxmesh_controlplane::cluster::entry::{
    ClusterSecret, EntryBody, EntryKey, EntryVersion, IpamResource, MemberBody, NodeId, Realm, SignedEntry,
};
use vxmesh_controlplane::cluster::owned::{NumberRange, RangeRequest};
use vxmesh_controlplane::cluster::rpc::RpcRequest;
use vxmesh_controlplane::cluster::secret::identity::NodeIdentity;
use vxmesh_controlplane::cluster::secret::noise::{self, RpcHandshake};
use vxmesh_controlplane::cluster::secret::token::{ClusterTag, JoinToken};
use vxmesh_controlplane::cluster::voting::{Ballot, MembershipChange, QuorumDecision, RemovalReason};
use vxmesh_controlplane::tables::Id;
use vxmesh_datapath::core::edge::EdgeFlowId;
use vxmesh_datapath::core::edge::handover::{
    HandoverConnection, HandoverDirection, HandoverItem, HandoverUdpFlow, ProxyStage, UdpSocketOwner, UnsentBytes,
};
use vxmesh_datapath::core::edge::message::{ContainerSocket, EdgeFlowOrigin, encode};
use vxmesh_datapath::core::seal::cipher::{CipherBackend, CipherSuite};
use vxmesh_datapath::core::seal::lane::{LANES_PER_ROW, LaneSender};
use vxmesh_fuzz::testing::{Packet, Sum, flag};
use vxmesh_fuzz::wire::frame::View;
use vxmesh_fuzz::wire::sealed::{HEADROOM, Header, TAG};
use vxmesh_fuzz::wire::vnet::{Kind, Offload};
use vxmesh_fuzz::wire::vxlan::{Vni, header};
use zeroize::Zeroizing;

fn main() -> io::Result<()> {
    for (name, packet) in packets() {
        let frame = packet.build(Sum::Complete);
        let write = |target: &str, before: &[u8]| seed(target, name, &[before, &frame].concat());
        write("frame", &[])?;
        write("vxlan", &header(Vni::new(4_096).expect("fits")))?;
        write("split", &[0, 10])?;
        write("ecn", &[3])?;
        write("adopt", &[0, 70, 0, 5, 2])?;
        write("mss", &[4, 0, 2])?;
        write("vnet", &virtio(&packet))?;
        write("connections", &[8, frame.len() as u8])?;

        let first = [&[0, frame.len() as u8], &frame[..]].concat();
        // Two in sequence, one with another TTL, two more, one shorter.
        let ttl = if packet.v6 { 21 } else { 22 };
        let rest = [1, 0, 1, 0, 1, 2, ttl, 7, 1, 0, 1, 0, 5, 0];
        seed("coalesce", name, &[&first[..], &rest].concat())?;
    }
    seed("mss", "syn", &[&[4, 0, 2], &syn().build(Sum::Complete)[..]].concat())?;
    seed("frame", "arp", &arp())?;
    names()?;
    tls()?;
    helper()?;
    link_messages()?;
    balance()?;
    containers::switch()?;
    members::extensions()?;
    members::peer_queries()?;
    handover()?;
    edge()?;
    outside_icmp()?;
    sealed()?;
    seals()?;
    cluster()
}

/// Requests to the root helper, and calls of Docker's API.
fn helper() -> io::Result<()> {
    let inputs = [
        ("read", r#"{"ReadResolverFile":"/etc/netns/web/hosts"}"#),
        ("write", r#"{"WriteResolvConf":["/run/box/resolv.conf","nameserver 127.0.0.11"]}"#),
        ("remove", r#"{"RemoveResolvConf":"/etc/netns/web/resolv.conf"}"#),
        ("directory", r#"{"MakeEtcNetns":"/etc/netns/web"}"#),
        ("token", r#"{"OpenSettings":"/etc/vxmesh/token"}"#),
        ("napi", r#"{"InNamespace":{"ThreadedNapi":"eth0"}}"#),
        ("inspect", "GET /v1.41/containers/0a/json "),
        ("start", "POST /v1.41/containers/0a/start "),
        ("network", r#"POST /networks/create {"Driver":"vxmesh","IPAM":{"Driver":"vxmesh"}}"#),
    ];
    inputs.iter().try_for_each(|(name, input)| seed("helper", name, input.as_bytes()))
}

/// Connections between containers and the outside; see `vxmesh_fuzz::edge::run`.
fn edge() -> io::Result<()> {
    let (syn, ack, answer) = (0x02, 0x10, 0x12);
    // The edge process has connected: a report for flow 1.
    let connected = [4, 2, 1, 1];
    let way_out = [&[0, 0, 8, 0, syn, 60][..], &connected, &[0, 0, 8, 0, ack, 60]].concat();
    seed("edge", "way-out", &way_out)?;
    seed("edge", "program", &[2, 0, 2, 0x40, syn, 60, 0, 0, 3, 0x08, answer, 60])?;
    seed("edge", "visitor", &[3, 8, 0, 0x40, syn, 60, 0, 0, 8, 0x08, answer, 60])
}

/// An echo reply and "time exceeded" in each family. The target repairs the checksum.
fn outside_icmp() -> io::Result<()> {
    let echo = |kind: u8| [kind, 0, 0, 0, 0, 7, 0, 9, b'x'];
    let (mut v4, mut v6) = ([0; 20], [0; 40]);
    (v4[0], v4[9], v6[0], v6[6]) = (0x45, 1, 0x60, 58);
    seed("outside_icmp", "reply-v4", &[&v4[..], &echo(0)].concat())?;
    seed("outside_icmp", "reply-v6", &echo(129))?;
    seed("outside_icmp", "error-v4", &[&v4[..], &[11, 0, 0, 0, 0, 0, 0, 0], &v4, &echo(8)].concat())?;
    seed("outside_icmp", "error-v6", &[&[3, 0, 0, 0, 0, 0, 0, 0][..], &v6, &echo(128)].concat())
}

fn handover() -> io::Result<()> {
    let from = ContainerSocket { vni: 7, at: ([10, 0, 0, 2], 5000).into() };
    let (flow, to) = (EdgeFlowId(3), ([198, 51, 100, 1], 53).into());
    let (origin, time) = (EdgeFlowOrigin::Container { from, to, udp: false }, Duration::from_secs(5));
    let ways =
        [UnsentBytes::Bytes(vec![1, 2]), UnsentBytes::Pipe(9)].map(|rest| HandoverDirection { over: false, rest });
    let datagrams = HandoverUdpFlow { flow, origin, port: 1, to, source: None, idle: time, answered: true };
    let connection = HandoverConnection { flow, origin, stage: ProxyStage::Open, age: time, inner: true, ways };
    let mut message = Vec::new();
    for item in [
        HandoverItem::Process { next: 500 },
        HandoverItem::Listener { listener: 1, v6: true },
        HandoverItem::Port { port: 1, owner: UdpSocketOwner::Container(from), v6: false },
        HandoverItem::Datagrams(vec![datagrams]),
        HandoverItem::Connection(Box::new(connection)),
        HandoverItem::End,
    ] {
        encode(&item, &mut message);
    }
    seed("handover", "all", &message)
}

/// Connections through virtual IPs, with changes of backends.
fn balance() -> io::Result<()> {
    // A connection from container 0, port 1000, to port 80 of the first service: SYN, an answer
    // from each other container, data, and FIN from both sides.
    let syn = [0, 2, 0x06];
    let answers: Vec<u8> = (1..4).flat_map(|from| [3, 2 | from << 2, 0x39]).collect();
    let (data, fin) = ([0, 2, 0x26], [0, 2, 0x46]);
    let fins: Vec<u8> = (1..4).flat_map(|from| [3, 2 | from << 2, 0x49]).collect();
    let whole = [&syn[..], &answers, &data, &fin, &fins].concat();
    let (asks, settle) = ([0, 1, 0x06], [7, 2, 0]);
    // Every backend of the first service gone, then restored one by one.
    let gone: Vec<u8> = (0..4).flat_map(|n| [6, n << 1, 7]).collect();
    let back: Vec<u8> = (0..4).flat_map(|n| [6, n << 1, 0x10]).collect();
    for (scheduler, name) in [(0, "turns"), (1, "maglev"), (2, "least")] {
        let first = [scheduler];
        let write = |what: &str, steps: &[&[u8]]| {
            let steps = [&[&first[..]], steps].concat().concat();
            seed("balance", &format!("{name}-{what}"), &steps)
        };
        write("connection", &[&whole])?;
        write("gone", &[&syn, &answers, &data, &gone, &settle, &data, &back, &syn])?;
        write("datagrams", &[&asks, &asks, &gone, &asks, &back, &asks, &[5, 4, 0], &asks])?;
        write("restart", &[&syn, &answers, &data, &[7, 0, 0], &gone, &data, &back, &data])?;
        write("reset", &[&syn, &answers, &data, &[7, 1, 0], &[7, 1, 4], &[7, 1, 6]])?;
        write("again", &[&whole, &syn, &[5, 3, 0], &syn, &settle])?;
    }
    Ok(())
}

/// Questions over UDP, each with an OPT record.
fn names() -> io::Result<()> {
    let arpa = "2.0.1.10.in-addr.arpa";
    for (name, kind, of) in [("alias", 1, "Api.web"), ("pointer", 12, arpa), ("any", 255, "box"), ("other", 28, "a.b")]
    {
        let header = [0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 1];
        let labels = of.split('.').flat_map(|l| [&[l.len() as u8], l.as_bytes()].concat());
        let name_and_type: Vec<u8> = labels.chain([0, 0, kind, 0, 1]).collect();
        let opt = [0, 0, 41, 4, 208, 0, 0, 128, 0, 0, 0];
        seed("names", name, &[&[0], &header[..], &name_and_type, &opt].concat())?;
    }

    // For the TXT records of an alias with a dot: a query with a cookie, and NXDOMAIN from outside.
    let question = b"\x01c\x01d\0\0\x10\0\x01";
    let opt = b"\0\0\x29\x04\xd0\0\0\0\0\0\x0c\0\x0a\0\x08cccccccc";
    for (name, flags) in [("cookie", [1, 0]), ("denial", [0x81, 0x83])] {
        seed("names", name, &[&[0, 0, 7][..], &flags, &[0, 1, 0, 0, 0, 0, 0, 1], question, opt].concat())?;
    }
    Ok(())
}

/// Frames, and sealed datagrams of the target's peer, for each cipher.
fn sealed() -> io::Result<()> {
    let suites = [
        ("chacha-to-ring", 0, CipherSuite::ChaCha20Poly1305),
        ("chacha-from-ring", 1, CipherSuite::ChaCha20Poly1305),
        ("aes", 2, CipherSuite::Aes256Gcm),
        ("aegis", 3, CipherSuite::Aegis256X2),
    ];
    for (name, which, suite) in suites {
        let write =
            |kind: &str, bytes: &[u8]| seed("sealed", &format!("{name}-{kind}"), &[&[which, 1, 9][..], bytes].concat());
        let secret = Zeroizing::new([7; 32]);
        let mut peer = LaneSender::new(CipherBackend::Ring, suite, &secret, 0, 3).expect("it has all");
        let life = peer.keepalive().expect("the first");
        let mut datagram = [&[0; HEADROOM][..], &arp(), &[0; TAG]].concat();
        peer.seal(Vni::new(4_096).expect("fits"), &mut datagram).expect("the second");
        write("frame", &arp())?;
        write("empty", &[])?;
        write("life", &life)?;
        write("sealed", &datagram)?;
        datagram[1] = LANES_PER_ROW;
        write("lane", &datagram)?;
        write("late", &late(suite))?;
    }
    Ok(())
}

/// A keepalive with the first counter that is too high.
fn late(suite: CipherSuite) -> Vec<u8> {
    // Lane 0 of the secret above.
    const KEY: [u8; 32] = [
        0x6e, 0xec, 0x7f, 0x3c, 0xf0, 0x8d, 0xd7, 0x90, 0x12, 0x27, 0x77, 0x4f, 0x70, 0x1b, 0x02, 0x47, 0x3e, 0x34,
        0x92, 0xc6, 0x7d, 0xda, 0x84, 0xd8, 0x6c, 0xd6, 0x5b, 0x80, 0xf2, 0x18, 0xbe, 0xb0,
    ];
    let key = CipherBackend::Ring.aead_constructor(suite).expect("it has all")(&Zeroizing::new(KEY));
    let header = Header { lane: 0, index: 3, counter: suite.reject_after() };
    let tag = key.seal(header.counter, &header.bytes(), &mut []);
    [&header.bytes()[..], &tag].concat()
}

/// Inputs for the targets of encrypted sessions.
fn seals() -> io::Result<()> {
    for (name, far) in [("initiation", 0), ("response", 1), ("session", 3)] {
        seed("handshake", name, &[far, 0, 40, 0, 1])?;
        seed("handshake", &format!("{name}-cut"), &[far, 1, 0, 60, 0])?;
    }
    let data = [&[4, 0, 0, 0, 0, 4, 0][..], &[9; 40]].concat();
    seed("handshake", "data", &data)?;
    let (up, talk, rekey) = ([7, 100, 10, 50], [0, 0, 1, 0, 2, 0, 2, 0], [8, 125, 2, 0, 3, 1]);
    seed("seal_pair", "rekey", &[&up[..], &talk, &rekey, &talk, &[10, 9]].concat())?;
    seed("seal_pair", "restart", &[&up[..], &talk, &[9, 0, 7, 200, 4, 0, 8, 3], &talk].concat())?;
    seed("seal_pair", "replay", &[&up[..], &talk, &[5, 0, 5, 1, 6, 2, 8, 190, 5, 3]].concat())
}

/// Inputs for the targets of control traffic, written with the targets' keys.
fn cluster() -> io::Result<()> {
    let (me, peer) = (NodeIdentity::from_seed(&[1; 32]), NodeIdentity::from_seed(&[2; 32]));
    let token = JoinToken::new([7; 32], ClusterTag(*b"mesh1"));
    seed("token", "good", token.reveal().as_bytes())?;
    seed("token", "capitals", token.reveal().to_uppercase().as_bytes())?;
    seed("token", "short", &token.reveal().as_bytes()[..40])?;

    let seeds = &[11; 32];
    let to = peer.x25519_public();
    let member = RpcHandshake::initiate_member(&me, &to, token.tag(), seeds).write();
    let join = RpcHandshake::initiate_join(&me, &token, seeds).write();
    for (name, kind, first) in
        [("member", noise::HandshakeKind::Member, member), ("join", noise::HandshakeKind::Join, join)]
    {
        seed("stream", name, &[&[kind as u8], &first.expect("the first")[..]].concat())?;
    }
    seed("stream", "frames", &[&[0, 0, 17][..], &[9; 17], &[0, 18], &[9; 18]].concat())?;
    seed("envelope", "text", b"\x01\x02a datagram of some bytes")?;
    seed("envelope", "stranger", &[&[1, 0, 0, 0, 7][..], &[9; 72]].concat())?;

    let ask = |request: &RpcRequest| postcard::to_vec(request).expect("it is of known length");
    let range = NumberRange { first: 4096, last: 4096 };
    // A node that a member of the target's cluster has admitted.
    let newcomer = NodeIdentity::from_seed(&[3; 32]);
    let admitted = EntryBody::Member(MemberBody { exchange: newcomer.x25519_public() });
    let admitted = peer.sign_entry(EntryKey::Member(newcomer.id()), EntryVersion(7), Some(admitted));
    let join = RpcRequest::Join { exchange: newcomer.x25519_public(), entries: vec![admitted] };
    for (name, request) in [
        ("ping", RpcRequest::Ping),
        ("digests", RpcRequest::Digests { realms: vec![(Realm::Cluster, 7)], behind: None }),
        ("groups", RpcRequest::GroupDigests { digests: vec![7; 64], behind: None }),
        ("buckets", RpcRequest::BucketKeys { buckets: [0, 70, 4095].into(), behind: None }),
        (
            "share",
            RpcRequest::Share { resource: IpamResource::Vni, want: RangeRequest::Exactly(range), entries: Vec::new() },
        ),
        ("promise", RpcRequest::Promise { number: 1, ballot: Ballot { round: 1, by: peer.id(), nonce: 0 } }),
        ("ranges", RpcRequest::Ranges(1)),
        ("join", join),
    ] {
        seed("machine", name, &[&[1], &ask(&request)[..]].concat())?;
    }
    seed("machine", "swim", &[0, 0, 3, 1, 2, 3])?;
    seed("machine", "news", &[0, 1, 0])?;
    seed("machine", "sync-wanted", &[0, 4])?;
    seed("machine", "disk-report", &[0, 5, 1, 9, 1, 7, 7, 7, 7, 7, 7, 7, 7, 2])?;

    for (name, entry) in entries(&me) {
        seed("entry", name, &postcard::to_vec(&entry).expect("it is of known length"))?;
    }
    Ok(())
}

fn entries(me: &NodeIdentity) -> Vec<(&'static str, SignedEntry)> {
    let id = me.id();
    let admitted = MemberBody { exchange: me.x25519_public() };
    let ballot = Ballot { round: 1, by: id, nonce: 0 };
    let removed = [NodeId([9; 32])].into();
    let change = MembershipChange { removed, reason: RemovalReason::Command, successor: id, voters: [id].into() };
    let votes = [(id, me.sign_vote(1, ballot, &change))].into();
    let removal = EntryBody::Decision(QuorumDecision { ballot, change, votes });
    let ring = EntryBody::Secret(ClusterSecret([42; 32]));
    let sign = |key, body| me.sign_entry(key, EntryVersion(3), body);
    vec![
        ("admitted", sign(EntryKey::Member(id), Some(EntryBody::Member(admitted)))),
        ("removed", sign(EntryKey::Decision(1), Some(removal))),
        ("secret", sign(EntryKey::Secret(7), Some(ring))),
        ("deleted", sign(EntryKey::Endpoint(id, Id([4; 32]), Id([5; 32])), None)),
    ]
}

fn packets() -> Vec<(&'static str, Packet)> {
    let options = vec![1, 1, 8, 10, 0, 0, 0, 1, 0, 0, 0, 2];
    let flags = flag::ACK | flag::CWR | flag::PSH;
    let tcp = Packet { options, tos: 2, ..Packet::tcp(b"a payload of some bytes") };
    let udp = Packet::udp(b"a payload of some bytes");
    let v6 = |packet: &Packet| Packet { v6: true, ..packet.clone() };
    vec![
        ("tcp6", v6(&tcp)),
        ("tcp6-extensions", Packet { extras: 2, ..v6(&tcp) }),
        ("tcp4-flags", Packet { flags, ..tcp.clone() }),
        ("tcp4", tcp),
        ("udp6", v6(&udp)),
        ("udp4-options", Packet { extras: 2, padding: 4, ..udp.clone() }),
        ("udp4", udp),
    ]
}

/// A SYN whose segment size is at an odd offset.
fn syn() -> Packet {
    let options = vec![1, 2, 4, 5, 0xb4, 4, 2, 0];
    Packet { flags: flag::SYN, options, ..Packet::tcp(b"") }
}

/// The virtio header of a super-frame.
fn virtio(packet: &Packet) -> [u8; 10] {
    let view = View::parse(&packet.build(Sum::Partial)).expect("a frame");
    let kind = if packet.udp { Kind::Udp } else { Kind::Tcp };
    Offload::super_frame(kind, 5, &view).header(&view).to_bytes()
}

fn arp() -> Vec<u8> {
    let mut frame = vec![0xff; 42];
    frame[6..22].copy_from_slice(&[2, 66, 10, 0, 0, 1, 8, 6, 0, 1, 8, 0, 6, 4, 0, 1]);
    frame
}

fn seed(target: &str, name: &str, bytes: &[u8]) -> io::Result<()> {
    let folder = format!("seeds/{target}");
    fs::create_dir_all(&folder)?;
    fs::write(format!("{folder}/{name}"), bytes)
}

/// One message of each kind, directly from a public and from a hidden host, and through a relay.
fn link_messages() -> io::Result<()> {
    let messages: [&[u8]; 8] = [
        &[1, 4, 5],
        &[2, 240, 32, 32, 32, 4, 5],
        &[3, 240, 32, 32, 32, 4, 5],
        &[4, 9, 9, 9, 9, 9, 9, 9, 9, 192, 0, 2, 7, 1, 2],
        &[5, 2, 192, 0, 2, 7, 1, 2],
        &[6, 1, 9, 9, 9, 9, 9, 9, 9, 9],
        &[6, 2, 9, 9, 9, 9, 9, 9, 9, 9],
        &[7; 42],
    ];
    let all: Vec<u8> = messages.iter().flat_map(|message| [&[message.len() as u8][..], message].concat()).collect();
    seed("link_message", "direct", &[&[2], &all[..]].concat())?;
    seed("link_message", "from-hidden", &[&[4], &all[..]].concat())?;
    seed("link_message", "relayed", &[&[14], &all[..]].concat())
}

/// A ClientHello in one record, and in several.
fn tls() -> io::Result<()> {
    let vector = |bytes: &[u8]| [&(bytes.len() as u16).to_be_bytes(), bytes].concat();
    let name = vector(&[&[0], &vector(b"pypi.org")[..]].concat());
    let extensions = [&[0, 51], &vector(&[7; 32])[..], &[0, 0], &vector(&name)].concat();
    let body = [&[3; 34][..], &[0], &vector(&[0x13, 1]), &[1, 0], &vector(&extensions)].concat();
    let hello = [&[1, 0], &vector(&body)[..]].concat();
    for (name, length) in [("one-record", 1000), ("records", 20)] {
        let records = hello.chunks(length).flat_map(|fragment| [vec![22, 3, 1], vector(fragment)].concat());
        seed("tls", name, &[128].into_iter().chain(records).collect::<Vec<u8>>())?;
    }
    Ok(())
}
