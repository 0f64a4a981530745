//! `podman network create`. The first host's Podman creates the network for all hosts, and the others adopt it.

use std::collections::BTreeSet;

use anyhow::bail;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::bare_target;
use vxmesh_controlplane::tables::{NetworkOption, parse_switch};
use vxmesh_datapath::core::policy::parse_targets;

use super::request::NetavarkNetwork;
use crate::api::{self, NetworkCreate};
use crate::client::Client;
use crate::engine::dual_stack;
use crate::engine::podman::labels::network_rules;

/// Returns the network that Podman asks for. Another host may have created it.
pub(super) fn provide(daemon: &Client, asked: &NetavarkNetwork) -> anyhow::Result<api::Network> {
    let request = asked.request()?;
    let rules = asked.rules()?;

    let known = daemon.networks()?;
    let Some(network) = known.into_iter().find(|network| network.name == asked.name) else {
        return match asked.ipv6_enabled {
            true => dual_stack::create(daemon, request, &rules),
            false => Ok(daemon.create_network_with_rules(&request, &rules)?),
        };
    };

    if let Some(Difference { actual, flag }) = difference(asked, &request, &network) {
        bail!("network {} already exists {actual}: omit {flag}, or choose another name", asked.name);
    }
    if !rules.is_empty() {
        check_rules(&rules, &network_rules(daemon, &network.name)?, &network.name)?;
    }
    Ok(network)
}

/// Checks that an existing network, which Podman wants to create again, has the firewall rules that the user has
/// `asked` for. `known` are the rules that it has.
///
/// Fails if a requested rule is missing, or if the network has an additional `allow`, which would open more than the
/// user means to. An additional `deny` is accepted.
fn check_rules(asked: &[api::RuleSpec], known: &[api::PolicyRule], network: &str) -> anyhow::Result<()> {
    // Bring both sides into one form: a rule for each target, spelled as a user would write it.
    let mut wanted = BTreeSet::new();
    for api::RuleSpec { action, direction, target, .. } in asked {
        for target in parse_targets(target).map_err(anyhow::Error::msg)? {
            wanted.insert((*action, *direction, bare_target(&target.to_string())));
        }
    }

    let enforced = known.iter().filter(|rule| !rule.dry_run);
    let enforced = enforced.map(|rule| (rule.action, rule.direction, bare_target(&rule.target))).into_set();

    let missing = wanted.difference(&enforced).next();
    let extra_allow = enforced.difference(&wanted).find(|(action, ..)| *action == api::Action::Allow);
    let (with_or_without, (action, _, target)) = match (missing, extra_allow) {
        (Some(rule), _) => ("without", rule),
        (None, Some(rule)) => ("with", rule),
        (None, None) => return Ok(()),
    };
    bail!(
        "network {network} already exists {with_or_without} the rule \"{action} {target}\": omit the rules, or see \
         `vxmesh policy --help` to change them"
    );
}

/// How an existing network differs from a request, as parts of the error's sentence.
struct Difference {
    /// The network's actual setting, such as "with VNI 7".
    actual: String,
    /// What the user has to leave out.
    flag: String,
}

impl Difference {
    fn new(actual: String, flag: &str) -> Difference {
        Difference { actual, flag: flag.to_owned() }
    }
}

/// Compares an existing `network` with the one that Podman wants to create under the same name. Returns the first
/// requested setting that it lacks, as two parts of an error message: what the network is like, and which flag to leave
/// out. What the user has not asked for may differ.
///
/// `asked` is Podman's description, and `request` its translation for the daemon's API.
fn difference(asked: &NetavarkNetwork, request: &NetworkCreate, network: &api::Network) -> Option<Difference> {
    for subnet in asked.subnets.iter().flatten() {
        let net = subnet.subnet;
        let Some(pool) = network.ipam.config.iter().find(|pool| pool.subnet == net) else {
            return Some(Difference::new(format!("without subnet {net}"), "the subnet"));
        };
        if subnet.gateway.is_some_and(|gateway| gateway != pool.gateway) {
            return Some(Difference::new(format!("with gateway {}", pool.gateway), "--gateway"));
        }
    }

    if request.vni.is_some_and(|vni| vni != network.vni) {
        return Some(Difference::new(format!("with VNI {}", network.vni), "--opt vni"));
    }
    if request.mtu.is_some_and(|mtu| mtu != network.mtu) {
        return Some(Difference::new(format!("with an MTU of {}", network.mtu), "--opt mtu"));
    }
    if asked.internal && !network.internal {
        return Some(Difference::new("with egress".to_owned(), "--internal"));
    }
    if asked.ipv6_enabled && !network.enable_ipv6 {
        return Some(Difference::new("without IPv6".to_owned(), "--ipv6"));
    }

    let (key, value) = request.options.iter().find(|(key, value)| !has(network, key, value))?;
    Some(Difference::new(format!("without {key}={value}"), &format!("--opt {key}")))
}

/// Whether a network has this value of an option.
fn has(network: &api::Network, key: &str, value: &str) -> bool {
    let Some(option) = NetworkOption::parse(key) else { return false };
    match option {
        NetworkOption::Mtu => value == network.mtu.to_string(),
        NetworkOption::Encrypted | NetworkOption::Multicast => {
            parse_switch(value) == Some(option.is_on(&network.options))
        }
    }
}
