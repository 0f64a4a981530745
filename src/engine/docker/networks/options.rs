//! Translates the options of `docker network create`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use vxmesh_controlplane::node::OPTION_LABEL_PREFIX;
use vxmesh_controlplane::tables::{NetworkRecord, Refusal, check_options};
use vxmesh_datapath::core::policy::RuleSpec;
use vxmesh_datapath::wire::vxlan::Vni;

use crate::engine::settings::{self, SettingSource};

/// The VNIs of Docker's overlay driver, one for each subnet.
const VXLANID_LIST: &str = "com.docker.network.driver.overlay.vxlanid_list";
/// The option that carries the reason why the cluster has refused a network. Swarm prints no driver errors, but
/// distributes a driver's options to all hosts.
pub(crate) const REFUSED_OPTION: &str = "vxmesh.refused";
/// The context gives this option to a stand-in for a bridge. Its value is the network's name.
pub(crate) const STAND_IN_OPTION: &str = "vxmesh.stand-in-for";
/// The Compose project of a stand-in, if it has one.
pub(crate) const STAND_IN_PROJECT_OPTION: &str = "vxmesh.stand-in-project";

/// The prefix of the options of Docker's bridge driver, which Compose files that were written for one host have.
const BRIDGE_OPTION_PREFIX: &str = "com.docker.network.bridge.";
/// The old form of `--ipv6`, which many Compose files still have.
const ENABLE_IPV6_OPTION: &str = "com.docker.network.enable_ipv6";

/// Removes Docker's own options and the rules, and validates the rest. Returns the VNI that the user prefers, and the
/// rules.
pub(crate) fn translate(options: &mut BTreeMap<String, String>) -> Result<(Option<Vni>, Vec<RuleSpec>), Refusal> {
    options.remove(REFUSED_OPTION);
    options.remove(ENABLE_IPV6_OPTION);
    let list = options.remove(VXLANID_LIST);
    for (key, value) in options.extract_if(.., |key, _| key.starts_with(BRIDGE_OPTION_PREFIX)) {
        check_bridge_option(&key, &value)?;
    }
    let rules = settings::take_network_rules(options).map_err(Refusal::Invalid)?;
    check_options(options)?;
    let Some(list) = list else { return Ok((None, rules)) };
    let first = list.split(',').next().and_then(|first| Vni::new(first.trim().parse().ok()?));
    first.map(|vni| (Some(vni), rules)).ok_or_else(|| {
        Refusal::Invalid(format!("{VXLANID_LIST}={list} is not a valid VNI: use a number up to {}", Vni::MAX))
    })
}

/// What stands between the VNI and the record's id in an offer.
const OFFER_SEPARATOR: &str = ",vxmesh:";

/// Names the cluster's record in the options with which the daemon offers a network to dockerd. Labels do not reach a
/// driver, and Compose 1 refuses a network with an option that its file lacks, except for this one.
pub(crate) fn name_offer(options: &mut BTreeMap<String, String>, network: &NetworkRecord) {
    options.insert(VXLANID_LIST.to_owned(), format!("{}{OFFER_SEPARATOR}{}", network.vni, network.id));
}

/// The id that [`name_offer`] has written. `None` for a user's new network.
pub(crate) fn offered_id(options: &BTreeMap<String, String>) -> Option<&str> {
    options.get(VXLANID_LIST)?.split_once(OFFER_SEPARATOR).map(|(_, id)| id)
}

/// Whether an option is left out of the cluster's record, although Docker shows it.
pub(crate) fn is_only_in_docker(key: &str) -> bool {
    key.starts_with(BRIDGE_OPTION_PREFIX) || key == ENABLE_IPV6_OPTION || SettingSource::Option.setting(key).is_some()
}

/// The option that a label of the cluster's record carries.
pub(crate) fn option_of_label(label: &str) -> Option<&str> {
    label.strip_prefix(OPTION_LABEL_PREFIX).filter(|key| is_only_in_docker(key))
}

/// Accepts an option of Docker's bridge driver if it asks for what vxmesh does anyway. Others mostly close something,
/// and must not be ignored.
fn check_bridge_option(key: &str, value: &str) -> Result<(), Refusal> {
    let is_true = parse_bool(value) == Some(true);
    let is_false = parse_bool(value) == Some(false);
    let (changes_nothing, remedy) = match key.trim_start_matches(BRIDGE_OPTION_PREFIX) {
        "name" => (true, ""),
        "enable_icc" => (is_true, "put containers that must not reach each other on separate networks"),
        "enable_ip_masquerade" => (is_true, "for a network without egress, use --internal"),
        "host_binding_ipv4" => (value == "0.0.0.0", "specify the address for each port, as in -p 127.0.0.1:8080:80"),
        "gateway_mode_ipv4" | "gateway_mode_ipv6" => (value == "nat", "remove the option"),
        "default_bridge" | "inhibit_ipv4" => (is_false, "remove the option"),
        _ => (false, "remove the option"),
    };
    match changes_nothing {
        true => Ok(()),
        false => Err(Refusal::Invalid(format!("{key}={value} is only supported by Docker's bridge driver: {remedy}"))),
    }
}

/// Accepts Docker's option for IPv6 if it agrees with the network's subnets, which alone decide.
pub(crate) fn check_ipv6_option(options: &BTreeMap<String, String>, subnets: &[IpNet]) -> Result<(), Refusal> {
    let has_ipv6 = subnets.iter().any(|net| net.addr().is_ipv6());
    match options.get(ENABLE_IPV6_OPTION) {
        Some(value) if parse_bool(value) != Some(has_ipv6) => Err(Refusal::Invalid(format!(
            "{ENABLE_IPV6_OPTION}={value} does not match a network {} an IPv6 subnet: set it to {has_ipv6}, or \
             remove it",
            if has_ipv6 { "with" } else { "without" }
        ))),
        _ => Ok(()),
    }
}

/// As Go's strconv.ParseBool.
fn parse_bool(value: &str) -> Option<bool> {
    match value {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

/// Refuses IPv6 on a network of Swarm. Each dockerd allocates on its own, from the subnet's first address.
pub(crate) fn check_family(ip: IpAddr) -> Result<(), Refusal> {
    let why = "Docker Swarm would assign the same IPv6 address on several hosts: create the network without --ipv6";
    if ip.is_ipv6() { Err(Refusal::Invalid(why.to_owned())) } else { Ok(()) }
}

/// Refuses an `--aux-address` that a container could get. Containers get addresses of `range`.
pub(crate) fn check_auxiliary(name: &str, ip: IpAddr, range: IpNet) -> Result<(), Refusal> {
    if !range.contains(&ip) {
        return Ok(());
    }
    Err(Refusal::Invalid(format!(
        "--aux-address {name}={ip} could be assigned to a container: specify an --ip-range that excludes it"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_vni_counts_and_unknown_options_are_refused() {
        let with = |key: &str, value: &str| translate(&mut [(key.into(), value.into())].into()).map(|(vni, _)| vni);
        assert_eq!(with(VXLANID_LIST, "4097,4098"), Ok(Vni::new(4097)));
        assert_eq!(with(REFUSED_OPTION, "an earlier leader's reason"), Ok(None));
        assert!(with(VXLANID_LIST, "16777216").is_err() && with(VXLANID_LIST, "").is_err());
        assert!(with("encrypt", "").is_err());
    }

    #[test]
    fn the_option_for_ipv6_is_accepted_where_it_changes_nothing() {
        for (value, subnet, is_accepted) in [
            ("false", "10.9.0.0/24", true),
            ("true", "fd00:9::/64", true),
            ("true", "10.9.0.0/24", false),
            ("false", "fd00:9::/64", false),
            ("no", "10.9.0.0/24", false),
        ] {
            let mut options = [(ENABLE_IPV6_OPTION.to_owned(), value.to_owned())].into();
            let checked = check_ipv6_option(&options, &[subnet.parse().unwrap()]).and(translate(&mut options));
            assert_eq!(checked.is_ok(), is_accepted, "{value} with {subnet}");
        }
    }
}
