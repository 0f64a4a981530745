//! Joins a cluster by its token.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};

use vxmesh_controlplane::cluster::entry::{IpamResource, SignedEntry};
use vxmesh_controlplane::cluster::rpc::{ONE_FAMILY, RpcRequest, RpcResponse, UNREACHED};
use vxmesh_controlplane::cluster::secret::identity::NodeIdentity;
use vxmesh_controlplane::cluster::secret::token::JoinToken;
use vxmesh_controlplane::cluster::state::ClusterState;
use vxmesh_controlplane::compact::OrderBy;
use vxmesh_datapath::core::hidden::hidden_name;

use super::{admission, causes};
use crate::api;
use crate::daemon::Control;
use crate::daemon::shared::peer_query::{PeerQuery, UnderlayAnswer};
use crate::daemon::shared::state::{DaemonState, StoredIdentity};
use crate::host::dns::look_up_host;
use crate::host::error::Error;
use crate::host::net::netlink::Netlink;
use crate::host::net::peer_rpc::{self, is_hang_up, is_wrong_token};
use crate::host::net::underlay;
use crate::host::storage::store;

const MAX_KEPT_NAMES: usize = 8;

/// Why no host has admitted this one.
pub(super) enum JoinFailure {
    /// This host has asked as a member, and the named one is in another cluster with the same token.
    OtherCluster(String),
    Failed(Error),
}

impl From<Error> for JoinFailure {
    fn from(e: Error) -> JoinFailure {
        JoinFailure::Failed(e)
    }
}

impl From<JoinFailure> for Error {
    fn from(failure: JoinFailure) -> Error {
        match failure {
            JoinFailure::OtherCluster(host) => Error::conflict(format!(
                "{host} has this cluster's token, but is in another cluster: run `vxmesh status` there to see what to \
                 do"
            )),
            JoinFailure::Failed(e) => e,
        }
    }
}

/// What this host says to each address that it asks to admit it.
struct JoinCall<'a> {
    token: &'a JoinToken,
    identity: &'a NodeIdentity,
    /// The request to join, for the member at an address.
    request: &'a dyn Fn(IpAddr) -> RpcRequest,
    /// The address that this host advertises if it is public.
    vtep: IpAddr,
}

/// The outcome at all addresses of a member, unless that is a refusal which ends the join.
enum HostOutcome {
    Admitted(Vec<SignedEntry>),
    /// Why the member has neither admitted nor refused this host, in words for the user.
    Problem(String),
}

/// The outcome at one address of a member, unless that is a refusal which ends the join.
enum JoinAnswer {
    Admitted(Vec<SignedEntry>),
    /// This host is hidden, and has called by another address family than the cluster's.
    OtherFamily,
    /// Neither an admission nor a refusal.
    Undecided(io::Result<RpcResponse>),
}

impl Control {
    /// This host's bound address, if a connection to `to` has left from it, and has arrived from `seen` instead of the
    /// advertised address. Routed and multi-homed hosts connect from another address, which says nothing. Blocks.
    pub(super) fn translated_address(&self, to: SocketAddr, seen: IpAddr) -> Option<IpAddr> {
        let source = self.own.run(|| Ok(underlay::source_towards(to))).ok()??;
        let state = self.lock();
        if source == state.underlay.vtep && seen != state.vtep() { Some(source) } else { None }
    }

    /// Joins a cluster. A member of that cluster only calls the hosts, which may have new addresses. Fails if this host
    /// has networks.
    pub(crate) fn cluster_join(&self, request: api::ClusterJoin) -> Result<api::Cluster, Error> {
        self.join(&request).map(|_| self.cluster())
    }

    /// Carries out `cluster join`: makes this host a member of the token's cluster, through one of the hosts in
    /// `request`. If it is a member already, it only gets in touch with those hosts again.
    ///
    /// `Ok(Some(_))` is success with a warning: a member that is otherwise in contact with its cluster has failed to
    /// reach the hosts, or their names could not be saved.
    pub(super) fn join(&self, request: &api::ClusterJoin) -> Result<Option<String>, Error> {
        let token = JoinToken::parse(request.token.trim()).map_err(|e| Error::invalid(e.to_string()))?;
        if request.hosts.is_empty() {
            return Err(Error::invalid("no member to join was given: specify a HOST"));
        }

        let is_member = is_member_of(&self.lock(), &token)?;
        if is_member {
            let has_lost_contact = is_lost(&self.lock().node.machine);
            match self.rejoin(&request.hosts, &token) {
                Ok(()) => return Ok(None),
                // The hosts are in another cluster with the same token, as when this host was reinstalled and has
                // founded its own. Go on to join theirs, which works if this host is still alone.
                Err(JoinFailure::OtherCluster(_)) => {}
                // Provisioning tools repeat their commands, even with a token that was rotated since. On a healthy
                // member that must not be an error.
                Err(JoinFailure::Failed(e)) if !has_lost_contact => {
                    return Ok(Some(format!("this host is already a member, and {e}")));
                }
                Err(JoinFailure::Failed(e)) => return Err(e),
            }
        }

        self.join_as_new_node(&request.hosts, &token)?;
        match self.keep_join_hosts(&request.hosts) {
            Ok(()) => Ok(None),
            Err(names_not_saved) => Ok(Some(names_not_saved.to_string())),
        }
    }

    /// Joins under a new identity: hosts that started from copies of one data directory share the present one. Fails
    /// if this host has fellow members or networks. Blocks.
    fn join_as_new_node(&self, hosts: &[String], token: &JoinToken) -> Result<(), Error> {
        let newcomer = {
            let mut state = self.lock();
            check_alone(&state)?;
            state.cluster.newcomer()?.clone()
        };
        let entries = self.ask_to_join(hosts, token, &newcomer.identity())?;
        self.become_member(token, newcomer, entries)
    }

    /// Learns the members' addresses from one of the hosts, and lets that one know this host: it may have been away
    /// when this one was admitted.
    pub(super) fn rejoin(&self, hosts: &[String], token: &JoinToken) -> Result<(), JoinFailure> {
        let (identity, query) = {
            let state = self.lock();
            (state.cluster.identity.clone(), state.node.machine.join_request())
        };
        let entries = self.ask_each_to_join(hosts, token, &identity, &|_| query.clone())?;
        let me = self.lock().node.machine.me();
        // Entries are never refused.
        let _ = self.with_machine(|machine, now| machine.merge_entries(now, me, RpcResponse::Entries(entries)));
        Ok(self.keep_join_hosts(hosts)?)
    }

    /// The DNS names by which this host has called members of its cluster, the latest first. Blocks.
    pub(super) fn join_hosts(&self) -> Result<Vec<String>, Error> {
        let stored = self.store.all::<([u8; 5], Vec<String>)>(store::JOIN_HOSTS)?.pop();
        let own_tag = self.lock().cluster.tag.0;
        match stored {
            Some((_, (tag, hosts))) if tag == own_tag => Ok(hosts),
            _ => Ok(Vec::new()),
        }
    }

    /// Adds the names among `hosts` to [`Control::join_hosts`]. Blocks.
    pub(super) fn keep_join_hosts(&self, hosts: &[String]) -> Result<(), Error> {
        let mut names: Vec<String> = hosts.iter().filter(|host| is_dns_name(host)).cloned().collect();
        if names.is_empty() {
            return Ok(());
        }
        names.extend(self.join_hosts()?.into_iter().filter(|name| !hosts.contains(name)));
        names.truncate(MAX_KEPT_NAMES);
        let record = (self.lock().cluster.tag.0, names);
        self.store.commit(|changes| changes.put(store::JOIN_HOSTS, "hosts", &record))
    }

    /// Asks one host after the other to admit a new node. Returns the entries for its start.
    pub(super) fn ask_to_join(
        &self,
        hosts: &[String],
        token: &JoinToken,
        identity: &NodeIdentity,
    ) -> Result<Vec<SignedEntry>, Error> {
        let own = self.lock().node.machine.own().clone();
        let entries = self.ask_each_to_join(hosts, token, identity, &|member| {
            if self.options.behind_nat {
                // A hidden host takes the member's family.
                RpcRequest::to_join(identity, &own.clone().hidden(&identity.id(), member))
            } else {
                RpcRequest::to_join(identity, &own)
            }
        })?;
        Ok(entries)
    }

    /// Asks the `hosts` in turn, at each of their addresses, to admit this host to their cluster, and returns the
    /// cluster's entries from the first that does. `request` builds the join request for a member's address. A refusal
    /// ends the search at once. If no host admits or refuses, the error has a reason for each. Blocks.
    fn ask_each_to_join(
        &self,
        hosts: &[String],
        token: &JoinToken,
        identity: &NodeIdentity,
        request: &dyn Fn(IpAddr) -> RpcRequest,
    ) -> Result<Vec<SignedEntry>, JoinFailure> {
        let call = JoinCall { token, identity, request, vtep: self.vtep_for_joining()? };

        let mut problems = Vec::new();
        for host in hosts {
            match self.ask_host_to_join(&call, host)? {
                HostOutcome::Admitted(entries) => return Ok(entries),
                HostOutcome::Problem(why) => problems.push(format!("{host}: {why}")),
            }
        }
        Err(Error::Failed(format!("cannot join the cluster: {}", problems.join("; "))).into())
    }

    /// Asks the member `host` to admit this host, at each of its addresses in turn. An error is a refusal. Blocks.
    fn ask_host_to_join(&self, call: &JoinCall<'_>, host: &str) -> Result<HostOutcome, JoinFailure> {
        let mut addresses = match resolve(host, self.options.gossip_port) {
            Ok(addresses) => addresses,
            Err(why) => return Ok(HostOutcome::Problem(why)),
        };
        // A name may have IPv4 and IPv6 addresses, and the member listens at only one. Try the family of this host's
        // own address first.
        addresses.order_by_key(|at| at.is_ipv4() != call.vtep.is_ipv4());

        // One problem is reported: that of an address at which the member was reached, or else the first.
        let mut problem = None;
        for at in addresses {
            match self.ask_address_to_join(call, host, at)? {
                JoinAnswer::Admitted(entries) => return Ok(HostOutcome::Admitted(entries)),
                // The member was reached, but the cluster uses the other address family, as happens through NAT64. Go
                // on: with DNS64 and a CLAT, the name's other address works.
                JoinAnswer::OtherFamily => problem = Some(admission::no_common_family(at.is_ipv6()).to_owned()),
                JoinAnswer::Undecided(answer) if problem.is_none() => {
                    problem = Some(self.why_unreached(self.vtep_towards(call, at), at, answer));
                }
                JoinAnswer::Undecided(_) => {}
            }
        }
        Ok(HostOutcome::Problem(problem.unwrap_or_else(|| "it has no address".to_owned())))
    }

    /// This host's advertised address. Fails if there is a problem with it.
    fn vtep_for_joining(&self) -> Result<IpAddr, Error> {
        let state = self.lock();
        match state.address_problem() {
            Some(problem) => Err(Error::conflict(format!("cannot join the cluster, because {}", problem.what))),
            None => Ok(state.vtep()),
        }
    }

    /// The address by which the member at `at` would know this host.
    fn vtep_towards(&self, call: &JoinCall<'_>, at: SocketAddr) -> IpAddr {
        if self.options.behind_nat { hidden_name(&call.identity.id(), at.ip()) } else { call.vtep }
    }

    /// Asks the member `host`, at its address `at`, to admit this host to the cluster. An error is a refusal, which
    /// ends the join. `OtherFamily` and `Undecided` let the caller try another address. Blocks.
    fn ask_address_to_join(&self, call: &JoinCall<'_>, host: &str, at: SocketAddr) -> Result<JoinAnswer, JoinFailure> {
        let vtep = self.vtep_towards(call, at);
        let join_request = (call.request)(at.ip());

        // First ask about the member's underlay, to check that the two hosts could exchange traffic.
        let underlay = match self.ask_about_underlay(call, at) {
            Ok(underlay) => underlay,
            Err(error) => return Ok(JoinAnswer::Undecided(Err(error))),
        };
        admission::check_family(vtep, at.ip()).map_err(|why| not_admitted(host, &why))?;
        admission::check_data_port(self.options.data_port, at, &underlay).map_err(|why| not_admitted(host, &why))?;

        // The source address that the member has seen helps to explain a refusal, since it reveals NAT.
        let seen_at = UnderlayAnswer::of(&underlay).and_then(|underlay| underlay.source);
        let response = self.ask_by_token(call, at, &join_request);
        self.classify_join_response(host, at, seen_at, response)
    }

    fn ask_about_underlay(&self, call: &JoinCall<'_>, at: SocketAddr) -> io::Result<RpcResponse> {
        let call_back = false;
        self.ask_by_token(call, at, &PeerQuery::underlay(call_back))
    }

    /// What the response of `host` to a join request means. An error is a refusal, which ends the join. `seen_at` is
    /// this host's address as the member sees it, which helps to explain one. Blocks.
    fn classify_join_response(
        &self,
        host: &str,
        at: SocketAddr,
        seen_at: Option<IpAddr>,
        response: io::Result<RpcResponse>,
    ) -> Result<JoinAnswer, JoinFailure> {
        if response.as_ref().is_ok_and(|response| self.lock().node.machine.is_from_other_cluster(response)) {
            return Err(JoinFailure::OtherCluster(host.to_owned()));
        }
        match response {
            Ok(RpcResponse::Entries(entries)) => Ok(JoinAnswer::Admitted(entries)),
            Ok(RpcResponse::Refused(why)) if self.options.behind_nat && why.contains(ONE_FAMILY) => {
                Ok(JoinAnswer::OtherFamily)
            }
            Ok(RpcResponse::Refused(why)) => Err(not_admitted(host, &self.explain_refusal(at, seen_at, why))),
            Ok(RpcResponse::Removed(_)) => Err(not_admitted(
                host,
                "this host was removed long ago: run `vxmesh cluster leave --force` on this host, and join again",
            )),
            response => Ok(JoinAnswer::Undecided(response)),
        }
    }

    fn ask_by_token(&self, call: &JoinCall<'_>, at: SocketAddr, request: &RpcRequest) -> io::Result<RpcResponse> {
        self.runtime.block_on(peer_rpc::join(call.identity, call.token, at, request))
    }

    /// The reason of the member at `at` for its refusal, or a better one: this host may know why the member cannot
    /// reach it. `seen_at` is the source address that the member has seen. Blocks.
    fn explain_refusal(&self, at: SocketAddr, seen_at: Option<IpAddr>, why: String) -> String {
        if !why.starts_with(UNREACHED) {
            return why;
        }

        let own = self.lock().node.machine.own().clone();
        let nat = seen_at.and_then(|seen| Some((self.translated_address(at, seen)?, seen)));
        match (self.pending_address_change(), nat) {
            (Some(pending), _) => format!("{UNREACHED} {}, and {pending}", own.vtep),
            (None, Some((local, seen))) => {
                format!("it {}", causes::translated(&own, local, seen, &self.options.config_file))
            }
            (None, None) => why,
        }
    }

    /// Explains to the user why the join request to `at` was neither admitted nor refused, and what to do about it.
    /// `answer` is the outcome of that request, and `vtep` the address that this host advertises.
    fn why_unreached(&self, vtep: IpAddr, at: SocketAddr, answer: io::Result<RpcResponse>) -> String {
        let ip = at.ip();
        if let Err(why) = admission::check_family(vtep, ip) {
            return why;
        }

        let is_own_address = self.has_global_address(ip);
        let error = match answer {
            Ok(RpcResponse::Waiting(_)) => {
                return format!(
                    "{at} is not in a cluster yet: run `vxmesh status` there to see what it is waiting for"
                );
            }
            Ok(_) => return "it sent an unexpected response to the join request".to_owned(),
            Err(error) => error,
        };

        if is_own_address {
            return format!(
                "{ip} is one of this host's own addresses: if the member has the same address (common with Vagrant), \
                 restart each daemon with --advertise set to the interface that connects the hosts"
            );
        }

        self.explain_connection_error(at, &error)
    }

    /// Whether an interface in the daemon's own network namespace has `ip`, with global scope. Blocks.
    fn has_global_address(&self, ip: IpAddr) -> bool {
        let own_addresses = self.own.run(|| Netlink::open()?.addresses()).unwrap_or_default();
        own_addresses.iter().any(|own| own.global && own.net.addr() == ip)
    }

    /// Explains to the user why the connection to the member at `at` has failed, and what to do about it.
    fn explain_connection_error(&self, at: SocketAddr, error: &io::Error) -> String {
        let port = at.port();
        match error.kind() {
            // A host behind NAT without a route to an IPv4 address may be on an IPv6-only network.
            ErrorKind::NetworkUnreachable if self.options.behind_nat && at.is_ipv4() => {
                let needs_ipv4 = true;
                let remedy = admission::no_common_family(needs_ipv4);
                format!("{at} cannot be reached ({error}): if this host is online, {remedy}")
            }
            _ if is_hang_up(error) => format!("{at} is too busy to answer: try again, or use another member"),
            _ if is_wrong_token(error) => format!(
                "{at} did not accept the token, which is wrong or was rotated: run `vxmesh cluster token` on a member \
                 to get the current one"
            ),
            ErrorKind::ConnectionRefused => format!(
                "{at} cannot be reached ({error}): is its daemon running with this address as --advertise, and is TCP \
                 port {port} open?"
            ),
            _ => format!(
                "{at} cannot be reached ({error}): is its daemon running, and is TCP port {port} open? If the hosts \
                 reach each other at different addresses, restart their daemons with --advertise"
            ),
        }
    }

    fn become_member(
        &self,
        token: &JoinToken,
        newcomer: StoredIdentity,
        entries: Vec<SignedEntry>,
    ) -> Result<(), Error> {
        self.change(|state| {
            // The daemon may have joined by itself meanwhile.
            if is_member_of(state, token)? && state.node.machine.replica().is_member(&newcomer.identity().id()) {
                return Ok(());
            }
            check_alone(state)?;
            let tag = token.tag().0;
            self.restart_cluster_state(state, StoredIdentity { tag, ..newcomer }, entries)
        })?;
        let nodes = self.lock().node.machine.replica().members().count();
        tracing::info!(nodes, "joined a cluster");

        // The next command may list the cluster's networks. They come with the first sync, as the VNIs' owners do.
        drop(self.lock_caught_up(|state| state.node.machine.owned_ranges(IpamResource::Vni).next().is_some()));
        Ok(())
    }
}

fn not_admitted(host: &str, why: &str) -> JoinFailure {
    Error::conflict(format!("{host} did not admit this host: {why}")).into()
}

fn is_dns_name(host: &str) -> bool {
    host.parse::<IpAddr>().is_err() && host.parse::<SocketAddr>().is_err()
}

/// Resolves `HOST[:PORT]`, `IPv6` or `[IPv6]:PORT`. `default` is the port if `host` has none.
pub(super) fn resolve(host: &str, default: u16) -> Result<Vec<SocketAddr>, String> {
    if let Ok(ip) = host.parse() {
        return Ok(vec![SocketAddr::new(ip, default)]);
    }
    let with_port = match host.rsplit_once(':') {
        Some((_, port)) if port.parse::<u16>().is_ok() => host.to_owned(),
        _ => format!("{host}:{default}"),
    };
    look_up_host(&with_port).map_err(|e| format!("it has no address ({e}): specify its underlay address"))
}

/// Whether this host belongs to the cluster of a token already. Fails if the cluster has removed
/// this host.
fn is_member_of(state: &DaemonState, token: &JoinToken) -> Result<bool, Error> {
    state.node.check_not_removed()?;
    Ok(state.cluster.tag == token.tag() && !state.node.machine.is_waiting())
}

/// Whether a member misses its cluster. A host that it calls will say whether it was removed.
fn is_lost(machine: &ClusterState) -> bool {
    let hears_nobody = machine.replica().members().count() > 1 && machine.up().is_empty();
    hears_nobody || machine.is_cut_off() || machine.disowners().next().is_some()
}

/// Fails if this host is in another cluster, or has networks that joining would lose.
pub(super) fn check_alone(state: &DaemonState) -> Result<(), Error> {
    state.node.check_not_removed()?;
    let members = state.node.machine.replica().members().count();
    if members > 1 {
        return Err(Error::conflict(format!(
            "this host is already in a cluster of {members} hosts: leave it first with `vxmesh cluster leave`"
        )));
    }
    let names: Vec<&str> = state.node.tables.networks().map(|n| n.name.as_str()).collect();
    match names.len() {
        0 => Ok(()),
        n => Err(Error::conflict(format!(
            "joining would discard this host's own {}: {}; run `vxmesh network rm NETWORK` for each, and recreate any \
             that you need after joining",
            if n == 1 { "network".to_owned() } else { format!("{n} networks") },
            names[..n.min(5)].join(", ")
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_addresses_with_and_without_ports() {
        let at = |host: &str| resolve(host, 7946).map(|all| all[0].to_string());
        assert_eq!(at("192.0.2.1").as_deref(), Ok("192.0.2.1:7946"));
        assert_eq!(at("192.0.2.1:1234").as_deref(), Ok("192.0.2.1:1234"));
        assert_eq!(at("fd00::1").as_deref(), Ok("[fd00::1]:7946"));
        assert_eq!(at("[fd00::1]:99").as_deref(), Ok("[fd00::1]:99"));
        assert!(at("no.such.host.invalid").is_err());
    }
}
