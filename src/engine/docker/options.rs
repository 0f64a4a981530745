//! Translates the options of `docker network create`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;

use crate::core::tables::{Refusal, check_options};
use crate::wire::vxlan::Vni;

/// The VNIs of Docker's overlay driver, one for each subnet.
const VXLANID_LIST: &str = "com.docker.network.driver.overlay.vxlanid_list";
/// The option that carries the reason why the cluster has refused a network. Swarm prints no driver errors, but
/// distributes a driver's options to all hosts.
pub(super) const REFUSED_OPTION: &str = "vxmesh.refused";

/// Removes Docker's own options, validates the rest, and returns the VNI that the user prefers.
pub(super) fn translate(options: &mut BTreeMap<String, String>) -> Result<Option<Vni>, Refusal> {
    options.remove(REFUSED_OPTION);
    let list = options.remove(VXLANID_LIST);
    check_options(options)?;
    let Some(list) = list else { return Ok(None) };
    let first = list.split(',').next().and_then(|first| Vni::new(first.trim().parse().ok()?));
    first
        .map(Some)
        .ok_or_else(|| Refusal::Invalid(format!("{VXLANID_LIST}={list} is no VNI: give a number up to {}", Vni::MAX)))
}

/// Refuses IPv6 on a network of Swarm. Each dockerd allocates on its own, from the subnet's first address.
pub(super) fn check_family(ip: IpAddr) -> Result<(), Refusal> {
    let why = "Docker's Swarm gives one IPv6 address on several hosts: create the network without --ipv6";
    if ip.is_ipv6() { Err(Refusal::Invalid(why.to_owned())) } else { Ok(()) }
}

/// Refuses an `--aux-address` that a container could get. Containers get addresses of `range`.
pub(super) fn check_auxiliary(name: &str, ip: IpAddr, range: IpNet) -> Result<(), Refusal> {
    if !range.contains(&ip) {
        return Ok(());
    }
    Err(Refusal::Invalid(format!(
        "a container could get the --aux-address {name}={ip}: give an --ip-range without this address"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_vni_counts_and_unknown_options_are_refused() {
        let with = |key: &str, value: &str| translate(&mut [(key.into(), value.into())].into());
        assert_eq!(with(VXLANID_LIST, "4097,4098"), Ok(Vni::new(4097)));
        assert_eq!(with(REFUSED_OPTION, "an earlier leader's reason"), Ok(None));
        assert!(with(VXLANID_LIST, "16777216").is_err() && with(VXLANID_LIST, "").is_err());
        assert!(with("encrypt", "").is_err());
    }
}
