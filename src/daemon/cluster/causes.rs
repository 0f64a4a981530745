//! Turns the diagnosis of an unreachable member into advice for `status`. Removal is advised only without any sign of
//! life.

use std::fmt::Display;
use std::net::IpAddr;

use crate::core::cluster::entry::{NodeBody, NodeId};
use crate::daemon::state::{DaemonState, UnreachableCause};

/// The [`ActiveProblem::kind`](crate::daemon::state::ActiveProblem::kind) of hosts that run, but whose addresses or
/// ports do not fit.
pub(super) const UNDERLAY_PROBLEM_KIND: &str = "underlay";

/// What is known to be wrong with a member. [`UnreachableCause::None`] also while the tests have not ended.
pub(super) fn of(state: &DaemonState, id: &NodeId) -> UnreachableCause {
    let machine = &state.host.machine;
    let latest = state.cluster.diagnoses.latest.get(id);
    let cause = latest.map_or(UnreachableCause::None, |diagnosis| diagnosis.cause.clone());
    let is_untested = |down| latest.is_none_or(|diagnosis| diagnosis.at < down);
    match cause {
        // The others may be well, and this host cut off.
        _ if state.problems.address.is_some() => UnreachableCause::None,
        // These are about members that are down.
        UnreachableCause::OtherInterface(_)
        | UnreachableCause::CallsFrom(_)
        | UnreachableCause::NotParked
        | UnreachableCause::Refuses
        | UnreachableCause::Disowns
            if machine.is_up(id) =>
        {
            UnreachableCause::None
        }
        // The failure detector has tried UDP and TCP itself.
        UnreachableCause::None if machine.down_since(id).is_some_and(is_untested) => UnreachableCause::NoAnswer,
        cause => cause,
    }
}

/// The message for a cause. `None` if no cause is known.
pub(super) fn sentence(cause: &UnreachableCause, own: &NodeBody, peer: &NodeBody, data_port: u16) -> Option<String> {
    let (me, name) = (&own.name, &peer.name);
    Some(match cause {
        UnreachableCause::None | UnreachableCause::NoAnswer => return None,
        UnreachableCause::OtherInterface(interface) => format!(
            "node {name} does not answer, and the route to it leaves by {interface}, while this host advertises {}: \
             start this daemon with --advertise {interface}, and the others likewise",
            own.vtep
        ),
        UnreachableCause::OtherFamily => format!(
            "node {name} advertises {} and this host {}, but the hosts of a cluster need addresses of one family: \
             start one of the two daemons with another --advertise",
            peer.vtep, own.vtep
        ),
        UnreachableCause::CallsFrom(source) => format!(
            "node {name} runs, but does not answer at its advertised address {}: {}",
            peer.vtep,
            remedy(peer, *source)
        ),
        UnreachableCause::NoCallBack(source) => format!(
            "node {name} cannot reach this host at its advertised address {}: {}",
            own.vtep,
            remedy(own, *source)
        ),
        UnreachableCause::Translated { local, seen } => format!("node {name} {}", translated(own, *local, *seen)),
        UnreachableCause::MaybeTranslated => format!(
            "node {name} answers by TCP but not by UDP, and has a public address while this host advertises the \
             private {}: if this host is behind NAT, {} (--behind-nat needs 0.3 on all members); otherwise open UDP \
             {} in both directions",
            own.vtep,
            nat_remedy("this", "PUBLIC-ADDRESS", own.vtep),
            own.control.port()
        ),
        UnreachableCause::GossipBlocked => {
            let (a, b) = (own.control.port(), peer.control.port());
            let ports = if a == b { a.to_string() } else { format!("{a} or {b}") };
            format!(
                "UDP {ports} between {me} and {name} does not arrive, although TCP does, so the two cannot gossip: \
                 open the port in both directions, in firewalls and security groups"
            )
        }
        UnreachableCause::LinkBlocked => format!(
            "UDP {data_port} between {me} and {name} does not pass, although TCP does, and frames of a host behind NAT \
             need it: let UDP out at its router, and open UDP {data_port} at the public members"
        ),
        UnreachableCause::NotParked => format!(
            "node {name} runs behind NAT, but keeps no connection to a relay, so it takes no requests: see \
             `vxmesh status` there"
        ),
        UnreachableCause::OtherDataPort(port) => format!(
            "node {name} has the data port {port} and this host {data_port}, so their containers cannot reach each \
             other: start all daemons with the same --data-port"
        ),
        UnreachableCause::Refuses => format!(
            "node {name} runs, but takes no part in the cluster, and its containers are out of reach: see \
             `vxmesh status` there"
        ),
        // The decision has no quorum that could be verified, and a compromised member could say the same.
        UnreachableCause::Disowns => format!(
            "node {name} says that this host was removed, as by `vxmesh cluster recover`: if `vxmesh node ls` there \
             agrees, run `vxmesh cluster leave` here, and join again"
        ),
    })
}

/// What a member does that sees this host's `local` address as `seen`, and the remedy. Follows the member's name.
pub(super) fn translated(own: &NodeBody, local: IpAddr, seen: IpAddr) -> String {
    let advertised = own.vtep;
    if advertised == local {
        let remedy = nat_remedy("this", seen, local);
        return format!("sees this host at {seen} instead of {advertised}, so this host is behind NAT: {remedy}");
    }
    let remedy = match seen == local {
        true => format!("there is no NAT between the two, so leave out --listen, and give --advertise {local}"),
        false => format!("if the public address has changed, start this daemon with --advertise {seen}"),
    };
    format!("sees this host at {seen} instead of the advertised {advertised}, and drops its plain frames: {remedy}")
}

/// The options for a host behind NAT. `whose` daemon it is: "this" or "its".
fn nat_remedy(whose: &str, public: impl Display, local: IpAddr) -> String {
    format!(
        "start {whose} daemon with --behind-nat, or with --advertise {public} --listen {local} if the ports are \
         forwarded to it"
    )
}

/// What to do about a host that connects from `source`, and is not reached at its advertised address.
pub(super) fn remedy(node: &NodeBody, source: IpAddr) -> String {
    let (name, port) = (&node.name, node.control.port());
    let open = format!("open TCP and UDP {port} to {name} in firewalls and security groups");
    match source == node.vtep {
        true => format!("{open}, and forward them if it is behind NAT"),
        false => format!(
            "{name} connects from {source}, so start its daemon with --advertise {source} if that is its address; \
             if it is behind NAT, {}; or else {open}",
            nat_remedy("its", source, node.vtep)
        ),
    }
}
