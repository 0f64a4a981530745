//! A container, service, gateway or host, with all that a filter can ask for.

use std::hash::{Hash, Hasher};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use vxmesh_controlplane::tables::EndpointRecord;
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::connections::LocalEndpointKey;
use vxmesh_datapath::core::policy::Labels;

use crate::api::{Party, PartyKind};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NamedParty {
    pub(super) party: Party,
    /// Whether some node reports the connections that this party opens.
    pub(super) is_watched: bool,
    /// See [`crate::api::Workloads`].
    pub(super) workload: Option<String>,
    pub(super) aliases: Vec<String>,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) labels: Option<Arc<Labels>>,
    /// For a local endpoint, the id of its container's oldest one.
    pub(super) container_id: Option<String>,
    /// For a local endpoint.
    pub(super) tap: Option<LocalEndpointKey>,
    /// For the sender of DNS queries, which is a whole container: its networks besides that of `party`.
    pub(super) other_networks: Vec<String>,
}

/// Each link is hashed each second, and the party tells them apart well enough.
impl Hash for NamedParty {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.party.hash(state);
    }
}

impl NamedParty {
    /// A party of which nothing else is known.
    pub(super) fn of(party: Party, is_watched: bool) -> NamedParty {
        let workload = if party.kind == PartyKind::Service { Some(party.name.clone()) } else { party.service.clone() };
        NamedParty {
            party,
            is_watched,
            workload,
            aliases: Vec::new(),
            addresses: Vec::new(),
            labels: None,
            container_id: None,
            tap: None,
            other_networks: Vec::new(),
        }
    }

    /// Adds what an endpoint's record says.
    pub(super) fn with_record(self, endpoint: &EndpointRecord, labels: Option<Arc<Labels>>) -> NamedParty {
        let workload = self.workload.or_else(|| compose_service(&endpoint.name, &endpoint.aliases).map(str::to_owned));
        NamedParty {
            workload,
            aliases: endpoint.aliases.clone(),
            addresses: endpoint.addresses.clone(),
            labels,
            ..self
        }
    }

    /// Adds the names of another endpoint of the same container.
    pub(super) fn join(&mut self, other: &NamedParty) {
        let names = [&other.party.name].into_iter().chain(&other.party.id).chain(&other.workload).chain(&other.aliases);
        self.aliases.extend(names.cloned());
        self.addresses.extend(&other.addresses);
        if let Some(more) = &other.labels {
            Arc::make_mut(self.labels.get_or_insert_default()).extend(Labels::clone(more));
        }
        self.other_networks.extend(other.party.network.clone());
    }
}

/// A party with nothing but a name.
pub(super) fn bare(kind: PartyKind, name: String) -> Party {
    Party { kind, name, id: None, network: None, node_name: None, service: None }
}

/// A time of the data plane's clock in RFC 3339. `epoch` is that clock's zero.
pub(super) fn timestamp(epoch: SystemTime, at: Now) -> String {
    humantime::format_rfc3339_millis((epoch + at).max(SystemTime::UNIX_EPOCH)).to_string()
}

/// `shop-web` of a container `shop-web-2` with the alias `web`. Compose and podman-compose name replicas so.
fn compose_service<'a>(name: &'a str, aliases: &[String]) -> Option<&'a str> {
    const SEPARATORS: [char; 2] = ['-', '_'];
    let (stem, replica) = name.rsplit_once(SEPARATORS)?;
    replica.parse::<u32>().ok()?;

    let mut projects = aliases.iter().filter_map(|alias| stem.strip_suffix(alias.as_str()));
    if projects.any(|project| project.ends_with(SEPARATORS)) { Some(stem) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_of_compose_have_their_project_and_service_as_workload() {
        let of = |name, alias: &str| compose_service(name, &[name.to_owned(), alias.to_owned()]);
        assert_eq!(of("my-shop-web-api-12", "web-api"), Some("my-shop-web-api"));
        assert_eq!(of("shop_web_1", "web"), Some("shop_web"));
        assert_eq!([of("shop-web-1", "db"), of("shop-web-old", "web"), of("shopweb-1", "web")], [None; 3]);
    }
}
