//! Finds the endpoint that a user means: by its name first, then by an alias or its service, and last by its id.

use vxmesh_datapath::core::Now;

use super::NodeState;
use crate::compact::CollectBTree;
use crate::tables::shown_name::stands_for;
use crate::tables::{EndpointRecord, Refusal, listed};

/// Lists print this many digits of an id. A shorter word, such as `db`, begins some id by chance.
pub(super) const SHORT_ID_DIGITS: usize = 12;

impl NodeState {
    /// The endpoint with this name, id or unambiguous prefix of an id.
    ///
    /// The tables take any unknown word for a prefix, so `detach db` could hit a stranger whose id begins with `db`.
    /// This refuses such a match if the word is also an alias, or the name of a container on a silent host.
    pub fn endpoint(&self, now: Now, reference: &str) -> Result<&EndpointRecord, Refusal> {
        let is_name_of = |endpoint: &EndpointRecord| endpoint.name.eq_ignore_ascii_case(reference);
        let table_match = self.tables.endpoint(reference);
        if table_match.as_ref().is_ok_and(|endpoint| is_name_of(endpoint)) {
            return table_match;
        }

        // The tables lack the containers of silent hosts, so whatever they have found is another container.
        if let Some((host, absent)) = self.endpoints_of_silent_nodes(now).find(|(_, endpoint)| is_name_of(endpoint)) {
            return Err(match table_match {
                Ok(_) => {
                    Refusal::NotFound(format!("endpoint {} is on host {host}, which does not answer", absent.name))
                }
                // There is no wrong match to prevent, and callers tell "not found" from "ambiguous" by this error.
                Err(refusal) => refusal,
            });
        }

        // Two more kinds of reference win over an alias. One is an id that is too long to match by chance. The other is
        // a name that several networks have, or that is written as `top` prints it, such as `NAME.NETWORK`.
        let is_long_id = table_match.is_ok() && reference.len() >= SHORT_ID_DIGITS;
        let is_endpoint_name = !self.tables.endpoints_named(reference).is_empty();
        if is_long_id || is_endpoint_name {
            return table_match;
        }

        // What remains is a short prefix of an id, or no match at all.
        match self.alias_refusal(now, reference) {
            Some(refusal) => Err(refusal),
            None => table_match,
        }
    }

    /// As [`NodeState::endpoint`], but a name that one container has on several networks stands for all its endpoints.
    pub fn endpoints_meant(&self, now: Now, reference: &str) -> Result<Vec<&EndpointRecord>, Refusal> {
        let named = self.tables.endpoints_named(reference);
        match named.split_first() {
            Some((first, others)) if others.iter().all(|e| self.is_same_container(first, e)) => Ok(named),
            _ => self.endpoint(now, reference).map(|endpoint| vec![endpoint]),
        }
    }

    /// The endpoints that have `alias`, by themselves or through their service, including those of silent hosts.
    /// `ALIAS.NETWORK` selects one network.
    pub fn endpoints_with_alias(&self, now: Now, alias: &str) -> Vec<EndpointRecord> {
        let present = self.tables.endpoints().filter(|endpoint| self.has_alias(endpoint, alias));
        let away = self.endpoints_of_silent_nodes(now).map(|(_, endpoint)| endpoint);
        present.cloned().chain(away.filter(|endpoint| self.has_alias(endpoint, alias))).collect()
    }

    fn has_alias(&self, endpoint: &EndpointRecord, alias: &str) -> bool {
        let Some(network) = self.tables.network_of(endpoint) else { return false };
        let service = endpoint.service.iter().filter_map(|membership| self.tables.get_service(&membership.service));
        let of_service = service.flat_map(|service| service.aliases_on(&network.id).iter().chain([&service.name]));
        endpoint.aliases.iter().chain(of_service).any(|name| stands_for(alias, name, &network.name))
    }

    /// Whether `reference` may be taken for an endpoint's id. An alias or a service's name wins over a short prefix.
    pub fn may_be_endpoint_id(&self, now: Now, reference: &str) -> bool {
        reference.len() >= SHORT_ID_DIGITS || self.alias_refusal(now, reference).is_none()
    }

    /// If `reference` is an alias or a service's name, the error of a command that needs an endpoint's own name.
    fn alias_refusal(&self, now: Now, reference: &str) -> Option<Refusal> {
        let names = self.endpoints_with_alias(now, reference).into_iter().map(|endpoint| endpoint.name).into_set();
        let meaning = match self.tables.services_called(reference).next() {
            None if names.is_empty() => return None,
            Some(service) if names.is_empty() => format!("service {}, which has no containers", service.name),
            _ => format!("{}; use a container's own name", listed(names)),
        };
        Some(Refusal::NotFound(format!("there is no endpoint {reference:?}: that name refers to {meaning}")))
    }
}
