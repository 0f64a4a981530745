//! Asks a container's rules about a connection: finds out whom the packets really reach, and which names count.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::connmark::ServerNameState;
use super::deny_reason::{Denial, DenialCause};
use super::key::{ConnectionKey, TapDirection};
use super::opened::{OpenedAddresses, OpenedName, SharedName};
use super::record::ConnectionRecord;
use crate::core::Now;
use crate::core::plan::{Neighbor, NetworkPlan, Plan, PortId};
use crate::core::policy::{Attempt, Direction, EndpointPolicy, HTTP_PORT, HTTPS_PORT, PolicyVerdict};
use crate::wire::frame::{View, protocol};
use crate::wire::mac::Mac;

/// What the rules say about a connection.
#[derive(Debug, Default)]
pub(super) struct RuleMatch {
    pub(super) denial: Option<Denial>,
    /// The name that allows more than the peer's address does.
    pub(super) name: Option<SharedName>,
}

/// The rules of one container, in one plan.
#[derive(Clone, Copy)]
pub(super) struct ContainerRules<'a> {
    pub(super) plan: &'a Plan,
    pub(super) network: &'a NetworkPlan,
    pub(super) port: PortId,
    pub(super) mac: Mac,
}

impl<'a> ContainerRules<'a> {
    pub(super) fn at(plan: &'a Plan, port: PortId) -> Option<ContainerRules<'a>> {
        plan.port(port).map(|(network, local)| ContainerRules { plan, network, port, mac: local.mac })
    }

    /// Judges a connection in each direction in which it may have begun.
    pub(super) fn rule(&self, record: &ConnectionRecord, opened: &OpenedAddresses, now: Now) -> RuleMatch {
        let ConnectionRecord { key, connmark, .. } = record;
        let (own, peer) = key.ends();
        let protocol = key.protocol();
        let mut matched = RuleMatch::default();
        if connmark.may_be_client(TapDirection::Sent) {
            matched = self.egress_by_names(record, opened, now);
            if self.denies_names() {
                matched.denial = self.with_denied_names(matched.denial, record, opened, now);
            }
        }
        if connmark.may_be_client(TapDirection::Received) && !connmark.is_of_own_host() {
            let denial = self.ingress(protocol, SocketAddr::new(peer.ip(), own.port()), connmark.next_hop);
            matched.denial = std::cmp::max_by_key(denial, matched.denial, |denial| severity(*denial));
        }
        matched
    }

    /// Judges a container's outgoing connection by its egress rules, including those for domain names. If the server's
    /// address alone is denied, tries each DNS name that the connection may be for, and returns the mildest verdict
    /// with the name that gives it. `opened` has the names for which the resolver has given the container each address.
    fn egress_by_names(&self, record: &ConnectionRecord, opened: &OpenedAddresses, now: Now) -> RuleMatch {
        let (_, server) = record.key.ends();
        let by_address = self.egress(record.key.protocol(), server, record.connmark.next_hop, &[]);
        let mut best = RuleMatch { denial: by_address, name: None };
        if by_address.is_none() {
            return best;
        }

        // First try the name that the connection is already known to be for.
        if let Some(name) = trusted_name(record) {
            let denial = self.egress_for_name(record, name);
            if severity(denial) < severity(by_address) {
                best = RuleMatch { denial, name: Some(name.clone()) };
            }
        }
        if !may_be_for_any_name(record) {
            return best;
        }

        // Then try all names of the address, until one allows the connection.
        for answer in opened.names(server.ip()) {
            let Some(best_denial) = &mut best.denial else { break };
            let denial = self.egress_for_name(record, &answer.name);
            if severity(denial) >= severity(Some(*best_denial)) {
                continue;
            }
            if is_too_old_for(answer, record, now) {
                // The name would have helped, so its expiry is the better explanation.
                best_denial.cause = DenialCause::AnswerExpired;
            } else {
                best = RuleMatch { denial, name: Some(answer.name.clone()) };
            }
        }
        best
    }

    /// Judges a container's call as if it were for this one name.
    #[inline]
    fn egress_for_name(&self, record: &ConnectionRecord, name: &SharedName) -> Option<Denial> {
        let ConnectionRecord { key, connmark, .. } = record;
        self.egress(key.protocol(), key.ends().1, connmark.next_hop, std::slice::from_ref(&**name))
    }

    /// Lets a denied name beat `denial`, the best verdict of the address and its names. Where no server name is read,
    /// any name of the address may be the one that is meant.
    fn with_denied_names(
        &self,
        denial: Option<Denial>,
        record: &ConnectionRecord,
        opened: &OpenedAddresses,
        now: Now,
    ) -> Option<Denial> {
        let ConnectionRecord { key, connmark, name, .. } = record;
        let server = key.ends().1;
        // If no name of the address passes, the `deny` says best why.
        let is_any_name =
            !carries_server_name(key) || connmark.server_name == ServerNameState::Awaited && denial.is_some();
        let others = opened.names(server.ip()).take_while(|_| is_any_name).filter(|other| now < other.until);

        let mut worst = denial;
        for name in name.iter().chain(others.map(|other| &other.name)) {
            let of_name = self.egress_for_name(record, name);
            let is_by_deny_rule = of_name.is_some_and(|denial| denial.rule().is_some());
            if is_by_deny_rule && severity(of_name) >= severity(worst) {
                worst = of_name;
            }
        }
        worst
    }

    /// Whether a later DNS answer or server name can close what an address allows.
    pub(super) fn denies_names(&self) -> bool {
        self.plan.policy(self.port).is_some_and(|policy| policy.denies_names())
    }

    /// Judges by a container's egress rules what it sends to `server`, in frames to the MAC `next_hop`. The switch
    /// forwards by MAC, so the MAC says whom the frames really reach. `names` are the server's DNS names.
    ///
    /// `None` means allowed. `opaque` is the denial for a frame that rules cannot judge.
    pub(super) fn egress(&self, protocol: u8, server: SocketAddr, next_hop: Mac, names: &[Arc<str>]) -> Option<Denial> {
        let ContainerRules { plan, network, port, .. } = *self;
        let policy = plan.policy(port).filter(|policy| policy.governs(Direction::Egress))?;
        let attempt = attempt(Direction::Egress, protocol, server, None);

        if next_hop == network.router_mac {
            return self.routed_egress(&Attempt { names, ..attempt }, server);
        }
        if next_hop.is_multicast() {
            return self.flooded_egress(&attempt, policy);
        }

        // A frame to a neighbor can be judged only if its MAC and its address go together.
        if !self.leads_to(next_hop, server.ip()) {
            return self.opaque(Direction::Egress);
        }
        denial(plan.judge(port, &Attempt { mac: Some(next_hop), ..attempt }), Direction::Egress)
    }

    /// Judges frames to the router's MAC, which go where their IP header says: to `server`.
    #[inline]
    fn routed_egress(&self, attempt: &Attempt<'_>, server: SocketAddr) -> Option<Denial> {
        let ContainerRules { plan, network, port, .. } = *self;
        // The gateway's address needs no rule: the switch lets only answers to the host's own programs through to it.
        if network.is_gateway(server.ip()) {
            return None;
        }

        // A published port of this or another host is judged with the container behind it.
        let published_here = network.exit.as_ref().and_then(|exit| exit.binding(server, attempt.protocol));
        let verdict = match published_here.or_else(|| plan.remote_host_port(server, attempt.protocol)) {
            Some(target) => plan.judge_published(port, attempt, target),
            None => plan.judge(port, attempt),
        };
        denial(verdict, Direction::Egress)
    }

    /// Judges frames to a multicast or broadcast MAC, which are flooded to everybody, whatever their IP header says.
    #[inline]
    fn flooded_egress(&self, attempt: &Attempt<'_>, policy: &EndpointPolicy) -> Option<Denial> {
        if !self.network.is_group(attempt.peer) {
            return self.opaque(Direction::Egress);
        }
        let of_group = denial(self.plan.judge(self.port, attempt), Direction::Egress);
        // Even if the group address is allowed, the flood would also reach the peers that a rule denies.
        if policy.denies_peers() && of_group.is_none_or(|denial| denial.dry_run) {
            return Some(Denial { cause: DenialCause::Flood, direction: Direction::Egress, dry_run: false });
        }
        of_group
    }

    /// Judges a client that is not this host. `call` has its address, and the container's port.
    pub(super) fn ingress(&self, protocol: u8, call: SocketAddr, source: Mac) -> Option<Denial> {
        if source != self.network.router_mac {
            return self.ingress_from(protocol, call, Some(source));
        }

        // Routing has removed the sender's MAC, and every endpoint that may have the address can send from it.
        let senders = self.network.candidates_for(call.ip()).map(Some).chain([None]);
        let denials = senders.filter_map(|sender| self.ingress_from(protocol, call, sender));
        denials.min_by_key(|denial| denial.dry_run)
    }

    #[inline]
    fn ingress_from(&self, protocol: u8, call: SocketAddr, sender: Option<Mac>) -> Option<Denial> {
        let attempt = attempt(Direction::Ingress, protocol, call, sender);
        denial(self.plan.judge_stranger(self.port, &attempt), Direction::Ingress)
    }

    /// The denial of a frame that rules cannot judge, if this direction has any.
    pub(super) fn opaque(&self, direction: Direction) -> Option<Denial> {
        let policy = self.plan.policy(self.port).filter(|policy| policy.governs(direction))?;
        Some(Denial { cause: DenialCause::Opaque, direction, dry_run: !policy.enforces(direction) })
    }

    pub(super) fn governs(&self, direction: Direction) -> bool {
        self.plan.policy(self.port).is_some_and(|policy| policy.governs(direction))
    }

    /// Whether some rule of the container is not a dry run.
    pub(super) fn are_enforced(&self) -> bool {
        let policy = self.plan.policy(self.port);
        policy.is_some_and(|policy| policy.enforces(Direction::Egress) || policy.enforces(Direction::Ingress))
    }

    /// Whether a frame to this MAC reaches nobody but the holder of this address, or a container that routes to it.
    pub(super) fn leads_to(&self, mac: Mac, ip: IpAddr) -> bool {
        let network = self.network;
        if mac == network.router_mac {
            return true;
        }
        let owner = network.owner_of(ip);
        owner == Some(mac)
            || match network.lookup(mac) {
                Some(target) => network.may_send(ip, &Neighbor { mac, target }),
                None if mac.is_multicast() => false,
                // The switch drops the frame, which happens while a container still has a removed neighbor's MAC.
                None if network.foreign.is_empty() => true,
                None => owner.is_none() && network.vip(ip).is_none() && !network.is_gateway(ip),
            }
    }

    /// Whether only the container can have begun this connection: it crosses the NAT, and not at a published port.
    pub(super) fn is_egress_flow(&self, key: &ConnectionKey) -> bool {
        let network = self.network;
        let (own, peer) = key.ends();
        network.subnet_of(peer.ip()).is_none()
            && !network.is_gateway(peer.ip())
            && !network.is_shared(peer.ip())
            && !matches!(peer.ip(), IpAddr::V6(ip) if ip.is_unicast_link_local())
            && !network.published.contains(own.ip(), key.protocol(), own.port())
    }
}

/// The name in a connection's record, unless the client has only claimed it in its TLS or HTTP request, and the
/// resolver has not given the server's address for it.
fn trusted_name(record: &ConnectionRecord) -> Option<&SharedName> {
    if record.connmark.server_name == ServerNameState::Unresolved { None } else { record.name.as_ref() }
}

/// Whether no TLS server name or HTTP host says which of the address's names is meant: the connection is neither HTTP
/// nor HTTPS, or its request is still awaited.
fn may_be_for_any_name(record: &ConnectionRecord) -> bool {
    !carries_server_name(&record.key) || record.connmark.server_name == ServerNameState::Awaited
}

/// Whether a DNS answer is too old to allow this connection: the address may have another owner by now. That cannot
/// affect a connection that is already running, nor HTTPS, whose client verifies the server.
fn is_too_old_for(answer: &OpenedName, record: &ConnectionRecord, now: Now) -> bool {
    let is_running = record.connmark.has_passed();
    answer.until <= now && !is_running && !is_https(&record.key)
}

/// Whether the edge process reads the name by which such a connection calls its server.
pub(super) fn carries_server_name(key: &ConnectionKey) -> bool {
    key.protocol() == protocol::TCP && matches!(key.ends().1.port(), HTTP_PORT | HTTPS_PORT)
}

fn is_https(key: &ConnectionKey) -> bool {
    key.protocol() == protocol::TCP && key.ends().1.port() == HTTPS_PORT
}

/// Whether a frame asks for a lease. The switch answers these before any rule counts.
pub(super) fn is_dhcp_request(view: &View) -> bool {
    view.protocol == protocol::UDP && matches!(view.ports, (68, 67) | (546, 547)) && view.dst.is_multicast()
}

/// Whether a container's frame must not be flooded: a DHCP request that the switch has not answered, and that no rule
/// allows. All other frames are judged before the switch.
pub(crate) fn is_refused_flood(plan: &Plan, port: PortId, view: &View) -> bool {
    let rules = ContainerRules::at(plan, port).filter(|_| is_dhcp_request(view));
    let server = SocketAddr::new(view.destination, view.ports.1);
    rules.and_then(|rules| rules.egress(view.protocol, server, view.dst, &[])).is_some_and(|denial| !denial.dry_run)
}

/// The port that rules see. The identifier of an ICMP echo is none.
pub(super) fn rule_port(protocol: u8, port: u16) -> u16 {
    if matches!(protocol, protocol::TCP | protocol::UDP | protocol::SCTP) { port } else { 0 }
}

fn attempt(direction: Direction, protocol: u8, at: SocketAddr, mac: Option<Mac>) -> Attempt<'static> {
    Attempt { direction, peer: at.ip(), mac, protocol, port: rule_port(protocol, at.port()), names: &[] }
}

fn denial(verdict: PolicyVerdict, direction: Direction) -> Option<Denial> {
    verdict.refusal().map(|cause| Denial { cause: DenialCause::Rule(cause), direction, dry_run: verdict.passes() })
}

/// An enforced denial beats that of a dry run, and that beats none.
fn severity(denial: Option<Denial>) -> Option<bool> {
    denial.map(|denial| !denial.dry_run)
}
