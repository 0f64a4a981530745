//! Connectivity diagnosis: finds out why this host and a member do not reach each other.
//!
//! The failure detector says that a member is down, and the state of its data path that frames do not pass. A closed
//! gossip port, another data port, a wrong address and a dead host look alike to them, so this adds the cause.
//!
//! A test begins with a request over TCP, which shows whether the member's daemon runs, and takes this host for a
//! member. Datagrams to the gossip port follow. Last, the member is asked for its data port, and for the address that
//! it sees.
//!
//! A member has one regular test at a time, and is tested again for as long as a cause is known. A result is kept only
//! if this host has the same address and cluster as when the test began.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::JoinHandle;
use vxmesh_controlplane::cluster::entry::{NodeBody, NodeId};
use vxmesh_controlplane::cluster::rpc::{RpcRequest, RpcResponse};
use vxmesh_controlplane::cluster::state::ProbeDirection;
use vxmesh_controlplane::compact::OrderBy;
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::hidden::is_hidden;

use super::causes;
use crate::api;
use crate::daemon::Control;
use crate::daemon::monitor::supervisor::Job;
use crate::daemon::shared::peer_query::{PeerQuery, UnderlayAnswer};
use crate::daemon::shared::state::{DaemonState, PeerDiagnosis, UnreachableCause};
use crate::host::error::Error;
use crate::host::net::netlink::Netlink;
use crate::host::net::underlay;
use crate::host::thread_pools::blocking;

/// The time between two tests of a member without a sign of life.
const SILENT_DIAGNOSIS_INTERVAL: Duration = Duration::from_secs(10);
/// The most members that are tested at the same time.
const MAX_CONCURRENT_DIAGNOSES: usize = 10;
/// The gossip port counts as blocked if in each of so many rounds TCP passes and all datagrams are lost.
const DIAGNOSIS_ROUNDS: usize = 3;
/// Datagrams in a round. At 20 % loss each way, all nine are lost once in 10,000 tests.
const DIAGNOSIS_PROBES_PER_ROUND: usize = 3;
/// How long an answer over TCP may take within a LAN.
const DIAGNOSIS_TCP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a request shows that its sender runs, plus a second for each member: a host that is cut off tries one a
/// second.
const SIGN_OF_LIFE_LIFETIME: Duration = Duration::from_secs(20);

/// Tests members until the runtime ends.
pub(in crate::daemon) fn start(control: &Arc<Control>) {
    let tester = control.clone();
    let mut running = BTreeMap::new();
    control.supervisor.spawn_inline(
        Job::DIAGNOSIS,
        Box::new(move || {
            begin_due_tests(&tester, &mut running);
            Ok(())
        }),
    );
}

fn begin_due_tests(control: &Arc<Control>, running: &mut BTreeMap<NodeId, JoinHandle<()>>) {
    running.retain(|_, task| !task.is_finished());

    let due = due(&mut control.lock(), control.now());
    for id in due {
        if running.len() < MAX_CONCURRENT_DIAGNOSES && !running.contains_key(&id) {
            let control = control.clone();
            running.insert(id, tokio::spawn(async move { control.diagnose(id).await }));
        }
    }
}

/// Selects the members whose reachability is to be diagnosed now, the one with the oldest diagnosis first. Also forgets
/// the diagnoses of former members.
fn due(state: &mut DaemonState, now: Now) -> Vec<NodeId> {
    // The members that the failure detector has reached only over TCP since the last call.
    let needed_tcp = state.node.machine.take_tcp_fallbacks();
    let machine = &state.node.machine;
    let replica = machine.replica();

    let diagnoses = &mut state.cluster.diagnoses;
    diagnoses.latest.retain(|id, _| replica.is_member(id));
    diagnoses.last_requests.retain(|id, _| replica.is_member(id));

    // While this host checks for a clone of itself, or after its removal, it sends no datagrams. Its tests would then
    // fail for healthy members too.
    if !machine.takes_part() || machine.removed_by().is_some() {
        return Vec::new();
    }

    let (mut due, others): (Vec<NodeId>, Vec<NodeId>) =
        replica.others().partition(|id| needs_test(state, now, id, needed_tcp.contains(id)));
    let latest = &state.cluster.diagnoses.latest;
    due.order_by_key(|id| latest.get(id).map(|last| last.at));

    // Also test one member whose daemon has started since its last test, to learn its VXLAN port. A wrong port could go
    // unnoticed otherwise: paths between hosts without a common network are not probed, yet they carry the clients of
    // published ports.
    let restarted = others.into_iter().find(|id| {
        let start = replica.node(id).map(|node| node.start);
        let tested_start = latest.get(id).map(|last| last.start);
        start != tested_start
    });
    due.extend(restarted);
    due
}

/// Whether a member shows a symptom, or had a fault at its last test. `needed_tcp` says that the failure detector has
/// reached it only by its TCP fallback.
fn needs_test(state: &DaemonState, now: Now, id: &NodeId, needed_tcp: bool) -> bool {
    let machine = &state.node.machine;
    let diagnoses = &state.cluster.diagnoses;
    let is_down = !machine.is_up(id);
    match diagnoses.latest.get(id) {
        // A member without a sign of life is tested rarely, until it gives one.
        Some(PeerDiagnosis { cause: UnreachableCause::NoAnswer, at: tested, .. }) if is_down => {
            let has_called = diagnoses.last_requests.get(id).is_some_and(|(_, called)| called > tested);
            has_called || now >= *tested + SILENT_DIAGNOSIS_INTERVAL
        }
        Some(last) if last.cause != UnreachableCause::None => true,
        _ => is_down || needed_tcp || machine.data_path(id).is_some_and(|path| !path.is_usable()),
    }
}

/// The source address of a member that has sent a request since it went down.
fn caller(state: &DaemonState, now: Now, id: &NodeId) -> Option<IpAddr> {
    let machine = &state.node.machine;
    let (source, at) = *state.cluster.diagnoses.last_requests.get(id)?;
    let lifetime = SIGN_OF_LIFE_LIFETIME + Duration::from_secs(machine.replica().members().count() as u64);
    let while_down = !machine.is_up(id) && machine.down_since(id).is_none_or(|down| down < at);
    if while_down && now < at + lifetime { Some(source) } else { None }
}

/// What passes between this host and a member's control port.
enum ControlPortTest {
    /// TCP and UDP.
    Passes,
    /// TCP, but no datagram in any round.
    NoDatagrams,
    /// The member's daemon answers over TCP, with a refusal.
    Refused(UnreachableCause),
    /// Not even TCP.
    NoAnswer,
}

impl Control {
    /// Joins a cluster, and tests the path to the member that has admitted this host. Only members exchange datagrams,
    /// so a closed UDP port cannot show earlier. Blocks.
    pub(in crate::daemon) fn join_and_diagnose(
        self: &Arc<Self>,
        request: api::ClusterJoin,
    ) -> Result<api::Joined, Error> {
        let before = self.lock().node.rules_snapshot();
        let mut warnings = Vec::from_iter(self.join(&request)?);
        let cluster = self.cluster();
        warnings.extend(self.lock().node.opened_since(&before));

        let admitter = {
            let machine = &self.lock().node.machine;
            let admitter = machine.replica().admission(machine.me()).nth(1);
            admitter.filter(|id| machine.replica().is_member(id) && machine.takes_part())
        };
        warnings.extend(admitter.and_then(|id| self.test_path(id)));
        Ok(api::Joined { cluster, warnings })
    }

    /// What is wrong between this host and a member, in a sentence. Blocks.
    pub(super) fn test_path(self: &Arc<Self>, id: NodeId) -> Option<String> {
        self.runtime.block_on(self.diagnose(id));
        let state = self.lock();
        let machine = &state.node.machine;
        let cause = causes::of(&state, &id);
        Some(causes::problem(&cause, machine.own(), machine.replica().node(&id)?, &self.options)?.what)
    }

    /// Tests a member, and keeps the result for `status`.
    async fn diagnose(self: &Arc<Self>, id: NodeId) {
        let at = self.now();
        let (own, peer, caller) = {
            let state = self.lock();
            let machine = &state.node.machine;
            let Some(peer) = machine.replica().node(&id).cloned() else { return };
            (machine.own().clone(), peer, caller(&state, at, &id))
        };
        let cause = if own.vtep.is_ipv4() != peer.vtep.is_ipv4() {
            UnreachableCause::OtherFamily
        } else if self.options.behind_nat || is_hidden(&id, peer.vtep) {
            self.find_cause_with_hidden_host(&id, &peer, caller.is_some()).await
        } else {
            self.find_cause(&id, &own, &peer, caller).await
        };
        let mut state = self.lock();
        // This host may have another address or cluster by now.
        if state.node.machine.own().start == own.start {
            state.cluster.diagnoses.latest.insert(id, PeerDiagnosis { cause, at, start: peer.start });
        }
    }

    /// Tests the path between this public host, `own`, and another one. `caller` is the address from which the member
    /// has sent a request since it went down.
    async fn find_cause(
        self: &Arc<Self>,
        id: &NodeId,
        own: &NodeBody,
        peer: &NodeBody,
        caller: Option<IpAddr>,
    ) -> UnreachableCause {
        match self.test_control_port(id, peer).await {
            ControlPortTest::Passes => self.find_cause_on_data_path(peer).await,
            ControlPortTest::NoDatagrams => self.find_cause_of_lost_gossip(own, peer).await,
            ControlPortTest::Refused(cause) => cause,
            ControlPortTest::NoAnswer => match caller {
                Some(source) => UnreachableCause::CallsFrom(source),
                None => self.other_interface(peer).await.unwrap_or(UnreachableCause::NoAnswer),
            },
        }
    }

    /// Sends a member a request over TCP and then datagrams, round after round until one datagram is answered.
    async fn test_control_port(&self, id: &NodeId, peer: &NodeBody) -> ControlPortTest {
        for _ in 0..DIAGNOSIS_ROUNDS {
            match self.ask_within(&peer.exchange, peer.control, &RpcRequest::Ping, DIAGNOSIS_TCP_TIMEOUT).await {
                Some(RpcResponse::Done) => {}
                Some(RpcResponse::Removed(_)) => return ControlPortTest::Refused(UnreachableCause::Disowns),
                Some(_) => return ControlPortTest::Refused(UnreachableCause::Refuses),
                None => return ControlPortTest::NoAnswer,
            }
            if self.gossip_passes(id).await {
                return ControlPortTest::Passes;
            }
        }
        ControlPortTest::NoDatagrams
    }

    /// What can stop frames although all control traffic passes: another data port, or NAT.
    async fn find_cause_on_data_path(self: &Arc<Self>, peer: &NodeBody) -> UnreachableCause {
        let Some(answer) = self.ask_underlay(peer, false).await else { return UnreachableCause::None };
        if answer.data_port != self.options.data_port {
            return UnreachableCause::OtherDataPort(answer.data_port);
        }
        self.translation(peer, &answer).await.unwrap_or(UnreachableCause::None)
    }

    /// Why TCP passes and gossip does not. TCP answers return to the source address, and UDP answers go to the
    /// advertised one. So that address may be wrong, and the member is asked to call it before a firewall is blamed.
    async fn find_cause_of_lost_gossip(self: &Arc<Self>, own: &NodeBody, peer: &NodeBody) -> UnreachableCause {
        let Some(answer) = self.ask_underlay(peer, true).await else {
            return self.other_interface(peer).await.unwrap_or(UnreachableCause::GossipBlocked);
        };

        if let Some(cause) = self.translation(peer, &answer).await {
            return cause;
        }
        match answer.source {
            Some(source) if answer.unreached == Some(own.control) => UnreachableCause::NoCallBack(source),
            _ => UnreachableCause::GossipBlocked,
        }
    }

    /// Tests the path to a member if one of the two hosts is hidden: all datagrams take their link, and the source
    /// address of a request may be a relay's.
    async fn find_cause_with_hidden_host(&self, id: &NodeId, peer: &NodeBody, has_called: bool) -> UnreachableCause {
        match self.test_control_port(id, peer).await {
            ControlPortTest::Passes => UnreachableCause::None,
            ControlPortTest::Refused(cause) => cause,

            ControlPortTest::NoAnswer if !has_called => UnreachableCause::NoAnswer,
            ControlPortTest::NoAnswer if is_hidden(id, peer.vtep) => UnreachableCause::NotParked,
            ControlPortTest::NoAnswer => UnreachableCause::CallsFrom(peer.vtep),

            ControlPortTest::NoDatagrams => match self.ask_underlay(peer, false).await {
                Some(UnderlayAnswer { data_port, .. }) if data_port != self.options.data_port => {
                    UnreachableCause::OtherDataPort(data_port)
                }
                _ => UnreachableCause::LinkBlocked,
            },
        }
    }

    /// Whether the member's answer shows NAT that this host's options do not allow for.
    async fn translation(self: &Arc<Self>, peer: &NodeBody, answer: &UnderlayAnswer) -> Option<UnreachableCause> {
        let seen = answer.source.filter(|seen| *seen != self.lock().vtep())?;
        let control = self.clone();
        let to = peer.control;
        let local = blocking(move || Ok(control.translated_address(to, seen))).await.ok()??;
        Some(UnreachableCause::Translated { local, seen })
    }

    async fn gossip_passes(&self, id: &NodeId) -> bool {
        let probes = (0..DIAGNOSIS_PROBES_PER_ROUND).map(|_| self.probe_once(id, ProbeDirection::Control, 0));
        join_all(probes).await.iter().any(Option::is_some)
    }

    /// Whether `--advertise` looks forgotten, by this host's routes alone.
    async fn other_interface(self: &Arc<Self>, peer: &NodeBody) -> Option<UnreachableCause> {
        let own_interface = {
            let state = self.lock();
            if self.options.advertise.is_some() || !state.node.machine.up().is_empty() {
                return None;
            }
            state.underlay.interface.clone()
        };

        let control = self.clone();
        let to = peer.control;
        let lookup = blocking(move || control.own.run(|| Ok(underlay::interface_towards(&Netlink::open()?, to))));
        let towards_peer = lookup.await.ok()??;
        if towards_peer == own_interface { None } else { Some(UnreachableCause::OtherInterface(towards_peer)) }
    }

    /// Asks a member for its data port, and what it sees of this host. With `call_back`, it also tries this host's
    /// advertised address. `None` if it does not answer.
    async fn ask_underlay(&self, peer: &NodeBody, call_back: bool) -> Option<UnderlayAnswer> {
        // The member may wait for its call back for as long as its own round-trip times say.
        UnderlayAnswer::of(&self.ask(&peer.exchange, peer.control, &PeerQuery::underlay(call_back)).await.ok()?)
    }
}
