//! An attacker has captured a member: the data directory, and so all keys.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use serde::Deserialize;
use vxmesh::api::NodeState;
use vxmesh::host::storage::store::{NODE, Store};
use vxmesh_controlplane::cluster::entry::{EndpointBody, EntryBody, EntryKey, EntryVersion, NodeId, SignedEntry};
use vxmesh_controlplane::cluster::rpc::{RpcRequest, RpcResponse};
use vxmesh_controlplane::cluster::secret::identity::NodeIdentity;
use vxmesh_controlplane::cluster::secret::noise::{HandshakeKind, RpcHandshake};
use vxmesh_controlplane::cluster::secret::token::ClusterTag;
use vxmesh_controlplane::cluster::voting::{Ballot, MembershipChange, QuorumDecision, RemovalReason};

use support::cluster::{all_ping, container};
use support::fabric::Fabric;
use support::host::Host;
use support::lab::wait_network;
use support::netns::Netns;
use support::problems::wait_named;
use support::{root, wait_until};

/// The node's identity, in the daemon's format.
#[derive(Deserialize)]
struct StoredIdentity {
    seed: [u8; 32],
    tag: [u8; 5],
}

/// An attacker on another machine, who has the keys and the tables of a member.
struct Thief {
    ns: Netns,
    identity: NodeIdentity,
    tag: ClusterTag,
    entries: Vec<SignedEntry>,
}

impl Thief {
    /// Steals a member's state, once the member knows that every node votes.
    fn steal(ns: Netns, member: &mut Host) -> Thief {
        wait_until("all vote", || member.nodes().iter().all(|node| node.votes));
        assert!(member.terminate().success());
        let store = Store::open(&member.data_dir()).unwrap();
        let (_, person): (String, StoredIdentity) = store.all(NODE).unwrap().remove(0);
        let entries = store.entries().unwrap();
        drop(store);
        member.restart();
        Thief { ns, identity: NodeIdentity::from_seed(&person.seed), tag: ClusterTag(person.tag), entries }
    }

    /// Sends a request to a member, as the captured member does.
    fn ask(&self, to: &Host, request: &RpcRequest) -> RpcResponse {
        let mut nodes = self.entries.iter().filter_map(|entry| match &entry.body {
            Some(EntryBody::Node(node)) => Some(node),
            _ => None,
        });
        let peer = nodes.find(|node| node.vtep == to.vtep).unwrap();
        let mut stream = self.ns.enter(|| TcpStream::connect(peer.control).unwrap());
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        let seed = [7; 32];
        let mut shake = RpcHandshake::initiate_member(&self.identity, &peer.exchange, self.tag, &seed);
        stream.write_all(&[HandshakeKind::Member as u8]).unwrap();
        stream.write_all(&shake.write().unwrap()).unwrap();
        let mut answer = vec![0; shake.expected_len()];
        stream.read_exact(&mut answer).unwrap();
        shake.read(&answer).unwrap();
        let mut session = shake.into_session().unwrap();
        let text = postcard::to_vec(request).unwrap();
        stream.write_all(&session.seal(&text).unwrap()).unwrap();
        let mut buffer = [0; 4096];
        loop {
            let read = stream.read(&mut buffer).unwrap();
            assert_ne!(read, 0, "{} hangs up", to.ns.name());
            if let Some(message) = session.open(&mut &buffer[..read]).unwrap() {
                return postcard::from_bytes(&message).unwrap();
            }
        }
    }
}

/// Returns the number of the next decision, and its voters.
fn next_decision(entries: &[SignedEntry]) -> (u64, BTreeSet<NodeId>) {
    let decisions = entries.iter().filter_map(|entry| match (&entry.key, &entry.body) {
        (EntryKey::Decision(number), Some(EntryBody::Decision(d))) => Some((number + 1, &d.change.voters)),
        _ => None,
    });
    let (number, voters) = decisions.max_by_key(|(number, _)| *number).unwrap();
    (number, voters.clone())
}

#[test]
fn a_captured_member_removes_nobody() {
    need!(root());
    let fabric = Fabric::new();
    let mut hosts: [Host; 3] = fabric.cluster();
    hosts[0].ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &hosts.each_ref());
    let boxes = hosts.each_ref().map(|host| container(host, "red", ""));
    let thief = Thief::steal(fabric.plug(99), &mut hosts[2]);
    let (number, voters) = next_decision(&thief.entries);
    assert_eq!(voters.len(), 3);

    let me = thief.identity.id();
    let victims: BTreeSet<NodeId> = voters.iter().copied().filter(|id| *id != me).collect();
    let ballot = Ballot { round: 1000, by: me, nonce: 0 };
    let change =
        MembershipChange { removed: victims, reason: RemovalReason::Command, successor: me, voters: [me].into() };
    let vote = thief.identity.sign_vote(number, ballot, &change);
    let votes = voters.iter().map(|voter| (*voter, vote)).collect();
    let decision = EntryBody::Decision(QuorumDecision { ballot, change: change.clone(), votes });
    let version = EntryVersion(thief.entries.iter().map(|e| e.version.0).max().unwrap() + 9);
    let entry = thief.identity.sign_entry(EntryKey::Decision(number), version, Some(decision));
    for host in &hosts[..2] {
        thief.ask(host, &RpcRequest::Exchange { entries: vec![entry.clone()], want: Vec::new() });
        thief.ask(host, &RpcRequest::Promise { number, ballot });
        let change = Box::new(change.clone());
        let answer = thief.ask(host, &RpcRequest::Vote { number, ballot, change, entries: Vec::new() });
        assert!(matches!(answer, RpcResponse::Refused(_)), "{answer:?}");
        let refused = host.status().cluster.refused;
        assert!(refused.iter().any(|r| r.reason == "too-few-votes"), "{refused:?}");
    }
    wait_until("all see each other", || {
        hosts.iter().all(|host| host.nodes().iter().all(|node| node.state == NodeState::Up))
    });
    assert!(hosts.iter().all(|host| host.nodes().len() == 3));
    all_ping(&boxes.each_ref());
    // The others can remove the captured member.
    let name = hosts[2].ns.name().to_owned();
    hosts[2].kill_9();
    wait_until("it is removed", || hosts[0].try_line(&format!("node rm {name}")).ok());
    all_ping(&[&boxes[0], &boxes[1]]);
}

#[test]
fn an_entry_with_the_id_of_another_nodes_endpoint_replaces_it_nowhere() {
    need!(root());
    let fabric = Fabric::new();
    let mut hosts: [Host; 3] = fabric.cluster();
    hosts[0].ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &hosts.each_ref());
    let thief = Thief::steal(fabric.plug(99), &mut hosts[2]);
    let client = container(&hosts[1], "red", "");
    let server = container(&hosts[0], "red", "");
    wait_until("the server is known", || hosts[1].knows(&server.endpoint));

    let id = |text: &str| serde_json::from_value(text.into()).unwrap();
    let key = EntryKey::Endpoint(thief.identity.id(), id(&server.endpoint.network_id), id(&server.endpoint.id));
    let body = EntryBody::Endpoint(EndpointBody {
        name: "copy".into(),
        mac: "02:00:00:00:00:99".parse().unwrap(),
        addresses: vec![[10, 1, 0, 250].into()],
        aliases: Vec::new(),
        service: None,
        default_route: false,
        container: None,
        published: Vec::new(),
        created: String::new(),
    });
    // Lower than the server's version, so that only the stored order tells which entry came first.
    let version = EntryVersion(thief.entries.iter().map(|e| e.version.0).max().unwrap());
    let entries = vec![thief.identity.sign_entry(key, version, Some(body))];
    thief.ask(&hosts[1], &RpcRequest::Exchange { entries, want: Vec::new() });
    for restart in [false, true] {
        if restart {
            hosts[1].terminate();
            hosts[1].restart();
        }
        wait_named(&hosts[1], "endpoint_id_taken", &["endpoint copy "]);
        assert_eq!(hosts[1].endpoint(&server.endpoint.id).name, server.name());
        client.ns.ping(server.ip);
    }
}
