//! Compares what a user has asked of a new network with the cluster's older network of the same name.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::{NodeState, rule_spelling};
use vxmesh_controlplane::tables::{AddressAllocator, NetworkOption, NetworkRecord};
use vxmesh_datapath::core::ipam::overlap;
use vxmesh_datapath::core::policy::{Rule, Subject};

use super::options;

/// A network without Swarm, as its user has described it. It is stored, so a new field needs a default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NetworkSettings {
    pub(crate) name: String,
    pub(crate) internal: bool,
    /// As typed, with the rules.
    pub(crate) options: BTreeMap<String, String>,
    /// Without automatic ones.
    pub(crate) subnets: Vec<IpNet>,
}

impl NetworkSettings {
    /// The error for the user, if the cluster has a different network of this name.
    pub(crate) fn refusal(&self, node: &NodeState) -> Option<String> {
        let mut standalone = node.tables.networks().filter(|network| network.allocator == AddressAllocator::Vxmesh);
        let older = standalone.find(|network| network.name.eq_ignore_ascii_case(&self.name))?;
        Some(already_exists(older, &self.difference(node, older)?))
    }

    /// The error for the user, if `other` has one of the subnets.
    pub(crate) fn subnet_taken_by(&self, other: &NetworkRecord) -> Option<String> {
        self.subnets.iter().find_map(|net| {
            let taken = other.pools.iter().find(|pool| overlap(pool.net, *net))?.net;
            Some(format!("subnet {net} overlaps {taken} of network {}: choose another subnet", other.name))
        })
    }

    /// Why `older` cannot stand in for this network, such as "is not encrypted". Encryption, `internal` and the rules
    /// among the options must be equal. Anything else counts only if the user has named it.
    pub(crate) fn difference(&self, node: &NodeState, older: &NetworkRecord) -> Option<String> {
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
            let is_equal = NetworkOption::parse(key).is_some_and(|option| match option {
                NetworkOption::Encrypted | NetworkOption::Multicast => {
                    option.is_on(&wanted.options) == option.is_on(&older.options)
                }
                NetworkOption::Mtu => {
                    older.options.get(key) == Some(value)
                        || value.parse().is_ok_and(|mtu| node.tables.has_mtu(older, mtu))
                }
            });
            if !is_equal {
                return Some(format!("does not have the option {key}={value}"));
            }
        }

        // The VNI in the daemon's own offer is automatic.
        if options::offered_id(&self.options).is_none() && vni.is_some_and(|vni| vni != older.vni) {
            return Some(format!("has VNI {}", older.vni));
        }
        if let Some(subnet) = self.subnets.iter().find(|net| !has_subnet(older, **net)) {
            return Some(format!("does not have the subnet {subnet}"));
        }

        let wanted = rule_texts(&node.resolve_rules(&rules).ok()?);
        let in_force = rule_texts(node.tables.rules_of(&Subject::Network(older.id)));
        let declared = node.declared_rules(older);
        // What `vxmesh policy` has added or removed is no difference, and neither is a file that has caught up with it.
        if let Some(added) = wanted.difference(&declared).find(|rule| !in_force.contains(*rule)) {
            return Some(format!("does not have the rule \"{added}\""));
        }
        let removed = declared.difference(&wanted).find(|rule| in_force.contains(*rule))?;
        Some(format!("has the rule \"{removed}\""))
    }

    /// As [`NetworkSettings::difference`], for a rule of `older` that the user has deleted since the `previous`
    /// description. If the rule came from `vxmesh policy` and was then copied into the file, only that tells.
    pub(crate) fn deleted_rule(
        &self,
        node: &NodeState,
        older: &NetworkRecord,
        previous: &NetworkSettings,
    ) -> Option<String> {
        let [wanted, previous] = [self, previous].map(|settings| {
            let (_, rules) = options::translate(&mut settings.options.clone()).ok()?;
            Some(rule_texts(&node.resolve_rules(&rules).ok()?))
        });
        let in_force = rule_texts(node.tables.rules_of(&Subject::Network(older.id)));
        let deleted = previous?.difference(&wanted?).find(|rule| in_force.contains(*rule)).cloned()?;
        Some(format!("has the rule \"{deleted}\", which `vxmesh policy ls` lists and `vxmesh policy rm ID` removes"))
    }
}

/// The error for a new network that cannot replace `older`.
pub(crate) fn already_exists(older: &NetworkRecord, difference: &str) -> String {
    format!(
        "network {name} already exists in the cluster, but {difference}: to change it, remove its containers on all \
         hosts (for example with `docker compose down`), then run `vxmesh network rm {name}` and try again",
        name = older.name
    )
}

pub(crate) fn has_subnet(network: &NetworkRecord, net: IpNet) -> bool {
    network.pools.iter().any(|pool| pool.net == net)
}

/// Whether a container on `newer` would escape a rule of its namesake `older`, or of a service on `older`. Rules from
/// the options with which `older` was created do not count. Rules that have not reached this host yet do.
pub(crate) fn escapes_rules(node: &NodeState, newer: &NetworkRecord, older: &NetworkRecord) -> bool {
    // On `newer`, a labelled container would not join such a service, and so would start without its rules.
    let mut left_behind = node.tables.services().filter(|it| it.is_on(&older.id) && !it.is_on(&newer.id));
    if left_behind.any(|service| node.tables.has_enforced_rules(&Subject::Service(service.id))) {
        return true;
    }

    let subject = Subject::Network(older.id);
    let enforced = rule_texts(node.tables.rules_of(&subject).iter().filter(|rule| !rule.dry_run));
    let of_newer = rule_texts(node.tables.rules_of(&Subject::Network(newer.id)));
    let from_creation_options = node.declared_rules(older);
    let mut added_by_command = enforced.difference(&from_creation_options);
    node.tables.awaits_rules(&subject) || added_by_command.any(|rule| !of_newer.contains(rule))
}

fn rule_texts<'a>(rules: impl IntoIterator<Item = &'a Rule>) -> BTreeSet<String> {
    rules.into_iter().map(rule_spelling).into_set()
}

#[cfg(test)]
mod tests {
    use vxmesh_controlplane::tables::{Id, NewNetwork, ServiceCreate};

    use super::*;
    use crate::engine::docker::ids::DockerNetworkId;
    use crate::engine::docker::state::provide_network;
    use crate::engine::docker::swarm_testing::{Cluster, NODE_TIME};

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

    #[test]
    fn a_namesake_without_the_older_networks_service_escapes_that_services_rules() {
        let mut cluster = Cluster::new(1);
        let new =
            NewNetwork { name: "shop".into(), subnets: vec!["10.1.0.0/24".parse().unwrap()], ..Default::default() };
        let older = cluster.create_network(0, "shop", &new);
        let newer = NetworkRecord { id: Id([9; 32]), ..older.clone() };
        let node = &mut cluster.nodes[0];

        let web = ServiceCreate { name: "web".into(), ..Default::default() };
        let web = web.record(Id([5; 32]), String::new(), vec![older.id]);
        node.provide_service(NODE_TIME, &web, &BTreeMap::new()).unwrap();
        node.update_tables(NODE_TIME);
        assert!(!escapes_rules(node, &newer, &older));

        node.set_rules(NODE_TIME, &Subject::Service(web.id), &["deny private".parse().unwrap()]).unwrap();
        node.update_tables(NODE_TIME);
        assert!(escapes_rules(node, &newer, &older));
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
            // The rules in force, then the file from which the network was created.
            ("deny=private;", "", None),
            ("deny=private;", "deny=private", None),
            (";deny=private", "deny=private", None),
            (";deny=private", "", None),
            ("deny=private;", "deny=a.org", Some("does not have the rule \"deny a.org\"")),
        ];
        let dir = tempfile::tempdir().unwrap();
        let (control, _events) = crate::daemon::tests::control(dir.path());

        for (number, (older, wanted, expected)) in cases.into_iter().enumerate() {
            let name = format!("net{number}");
            let (in_force, file) = older.split_once(';').unwrap_or((older, older));
            let NetworkSettings { internal, options, .. } = settings(&name, in_force);
            let declared = settings(&name, file).options.into_iter();
            let labels = declared.map(|(key, value)| (format!("vxmesh.option.{key}"), value)).collect();
            let subnets = vec![format!("10.201.{number}.0/24").parse().unwrap()];
            let new = NewNetwork { name: name.clone(), internal, options, subnets, labels, ..NewNetwork::default() };
            let creator = control.clone();
            crate::host::thread_pools::blocking(move || {
                provide_network(&creator, &DockerNetworkId::new(number.to_string()), new)
            })
            .await
            .unwrap();

            let refusal = control.read_node(|node, _| settings(&name, wanted).refusal(node));
            assert_eq!(refusal.is_some(), expected.is_some(), "{older} -> {wanted}: {refusal:?}");
            assert!(refusal.unwrap_or_default().contains(expected.unwrap_or_default()), "{older} -> {wanted}");
        }
    }
}
