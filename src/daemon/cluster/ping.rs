//! `vxmesh ping`: tests each port and direction to a node, and the path MTU, or pings an endpoint.

use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use tokio::time::timeout;
use vxmesh_controlplane::cluster::entry::{NodeBody, NodeId};
use vxmesh_controlplane::cluster::rpc::RpcRequest;
use vxmesh_controlplane::cluster::state::ProbeDirection;
use vxmesh_datapath::core::pmtu::COMMON_PATH_MTUS;

use super::nat;
use super::verbs::find_node;
use super::view::micros;
use crate::api;
use crate::daemon::Control;
use crate::daemon::components::seal::view::SessionViews;
use crate::host::error::{Error, failed};
use crate::host::net::ping::ping;
use crate::host::thread_pools::blocking;

/// Consecutive lost probes after which a path counts as closed.
const NODE_PING_ATTEMPTS: usize = 3;
/// Within a LAN.
const TCP_PING_TIMEOUT: Duration = Duration::from_secs(3);

impl Control {
    /// Tests the paths to another member for `ping`: probes TCP, gossip and both directions of the data port in
    /// parallel, and then the path MTU. A probe without an answer is a `None` in the result, not an error.
    pub(in crate::daemon) async fn ping(&self, reference: &str) -> Result<api::Ping, Error> {
        let (id, name, node) = self.find_other(reference)?;
        let limit = node.mtu.min(self.lock().underlay.mtu);
        let (control_tcp, control_udp, data_there, data_back) = tokio::join!(
            self.ping_by_tcp(&node),
            self.probe(&id, ProbeDirection::Control, 0),
            self.probe(&id, ProbeDirection::Data, 0),
            self.probe(&id, ProbeDirection::Back, 0),
        );

        // The path MTU comes afterwards, since its many probes would delay the answers that are timed.
        let packet = match data_there {
            Some(_) => self.probe_path_mtu(&id, limit).await,
            None => None,
        };

        let [control_tcp, control_udp, data_there, data_back] =
            [control_tcp, control_udp, data_there, data_back].map(|time| time.map(micros));
        let path = self.path_to(&id).await;
        Ok(api::Ping {
            path,
            node: name,
            vtep: node.vtep,
            control_port: node.control.port(),
            data_port: self.options.data_port,
            control_tcp,
            control_udp,
            data_there,
            data_back,
            control_tcp_microseconds: control_tcp,
            control_udp_microseconds: control_udp,
            data_there_microseconds: data_there,
            data_back_microseconds: data_back,
            packet,
            packet_limit: limit,
        })
    }

    /// The way of the frames, if one of the two hosts is hidden.
    async fn path_to(&self, id: &NodeId) -> Option<api::NatPath> {
        nat::path(&self.lock(), id, None)?;
        let dataplane = self.dataplane.clone();
        let reports = blocking(move || Ok(dataplane.sessions())).await.unwrap_or_default();
        let state = self.lock();
        nat::path(&state, id, SessionViews::new(&reports, &state).path_to(id))
    }

    /// Pings an endpoint as any process on this host can. Blocks for some seconds if there is no answer.
    pub(in crate::daemon) fn ping_endpoint(&self, reference: &str) -> Result<api::EndpointPing, Error> {
        let (name, address, tried) = {
            let state = self.lock();
            let endpoint = state.node.endpoint(self.now(), reference)?;
            let network = state.node.tables.network_of(endpoint);
            let internal = network.is_none_or(|network| endpoint.gateways(network).is_empty());
            (endpoint.name.clone(), endpoint.addresses.first().copied(), !internal)
        };
        let address = address.ok_or_else(|| Error::conflict(format!("endpoint {name} has no address to ping")))?;
        let round_trip = match tried {
            true => ping(address).map_err(failed(format!("this host cannot ping {name}")))?,
            false => None,
        };
        let round_trip = round_trip.map(micros);
        Ok(api::EndpointPing { name, address, tried, round_trip, round_trip_microseconds: round_trip })
    }

    fn find_other(&self, reference: &str) -> Result<(NodeId, String, NodeBody), Error> {
        let state = self.lock();
        let id = find_node(&state, reference)?;
        let machine = &state.node.machine;
        let name = machine.name_of(&id);
        match machine.replica().node(&id) {
            _ if id == machine.me() => Err(Error::invalid(format!("{name} is this host: specify another host"))),
            Some(node) => Ok((id, name, node.clone())),
            None => {
                Err(Error::conflict(format!("nothing is known about host {name} yet: wait until it has made contact")))
            }
        }
    }

    pub(super) async fn ping_by_tcp(&self, node: &NodeBody) -> Option<Duration> {
        let start = Instant::now();
        self.ask_within(&node.exchange, node.control, &RpcRequest::Ping, TCP_PING_TIMEOUT).await?;
        Some(start.elapsed())
    }

    /// The round-trip time, or `None` if all attempts time out.
    async fn probe(&self, to: &NodeId, direction: ProbeDirection, size: u16) -> Option<Duration> {
        for _ in 0..NODE_PING_ATTEMPTS {
            if let Some(time) = self.probe_once(to, direction, size).await {
                return Some(time);
            }
        }
        None
    }

    /// The round-trip time of a single datagram, or `None` if it times out.
    pub(super) async fn probe_once(&self, to: &NodeId, direction: ProbeDirection, size: u16) -> Option<Duration> {
        let start = Instant::now();
        let (tell, told) = oneshot::channel();
        let time_limit = self.change_nowait(|state| {
            let nonce = state.node.machine.send_ping(self.now(), to, direction, size)?;
            // Callers have stopped waiting for lost probes.
            state.cluster.pings.retain(|_, waiting| !waiting.is_closed());
            state.cluster.pings.insert(nonce, tell);
            Some(state.node.machine.probe_timeout(to))
        })?;
        let answered = timeout(time_limit, told).await.ok()?.ok()?;
        Some(answered.saturating_duration_since(start))
    }

    /// The path MTU: the largest that arrives of the common sizes, and the one that the regular probes have found.
    async fn probe_path_mtu(&self, to: &NodeId, limit: u16) -> Option<u16> {
        let known = self.lock().node.machine.path_mtu(to);
        let sizes = COMMON_PATH_MTUS.iter().copied().chain(known).filter(|size| *size < limit).chain([limit]);
        let probes = sizes.map(async |size| self.probe(to, ProbeDirection::Data, size).await.map(|_| size));
        futures_util::future::join_all(probes).await.into_iter().flatten().max()
    }

    pub(super) fn answered_ping(&self, nonce: u64) {
        if let Some(waiting) = self.lock().cluster.pings.remove(&nonce) {
            // The caller may have stopped waiting.
            let _ = waiting.send(Instant::now());
        }
    }
}
