//! Resolves the ends of connections to names, and converts them to their API form.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::connections::{
    ConnectionOutcome, ConnectionSnapshot, ConnectionStage, DenialCause, LinkTraffic, NEIGHBOR_PROTOCOL, TrafficLink,
};
use vxmesh_datapath::core::stats::drops::DropReason;
use vxmesh_datapath::wire::frame::protocol;
use vxmesh_datapath::wire::protocol::Protocol;
use vxmesh_datapath::wire::vxlan::Vni;

use super::directory::NameDirectory;
use super::dns::{AskedNames, NamedQuery};
use super::filter::{FlowEnd, FlowView};
use super::fold::{OTHERS, OUTSIDE, group};
use super::named::{NamedParty, bare, timestamp};
use crate::api::conditions::{DNS_PROTOCOL, protocol_name};
use crate::api::{self, CallTarget, Fate, FlowState, Party, PartyKind, Verdict};
use crate::host::dns::RESOLVER_IP;

/// The other end of a container's connection.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum RemoteParty {
    Named(Arc<NamedParty>),
    Address(PartyKind, IpAddr),
    /// A server outside, by the name that the container has asked for.
    Domain(Arc<str>),
    /// Several containers of a workload.
    Workload(String),
    /// Several parties, with one word for them.
    Many(&'static str),
}

/// What gives names to the peers of one container.
#[derive(Clone, Copy)]
pub(super) struct PeerNaming<'a> {
    pub(super) directory: &'a NameDirectory,
    pub(super) asked: Option<&'a AskedNames>,
    pub(super) own: &'a Arc<NamedParty>,
    pub(super) vni: Vni,
}

impl PeerNaming<'_> {
    /// The ends of a link whose connections began and were last used at these times.
    pub(super) fn parties(&self, link: &TrafficLink, began: Now, last: Now) -> FlowParties {
        let peer = link.peer.map_or(RemoteParty::Many(OTHERS), |ip| self.remote_party(link, ip, began, last));
        let backend = link.backend.map(|ip| self.remote_party(link, ip, began, last));
        let refusal = link.denial.map(|denial| self.directory.rules.of(denial));
        let is_private = link.peer.is_some_and(|ip| !self.directory.lan().is_internet(ip));
        FlowParties { own: self.own.clone(), peer, backend, outgoing: link.outgoing, is_private, refusal }
    }

    /// Names the peer or the backend of a link: by the cluster's tables, else by a domain, else by its address.
    fn remote_party(&self, link: &TrafficLink, ip: IpAddr, began: Now, last: Now) -> RemoteParty {
        let kind = match self.directory.find(self.vni, ip, last) {
            // The last holder's name would hide that the client calls an old address.
            _ if link.protocol == NEIGHBOR_PROTOCOL => return RemoteParty::Address(PartyKind::Unknown, ip),
            Ok(named) => return RemoteParty::Named(named),
            Err(kind) => kind,
        };

        // The site that was resolved to this address is not the one that such a connection has called.
        let is_other_site = link.denial.is_some_and(|denial| denial.cause == DenialCause::ServerName);
        let asked = self.asked.filter(|_| kind == PartyKind::Outside && link.outgoing && !is_other_site);
        let domain = link.server_name.clone().or_else(|| asked?.name_of(ip, began));
        domain.map_or(RemoteParty::Address(kind, ip), RemoteParty::Domain)
    }

    /// What rules would have to allow for an outgoing link.
    pub(super) fn calls(&self, parties: &FlowParties, link: &TrafficLink) -> Vec<api::Call> {
        // Only the connection's own server name says which of an address's names it is for.
        let is_guessed = matches!(parties.peer, RemoteParty::Domain(_)) && link.server_name.is_none();

        let mut calls = Vec::new();
        if is_guessed
            && link.outcome == ConnectionOutcome::Forwarded
            && let Some(asked) = self.asked
            && let Some(ip) = link.peer
        {
            for name in asked.all_names_of(ip) {
                let renamed = FlowParties { peer: RemoteParty::Domain(name.into()), ..parties.clone() };
                calls.extend(renamed.call(link));
            }
        }
        calls.extend(parties.call(link));
        calls
    }

    /// `None` if another host reports the connection.
    pub(super) fn flow(&self, connection: ConnectionSnapshot) -> Option<NamedFlow> {
        let parties = self.parties(&connection.link(), connection.began, connection.last);
        if parties.is_duplicate() {
            return None;
        }
        Some(NamedFlow { connection, parties })
    }
}

/// The ends of a link or a connection, with their names.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct FlowParties {
    own: Arc<NamedParty>,
    peer: RemoteParty,
    backend: Option<RemoteParty>,
    outgoing: bool,
    /// Whether the peer's address is `private` to rules.
    is_private: bool,
    refusal: Option<Arc<api::RefusingRule>>,
}

impl FlowParties {
    /// These parties, with the peer's workload in the peer's place. `None` if it has none.
    pub(super) fn with_workload(&self) -> Option<FlowParties> {
        let peer = RemoteParty::Workload(self.other().workload()?);
        Some(FlowParties { peer, backend: None, ..self.clone() })
    }

    /// These parties, with `outside` or `others` in the peer's place.
    pub(super) fn with_others(self) -> FlowParties {
        let is_outside = matches!(self.peer, RemoteParty::Domain(_) | RemoteParty::Address(PartyKind::Outside, _));
        FlowParties { peer: RemoteParty::Many(if is_outside { OUTSIDE } else { OTHERS }), backend: None, ..self }
    }

    /// Whether the client's node reports these connections and their bytes too.
    pub(super) fn is_seen_by_client(&self) -> bool {
        !self.outgoing && matches!(&self.peer, RemoteParty::Named(named) if named.is_watched)
    }

    /// Whether this record adds nothing to the client's. Only the server's node knows a rule of the server.
    pub(super) fn is_duplicate(&self) -> bool {
        self.is_seen_by_client() && self.refusal.is_none()
    }

    fn other(&self) -> &RemoteParty {
        self.backend.as_ref().unwrap_or(&self.peer)
    }

    fn client_and_server(&self) -> (Party, Party, api::Workloads) {
        let own = (self.own.party.clone(), self.own.workload.clone());
        let other = (self.other().party(), self.other().workload());
        let ((source, source_workload), (destination, destination_workload)) =
            if self.outgoing { (own, other) } else { (other, own) };
        (source, destination, api::Workloads { source_workload, destination_workload })
    }

    /// The service that the client has called, by its virtual IP or by a published port.
    fn service(&self) -> Option<api::CalledService> {
        let name = match (&self.peer, &self.backend) {
            (RemoteParty::Named(called), _) if called.party.kind == PartyKind::Service => Some(&called.party.name),
            (_, Some(RemoteParty::Named(backend))) => backend.party.service.as_ref(),
            (RemoteParty::Address(PartyKind::Outside, _), _) if !self.outgoing => self.own.party.service.as_ref(),
            _ => None,
        };
        name.map(|name| api::CalledService { name: name.clone() })
    }

    fn refusal(&self) -> api::RefusingRule {
        self.refusal.as_deref().cloned().unwrap_or_default()
    }

    /// A link of the last minute, which has had no traffic for `idle`.
    pub(super) fn link(&self, link: &TrafficLink, share: LinkTraffic, idle: Duration) -> api::LinkReport {
        let (source, destination, workloads) = self.client_and_server();
        let source_ip = link.peer.filter(|_| !self.outgoing && source.kind != PartyKind::Container);
        let last_seen_seconds = Some(idle.as_secs());

        let traffic = if self.is_seen_by_client() { Default::default() } else { share.traffic };
        let link = api::Link {
            source,
            destination,
            destination_service: self.service(),
            destination_ip: link.peer.filter(|_| self.outgoing && link.protocol != DNS_PROTOCOL),
            protocol: if link.protocol == 0 { None } else { Some(protocol_name(link.protocol, link.peer)) },
            destination_port: Some(link.port).filter(|port| *port != 0),
            fate: fate(link.outcome),
            connections: share.connections,
            amounts: if self.outgoing { traffic } else { traffic.reversed() }.into(),
        };
        api::LinkReport { link, source_ip, last_seen_seconds, workloads, refusal: self.refusal() }
    }

    /// What a rule would have to allow for an outgoing link. `None` for what rules do not name, such as the gateway.
    pub(super) fn call(&self, link: &TrafficLink) -> Option<api::Call> {
        let target = self.call_target(link)?;
        let Party { kind, name, .. } = self.other().party();
        let protocol = match link.protocol {
            0 | DNS_PROTOCOL => None,
            number => Some(protocol_name(number, link.peer)),
        };
        Some(api::Call {
            target,
            is_own_host: kind == PartyKind::Host && self.own.party.node_name == Some(name),
            protocol,
            port: Some(link.port).filter(|port| *port != 0),
            refused: link.outcome != ConnectionOutcome::Forwarded,
        })
    }

    /// Names the destination of a container's outgoing traffic (`link`) as a firewall rule would, so that a rule can be
    /// suggested for it. A service's backend is named by its service. `None` if there is no fitting target.
    fn call_target(&self, link: &TrafficLink) -> Option<CallTarget> {
        if let Some(service) = self.service() {
            return Some(CallTarget::Service(service.name));
        }

        let target = match self.other() {
            // This link stands for a refused DNS query. Its `peer` is the resolver, so it says nothing about whether
            // the name has a private address.
            RemoteParty::Domain(name) if link.protocol == DNS_PROTOCOL => CallTarget::Domain(name.to_string()),
            // A rule by name alone opens no private address, so such an address is part of the target.
            RemoteParty::Domain(name) => match link.peer.filter(|_| self.is_private) {
                Some(ip) => CallTarget::PrivateDomain(name.to_string(), ip),
                None => CallTarget::Domain(name.to_string()),
            },

            RemoteParty::Named(named) => match (named.party.kind, &named.party.service) {
                (PartyKind::Container, Some(service)) => CallTarget::Service(service.clone()),
                (PartyKind::Container, None) => CallTarget::Container(named.party.name.clone()),
                (PartyKind::Host, _) => CallTarget::Address(link.peer?),
                _ => return None,
            },

            RemoteParty::Address(PartyKind::Outside, ip) => CallTarget::Address(*ip),
            // An address inside the overlay that belongs to no known container, such as a floating address or a machine
            // behind a VTEP that is no member. It counts only if the traffic was delivered.
            RemoteParty::Address(_, ip) if link.outcome == ConnectionOutcome::Forwarded && !ip.is_multicast() => {
                CallTarget::Address(*ip)
            }
            _ => return None,
        };
        Some(target)
    }
}

impl RemoteParty {
    fn party(&self) -> Party {
        match self {
            RemoteParty::Named(named) => named.party.clone(),
            RemoteParty::Address(kind, ip) => bare(*kind, ip.to_string()),
            RemoteParty::Domain(name) => bare(PartyKind::Outside, name.to_string()),
            RemoteParty::Workload(name) => group(name),
            RemoteParty::Many(word) => group(word),
        }
    }

    fn workload(&self) -> Option<String> {
        match self {
            RemoteParty::Named(named) => named.workload.clone(),
            RemoteParty::Workload(name) => Some(name.clone()),
            _ => None,
        }
    }

    fn end(&self, ip: Option<IpAddr>, port: Option<u16>) -> FlowEnd<'_> {
        let end = FlowEnd { ip, port, ..FlowEnd::default() };
        match self {
            RemoteParty::Named(named) => FlowEnd { named: Some(named), ..end },
            RemoteParty::Address(kind, _) => FlowEnd { kind: Some(*kind), ..end },
            RemoteParty::Domain(name) => FlowEnd { kind: Some(PartyKind::Outside), domain: Some(name), ..end },
            RemoteParty::Workload(_) | RemoteParty::Many(_) => end,
        }
    }
}

/// A connection with its names.
#[derive(Clone, Debug)]
pub(super) struct NamedFlow {
    pub(super) connection: ConnectionSnapshot,
    pub(super) parties: FlowParties,
}

impl NamedFlow {
    /// A refused DNS query as a connection to its name. Without it, a container that cannot resolve a name would seem
    /// to call nobody. `None` if the client has no address, or no rule has refused the query.
    pub(super) fn of_refused(query: &NamedQuery) -> Option<NamedFlow> {
        let own = query.client.clone();
        let connection = ConnectionSnapshot {
            owner: own.tap?,
            protocol: DNS_PROTOCOL,
            own: SocketAddr::new(*own.addresses.first()?, 0),
            peer: SocketAddr::new(RESOLVER_IP.into(), 0),
            backend: None,
            outgoing: true,
            outcome: ConnectionOutcome::Dropped(DropReason::Policy),
            denial: Some(query.denial.filter(|denial| !denial.dry_run)?),
            server_name: None,
            stage: ConnectionStage::Ended,
            is_reset: false,
            traffic: Default::default(),
            began: query.at,
            last: query.at,
        };

        let peer = RemoteParty::Domain(query.answer.name.as_str().into());
        let refusal = query.refusal.clone();
        Some(NamedFlow {
            connection,
            parties: FlowParties { own, peer, backend: None, outgoing: true, is_private: false, refusal },
        })
    }

    fn port(&self, end: SocketAddr) -> Option<u16> {
        Protocol::numbered(self.connection.protocol).map(|_| end.port())
    }

    /// The local container.
    pub(super) fn own(&self) -> &Arc<NamedParty> {
        &self.parties.own
    }

    pub(super) fn view(&self, now: Now) -> FlowView<'_> {
        let NamedFlow { connection, parties } = self;
        let ip = Some(connection.own.ip());
        let port = self.port(connection.own);
        let own = FlowEnd { named: Some(&parties.own), ip, port, ..FlowEnd::default() };
        let peer = parties.peer.end(Some(connection.peer.ip()), self.port(connection.peer));

        let (client, server) = if connection.outgoing { (own, peer) } else { (peer, own) };
        FlowView {
            client,
            server,
            backend: parties.backend.as_ref().map(|backend| backend.end(connection.backend, peer.port)),
            protocol: connection.protocol,
            has_failed: connection.outcome != ConnectionOutcome::Forwarded || parties.refusal.is_some(),
            idle: now.saturating_sub(connection.last),
        }
    }

    /// Converts a recorded connection to the report that `flows` shows. `epoch` is the wall-clock time at which the
    /// data plane's clock was zero.
    pub(super) fn show(&self, epoch: SystemTime) -> api::FlowReport {
        let ConnectionSnapshot { protocol, own, peer, outgoing, outcome, stage, traffic, began, last, .. } =
            self.connection;
        let is_forwarded = outcome == ConnectionOutcome::Forwarded;

        // The snapshot has the local container's point of view, and the API has the client's.
        let (client, server) = if outgoing { (own, peer) } else { (peer, own) };
        let (source, destination, workloads) = self.parties.client_and_server();
        let ports = api::FlowPorts { source_port: self.port(client), destination_port: self.port(server) };
        let amounts: api::Amounts = if outgoing { traffic } else { traffic.reversed() }.into();

        let flow = api::Flow {
            time: timestamp(epoch, began),
            node_name: self.parties.own.party.node_name.clone().unwrap_or_default(),
            traffic_direction: if outgoing { "EGRESS" } else { "INGRESS" }.to_owned(),
            source,
            destination,
            destination_service: self.parties.service(),
            ip: api::FlowAddresses {
                source: client.ip(),
                destination: server.ip(),
                backend: self.connection.backend,
                version: if own.is_ipv4() { "IPv4" } else { "IPv6" }.to_owned(),
            },
            l4: [(protocol_name(protocol, Some(peer.ip())), ports)].into(),
            fate: fate(outcome),
            open: stage == ConnectionStage::Open && is_forwarded,
            duration_seconds: last.saturating_sub(began).as_micros() as f64 / 1e6,
            amounts,
        };
        let state = if is_forwarded { Some(self.state(amounts)) } else { None };
        api::FlowReport { flow, state, workloads, refusal: self.parties.refusal() }
    }

    fn state(&self, amounts: api::Amounts) -> FlowState {
        let is_open = self.connection.stage == ConnectionStage::Open;
        let is_silent = amounts.received_packets == 0;
        match self.connection.protocol {
            _ if self.connection.is_reset => FlowState::Reset,
            // With data, a connection has begun before this daemon.
            protocol::TCP if is_silent && is_open && amounts.sent_bytes == 0 => FlowState::Connecting,
            protocol::ICMP | protocol::ICMPV6 if is_silent && is_open => FlowState::Connecting,
            other if is_silent && other != protocol::TCP => FlowState::NoReply,
            _ if is_open => FlowState::Open,
            _ => FlowState::Closed,
        }
    }
}

/// Converts an outcome to its API form.
pub(super) fn fate(outcome: ConnectionOutcome) -> Fate {
    let (verdict, reason) = match outcome {
        ConnectionOutcome::Forwarded => (Verdict::Forwarded, None),
        ConnectionOutcome::Refused => (Verdict::Refused, Some("the port is closed")),
        ConnectionOutcome::Unreachable => (Verdict::Refused, Some("a router or firewall rejected the packet")),
        ConnectionOutcome::Unanswered => (Verdict::Unanswered, Some("no response")),
        ConnectionOutcome::Dropped(reason) => (Verdict::Dropped, Some(cause(reason))),
    };
    let drop_reason_desc = match outcome {
        ConnectionOutcome::Dropped(reason) => Some(reason.name().to_owned()),
        _ => None,
    };
    Fate { verdict, drop_reason_desc, reason: reason.map(str::to_owned) }
}

/// Words the common drop reasons in terms of a connection. The others keep their per-frame explanation.
fn cause(reason: DropReason) -> &'static str {
    match reason {
        DropReason::Egress => "the host blocks this destination (see daemon --allow-egress)",
        DropReason::NoRoute => "the destination is on another network, or the network is internal",
        DropReason::HostUnreachable | DropReason::UnknownUnicast | DropReason::UnknownNeighbour => {
            "no container has this address"
        }
        DropReason::NoBackend => "the service has no ready backend",
        DropReason::Policy => "the rules do not allow it",
        DropReason::BackendGone => "the backend is gone",
        _ => reason.explain().trim(),
    }
}
