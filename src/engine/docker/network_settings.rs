//! Compares what a user has asked of a new network with the cluster's older network of the same name.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{AddressAllocator, NetworkRecord};
use vxmesh_datapath::core::policy::{Rule, Subject};

use super::options;
use crate::engine::settings::bare_target;

/// A network without Swarm, as its user has described it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct NetworkSettings {
    pub(super) name: String,
    pub(super) internal: bool,
    /// As typed, with the rules.
    pub(super) options: BTreeMap<String, String>,
    /// Without automatic ones.
    pub(super) subnets: Vec<IpNet>,
}

impl NetworkSettings {
    /// The error for the user, if the cluster has a different network of this name.
    pub(super) fn refusal(&self, node: &NodeState) -> Option<String> {
        let mut standalone = node.tables.networks().filter(|network| network.allocator == AddressAllocator::Vxmesh);
        let older = standalone.find(|network| network.name.eq_ignore_ascii_case(&self.name))?;
        let difference = self.difference(node, older)?;
        Some(format!(
            "network {name} already exists in the cluster, but {difference}: to change it, remove its containers on \
             all hosts (for example with `docker compose down`), then run `vxmesh network rm {name}` and try again",
            name = older.name
        ))
    }

    /// Why `older` cannot stand in for this network, such as "is not encrypted". Encryption, `internal` and the rules
    /// must be equal. Anything else counts only if the user has named it.
    pub(super) fn difference(&self, node: &NodeState, older: &NetworkRecord) -> Option<String> {
        // Wrong options are refused elsewhere, with a better message.
        let mut named = self.options.clone();
        let (vni, rules) = options::translate(&mut named).ok()?;
        let wanted = NetworkRecord { options: named, ..older.clone() };

        for (adjective, is_wanted, is_set) in
            [("encrypted", wanted.encrypted(), older.encrypted()), ("internal", self.internal, older.internal)]
        {
            if is_wanted != is_set {
                return Some(format!("is {}{adjective}", if is_set { "" } else { "not " }));
            }
        }

        for (key, value) in &wanted.options {
            let is_equal = match key.as_str() {
                "encrypted" => true,
                "multicast" => wanted.multicast() == older.multicast(),
                // The MTU is the only other option.
                _ => older.options.get(key) == Some(value) || value.parse() == Ok(node.tables.mtu(older)),
            };
            if !is_equal {
                return Some(format!("does not have the option {key}={value}"));
            }
        }

        // The VNI in the daemon's own offer is automatic.
        if options::offered_id(&self.options).is_none() && vni.is_some_and(|vni| vni != older.vni) {
            return Some(format!("has VNI {}", older.vni));
        }
        if let Some(subnet) = self.subnets.iter().find(|net| older.pools.iter().all(|pool| pool.net != **net)) {
            return Some(format!("does not have the subnet {subnet}"));
        }

        let wanted = rule_texts(&node.resolve_rules(&rules).ok()?);
        let in_force = rule_texts(node.tables.rules_of(&Subject::Network(older.id)));
        let rule = wanted.symmetric_difference(&in_force).next()?;
        Some(format!("{} the rule \"{rule}\"", if wanted.contains(rule) { "does not have" } else { "has" }))
    }
}

/// The rules as a user writes them. Whether a name is resolved as a network's depends on what exists at the time.
fn rule_texts(rules: &[Rule]) -> BTreeSet<String> {
    rules.iter().map(|rule| Vec::from_iter(rule.to_string().split(' ').map(bare_target)).join(" ")).into_set()
}

#[cfg(test)]
mod tests {
    use vxmesh_controlplane::tables::NewNetwork;

    use super::*;
    use crate::engine::docker::state::provide_network;

    /// Reads words such as `internal`, `encrypted=true` and `10.9.0.0/24`.
    fn settings(name: &str, words: &str) -> NetworkSettings {
        let options = words.split(' ').filter_map(|word| word.split_once('='));
        NetworkSettings {
            name: name.to_owned(),
            internal: words.contains("internal"),
            options: options.map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
            subnets: words.split(' ').filter_map(|word| word.parse().ok()).collect(),
        }
    }

    #[tokio::test]
    async fn an_older_network_stands_in_only_if_it_has_what_the_user_asks_for() {
        let cases = [
            ("", "10.201.0.0/24", None),
            ("", "encrypted=false multicast=false com.docker.network.bridge.name=br0", None),
            ("encrypted= internal", "encrypted=true internal", None),
            ("multicast=true com.docker.network.driver.mtu=1300", "", None),
            ("allow=a.org,db:5432,host", "allow=host,db:5432,a.org", None),
            ("", "com.docker.network.driver.overlay.vxlanid_list=77,vxmesh:0a", None),
            ("", "encrypted=true", Some("is not encrypted")),
            ("encrypted=true", "", Some("is encrypted")),
            ("", "internal", Some("is not internal")),
            ("internal", "", Some("is internal")),
            ("", "multicast=true", Some("does not have the option multicast=true")),
            ("", "com.docker.network.driver.mtu=1300", Some("mtu=1300")),
            ("", "com.docker.network.driver.overlay.vxlanid_list=77", Some("has VNI")),
            ("", "fd00:9::/64", Some("does not have the subnet fd00:9::/64")),
            ("", "deny=private", Some("does not have the rule \"deny private\"")),
            ("allow=a.org,b.org", "allow=a.org", Some("has the rule \"allow b.org\"")),
            ("allow=db", "allow-ingress=db", Some("the rule")),
        ];
        let dir = tempfile::tempdir().unwrap();
        let (control, _events) = crate::daemon::tests::control(dir.path());

        for (number, (older, wanted, expected)) in cases.into_iter().enumerate() {
            let name = format!("net{number}");
            let NetworkSettings { internal, options, .. } = settings(&name, older);
            let subnets = vec![format!("10.201.{number}.0/24").parse().unwrap()];
            let new = NewNetwork { name: name.clone(), internal, options, subnets, ..NewNetwork::default() };
            let creator = control.clone();
            crate::host::error::blocking(move || provide_network(&creator, &number.to_string(), new)).await.unwrap();

            let refusal = control.read_node(|node, _| settings(&name, wanted).refusal(node));
            assert_eq!(refusal.is_some(), expected.is_some(), "{older} -> {wanted}: {refusal:?}");
            assert!(refusal.unwrap_or_default().contains(expected.unwrap_or_default()), "{older} -> {wanted}");
        }
    }
}
