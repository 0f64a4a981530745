//! Finds the container that a user means by the name or the id that its engine shows.

use vxmesh_datapath::core::Now;

use super::NodeState;
use crate::compact::CollectBTree;
use crate::tables::{EndpointLocation, EndpointRecord, Refusal, listed};

impl NodeState {
    /// All endpoints of the container that `reference` means. A name is that of this host's container if there is one,
    /// as for `docker stop`: Compose gives replicas on two hosts the same name. An endpoint's name or id works too.
    pub fn container_meant(&self, now: Now, reference: &str) -> Result<Vec<&EndpointRecord>, Refusal> {
        let with = |is_meant: &dyn Fn(&EndpointRecord) -> bool| -> Option<Vec<&EndpointRecord>> {
            Some(self.tables.endpoints().filter(|it| is_meant(it)).collect()).filter(|found: &Vec<_>| !found.is_empty())
        };
        let has_name = |endpoint: &EndpointRecord| self.container_name(endpoint) == reference;
        // A word such as `db` begins some id by chance.
        let may_be_id = !reference.is_empty() && self.may_be_endpoint_id(now, reference);
        let has_id =
            |it: &EndpointRecord| may_be_id && it.container.as_ref().is_some_and(|id| id.starts_with(reference));

        let by_engine = with(&|it| it.holder == EndpointLocation::Here && has_name(it))
            .or_else(|| with(&has_name))
            .or_else(|| with(&has_id));
        let found = match by_engine.map_or_else(|| self.endpoints_meant(now, reference), Ok) {
            // The refusal of an alias says which containers have it.
            Err(Refusal::NotFound(_)) if may_be_id => {
                return Err(Refusal::NotFound(format!(
                    "no running container {reference:?} is on a vxmesh network of a host that answers: see `vxmesh \
                     endpoint ls --all`"
                )));
            }
            found => found?,
        };

        let first = found[0];
        if !found.iter().all(|other| self.counts_as_one_container(first, other)) {
            let ids = found.iter().map(|it| it.container.as_ref().map_or(it.id.short(), |id| format!("{id:.12}")));
            return Err(Refusal::Conflict(format!(
                "{reference:?} refers to several containers: use one of the ids {}",
                listed(ids.into_set())
            )));
        }
        Ok(self.tables.endpoints().filter(|other| self.counts_as_one_container(first, other)).collect())
    }

    /// The name that an endpoint's container has in its engine. If a service or another endpoint has taken that name,
    /// the endpoint is called by its short id.
    pub fn container_name<'a>(&'a self, endpoint: &'a EndpointRecord) -> &'a str {
        if let Some(backend) = self.labelled_backend(&endpoint.id) {
            return &backend.name;
        }
        endpoint.aliases.first().filter(|_| endpoint.name == endpoint.id.short()).unwrap_or(&endpoint.name)
    }
}
