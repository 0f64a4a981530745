//! Turns the diagnosis of an unreachable member into advice for `status`. Removal is advised only without any sign of
//! life.

use std::fmt::Display;
use std::net::IpAddr;
use std::path::Path;

use vxmesh_controlplane::cluster::entry::{NodeBody, NodeId};

use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::shared::state::{DaemonState, UnreachableCause};
use crate::host::config::DaemonOptions;

/// Returns why a member is unreachable, by its latest diagnosis as far as that still holds. [`UnreachableCause::None`]
/// also while the tests have not ended.
pub(super) fn of(state: &DaemonState, id: &NodeId) -> UnreachableCause {
    // Blame no member while this host's own address is at fault: the others may be well.
    if state.address_problem().is_some() {
        return UnreachableCause::None;
    }

    let machine = &state.node.machine;
    let latest = state.cluster.diagnoses.latest.get(id);
    let is_down_and_untested =
        machine.down_since(id).is_some_and(|down| latest.is_none_or(|diagnosis| diagnosis.at < down));

    match latest.map_or(UnreachableCause::None, |diagnosis| diagnosis.cause.clone()) {
        // These say why a member is down, so they are out of date once it is up.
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
        UnreachableCause::None if is_down_and_untested => UnreachableCause::NoAnswer,
        cause => cause,
    }
}

/// Turns the diagnosed `cause` of why this host (`own`) does not reach the member `peer` into the problem that `status`
/// shows, with its remedy. Returns `None` if nothing is wrong, or if the peer is silent for no known cause.
pub(super) fn problem(
    cause: &UnreachableCause,
    own: &NodeBody,
    peer: &NodeBody,
    options: &DaemonOptions,
) -> Option<ActiveProblem> {
    use UnreachableCause as Cause;
    let name = &peer.name;
    let file = &options.config_file;

    Some(match cause {
        Cause::None | Cause::NoAnswer => return None,

        // One of the two advertises the wrong address.
        Cause::OtherInterface(interface) => codes::unreached_other_interface(name, interface, own.vtep),
        Cause::OtherFamily => codes::unreached_other_family(name, peer.vtep, own.vtep),
        Cause::CallsFrom(source) => codes::unreached_at_its_address(name, peer.vtep, remedy(peer, *source)),
        Cause::NoCallBack(source) => codes::unreached_at_own_address(name, own.vtep, remedy(own, *source)),

        // NAT is in the way.
        Cause::Translated { local, seen } => codes::unreached_translated(name, translated(own, *local, *seen, file)),
        // The peer is behind NAT and has no standing connection to its relays, by which others would reach it.
        Cause::NotParked => codes::unreached_not_parked(name),

        // A port is closed, or not the same on both.
        Cause::GossipBlocked => {
            let own_port = own.control.port();
            let peer_port = peer.control.port();
            let ports = if own_port == peer_port { own_port.to_string() } else { format!("{own_port} or {peer_port}") };
            codes::unreached_gossip_blocked(name, ports, &own.name)
        }
        Cause::LinkBlocked => codes::unreached_link_blocked(name, options.data_port, &own.name),
        Cause::OtherDataPort(other) => codes::unreached_other_data_port(name, other, options.data_port),

        // The peer's daemon answers, but refuses requests (it is starting, or was removed), or says that this host was
        // removed.
        Cause::Refuses => codes::unreached_refuses(name),
        Cause::Disowns => codes::unreached_disowns(name),
    })
}

/// What a member does that sees this host's `local` address as `seen`, and the remedy. Follows the member's name.
pub(super) fn translated(own: &NodeBody, local: IpAddr, seen: IpAddr, config_file: &Path) -> String {
    let advertised = own.vtep;
    if advertised == local {
        let remedy = nat_remedy("this", config_file.display(), seen, local);
        return format!("sees this host at {seen} instead of {advertised}, so this host is behind NAT: {remedy}");
    }
    let remedy = match seen == local {
        true => format!(
            "there is no NAT between the two hosts, so restart this daemon with --advertise {local} and without \
             --listen"
        ),
        false => format!("if the public address has changed, restart this daemon with --advertise {seen}"),
    };
    format!(
        "sees this host at {seen} instead of the advertised {advertised}, and drops its unencrypted frames: {remedy}"
    )
}

/// The options for a host behind NAT. `whose` daemon it is: "this" or "its".
fn nat_remedy(whose: &str, file: impl Display, public: impl Display, local: IpAddr) -> String {
    format!(
        "restart {whose} daemon with --behind-nat (`behind-nat = true` in {file}), or with --advertise {public} \
         --listen {local} if the ports are forwarded"
    )
}

/// What to do about a host that connects from `source`, and is not reached at its advertised address.
pub(super) fn remedy(node: &NodeBody, source: IpAddr) -> String {
    let name = &node.name;
    let port = node.control.port();
    let open = format!("open TCP and UDP port {port} for {name} in firewalls and security groups");
    match source == node.vtep {
        true => format!("{open}, and forward the port if that host is behind NAT"),
        false => format!(
            "{name} connects from {source}: if that is its own address, restart its daemon with --advertise {source}; \
             if it is behind NAT, {}; otherwise {open}",
            nat_remedy("its", "its vxmesh.toml", source, node.vtep)
        ),
    }
}
