//! What is wrong with a container's interface, for the steps `source` and `interface`.

use std::net::IpAddr;

use super::steps::Fault;
use crate::api::probe::InterfaceState;

/// The first thing that is wrong with an interface. Only a lost address that `is_needed` counts.
pub(super) fn fault(container: &str, state: &InterfaceState, is_needed: impl Fn(IpAddr) -> bool) -> Option<Fault> {
    let again = "restart or reattach the container";
    let lost = state.lost.iter().find(|ip| is_needed(**ip));

    let (found, remedy) = match (&state.name, &state.other_mac, lost) {
        (None, ..) => (format!("the interface of {container} is gone"), again.to_owned()),
        (Some(name), ..) if !state.is_up => (
            format!("{name} in {container} is down"),
            format!("run `ip link set {name} up` in the container and restore its routes, or {again}"),
        ),
        (Some(name), Some(mac), _) => (
            format!("{name} in {container} has the MAC {mac}, which does not match the endpoint's MAC"),
            format!("restore the MAC shown by `vxmesh endpoint inspect {container}`"),
        ),
        (Some(name), _, Some(ip)) => {
            (format!("{container} has lost its address {ip}"), format!("add the address back to {name}, or {again}"))
        }
        _ => return None,
    };

    let problem = format!("{found}: {remedy}");
    Some(Fault { found, problem })
}
