//! The reattach record of a container, in memory and on disk.
//!
//! [`StoredReattach`] and [`StoredAttachRequest`] are the format on disk. A new field needs a default.

use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use vxmesh_controlplane::node::ContainerIdentity;
use vxmesh_datapath::core::policy::{Labels, Rule, RuleSpec};
use vxmesh_datapath::wire::mac::Mac;

use crate::api::{self, Bandwidth, GuestAddress, Published, Sandbox};

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(from = "StoredReattach", into = "StoredReattach")]
pub(in crate::daemon) struct ReattachRecord {
    /// Reattaches the container with its original name and addresses.
    pub(super) request: api::Attach,
    pub(super) labels: Labels,
    pub(super) rules: Vec<RuleSpec>,
    pub(super) rate: Bandwidth,
    /// The container's cgroup. `None` if its namespace is found by path.
    pub(super) cgroup: Option<PathBuf>,
    /// Why the last attempt to reattach failed.
    pub(super) refused: Option<String>,
    /// The endpoint's rules when `rules` was last made of them.
    pub(super) seen_rules: Option<Vec<Rule>>,
    /// Whether the disk has refused the last change.
    pub(super) is_unsaved: bool,
}

impl ReattachRecord {
    pub(super) fn new(whole: api::AttachWithPolicy, cgroup: Option<PathBuf>) -> ReattachRecord {
        let api::AttachWithPolicy { endpoint: request, labels, rules, rate, .. } = whole;
        ReattachRecord { request, labels, rules, rate, cgroup, refused: None, seen_rules: None, is_unsaved: false }
    }

    pub(super) fn has_policy(&self) -> bool {
        !(self.labels.is_empty() && self.rules.is_empty() && self.rate.is_unlimited())
    }

    /// `None` only for a damaged record: the stored request has the network's id and the endpoint's name.
    pub(super) fn identity(&self) -> Option<ContainerIdentity<'_>> {
        let api::Attach { network, name, container, .. } = &self.request;
        let network = serde_json::from_value(network.as_str().into()).ok()?;
        Some(ContainerIdentity::new(network, name.as_ref()?, container.as_deref(), None))
    }

    pub(super) fn is_for(&self, container: ContainerIdentity<'_>) -> bool {
        self.identity().is_some_and(|own| own.is(container))
    }
}

#[derive(Serialize, Deserialize)]
struct StoredReattach {
    request: StoredAttachRequest,
    cgroup: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    allowed: Vec<IpNet>,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    labels: Labels,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    rules: Vec<RuleSpec>,
    #[serde(default, skip_serializing_if = "Bandwidth::is_unlimited")]
    rate: Bandwidth,
}

/// The stored part of an attach request. Its fields keep their names, whatever becomes of the API's.
#[derive(Serialize, Deserialize)]
struct StoredAttachRequest {
    network: String,
    sandbox: Sandbox,
    #[serde(default)]
    name: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    default_name: Option<String>,
    #[serde(default)]
    ifname: Option<String>,
    #[serde(default)]
    ips: Vec<IpAddr>,
    #[serde(default)]
    mac: Option<Mac>,
    #[serde(default)]
    aliases: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    service: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    weight: Option<u16>,
    #[serde(default)]
    resolv_conf: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    container: Option<String>,
    #[serde(default)]
    published: Vec<Published>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    guest: Option<GuestAddress>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    follow: bool,
}

impl From<StoredReattach> for ReattachRecord {
    fn from(StoredReattach { request, cgroup, allowed, labels, rules, rate }: StoredReattach) -> ReattachRecord {
        // Not stored: `descriptor` was only valid in the caller's process, and `owner` applies only to VMs.
        let request = api::Attach {
            network: request.network,
            sandbox: request.sandbox,
            name: request.name,
            default_name: request.default_name,
            ifname: request.ifname,
            ips: request.ips,
            mac: request.mac,
            aliases: request.aliases,
            service: request.service,
            weight: request.weight,
            resolv_conf: request.resolv_conf,
            container: request.container,
            published: request.published,
            guest: request.guest,
            follow: request.follow,
            allowed,
            ..Default::default()
        };
        ReattachRecord::new(api::AttachWithPolicy { labels, rules, rate, ..request.into() }, cgroup)
    }
}

impl From<ReattachRecord> for StoredReattach {
    fn from(ReattachRecord { request, labels, rules, rate, cgroup, .. }: ReattachRecord) -> StoredReattach {
        // Without `..`, a new field of the request does not compile until it is stored or ignored here.
        let api::Attach {
            network,
            sandbox,
            name,
            default_name,
            ifname,
            ips,
            mac,
            aliases,
            service,
            weight,
            resolv_conf,
            container,
            published,
            guest,
            follow,
            allowed,
            descriptor: _,
            owner: _,
            multi_queue: _,
            origin: _,
            backing: _,
        } = request;

        StoredReattach {
            request: StoredAttachRequest {
                network,
                sandbox,
                name,
                default_name,
                ifname,
                ips,
                mac,
                aliases,
                service,
                weight,
                resolv_conf,
                container,
                published,
                guest,
                follow,
            },
            cgroup,
            allowed,
            labels,
            rules,
            rate,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_record_is_written_as_it_was_read_and_unknown_fields_are_ignored() {
        let text = concat!(
            r#"{"request":{"network":"77b8583d","sandbox":{"netns":"job"},"name":"job","ifname":null,"#,
            r#""ips":["10.0.0.2"],"mac":"02:42:0a:00:00:02","aliases":[],"resolv_conf":null,"#,
            r#""published":[],"follow":true},"cgroup":null}"#,
        );
        let followed: ReattachRecord = serde_json::from_str(text).unwrap();
        assert_eq!(followed.request.name.as_deref(), Some("job"));
        assert!(followed.request.follow);
        assert_eq!(serde_json::to_string(&followed).unwrap(), text);
        let later = text.replace(r#""follow":true"#, r#""follow":true,"speed":9"#);
        assert_eq!(serde_json::from_str::<ReattachRecord>(&later).unwrap().request, followed.request);
    }
}
