//! Finds the subjects of rules as people name them.

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::policy::{Peer, Ports, Subject, Target};

use super::NodeState;
use crate::compact::OrderBy;
use crate::tables::{EndpointRecord, Id, Refusal, listed};

/// A shorter word, such as `db`, is more likely a mistaken name than the beginning of an id.
const MIN_SUBJECT_ID_DIGITS: usize = 8;

impl NodeState {
    /// Resolves what a user has typed to the subjects that firewall rules can be attached to. `text` is a label
    /// (`KEY=VALUE`), a name with its kind (`service:web`), or a bare name. A container yields one subject for each of
    /// its endpoints, that is for each of its networks. Fails if nothing matches, or if a bare name matches several
    /// kinds.
    pub fn find_subjects(&self, now: Now, text: &str) -> Result<Vec<Subject>, Refusal> {
        let text = text.trim();
        if text.contains('=') {
            return Ok(vec![label_subject(text)?]);
        }

        // A bare name gets the empty kind, which is looked up among containers, services and networks alike.
        let (kind, name) = text.split_once(':').unwrap_or(("", text));
        let mut found = Vec::new();
        let may_be_container = matches!(kind, "" | "container" | "endpoint" | "name");
        if may_be_container && let Some(subjects) = self.container_subjects(now, name)? {
            found.push(("container", subjects));
        }
        if matches!(kind, "" | "service")
            && let Some(subject) = self.service_subject(name)?
        {
            found.push(("service", vec![subject]));
        }
        if matches!(kind, "" | "network")
            && let Some(subject) = self.network_subject(name)?
        {
            found.push(("network", vec![subject]));
        }

        if found.len() > 1 {
            let forms: Vec<String> = found.iter().map(|(kind, _)| format!("{kind}:{name}")).collect();
            return Err(Refusal::Conflict(format!("{name} is ambiguous: use {}", forms.join(" or "))));
        }
        found.pop().map(|(_, subjects)| subjects).ok_or_else(|| self.unknown_subject_error(text))
    }

    /// The other endpoints of a subject's container. Its host repeats a change of one endpoint's rules on them, but
    /// after an absence it would take another's older rule for the news.
    pub fn sibling_subjects(&self, now: Now, subject: &Subject) -> Vec<Subject> {
        let Subject::Endpoint(id) = subject else { return Vec::new() };
        let away: Vec<EndpointRecord> = self.endpoints_of_silent_nodes(now).map(|(_, endpoint)| endpoint).collect();
        let Some(own) = self.tables.get_endpoint(id).or_else(|| away.iter().find(|e| e.id == *id)) else {
            return Vec::new();
        };

        let others = self.tables.endpoints().chain(&away).filter(|other| other.id != *id);
        let siblings = others.filter(|other| self.counts_as_one_container(own, other));
        siblings.map(|sibling| Subject::Endpoint(sibling.id)).collect()
    }

    /// As [`NodeState::sibling_subjects`], for the endpoints that are in the tables.
    pub fn sibling_endpoints(&self, own: &EndpointRecord) -> impl Iterator<Item = &EndpointRecord> {
        self.tables.endpoints().filter(move |other| other.id != own.id && self.counts_as_one_container(own, other))
    }

    /// The endpoints of the one container that `name` stands for. Fails if it stands for several containers.
    /// Containers on hosts that do not answer count too: their rules wait for them.
    fn container_subjects(&self, now: Now, name: &str) -> Result<Option<Vec<Subject>>, Refusal> {
        let away: Vec<EndpointRecord> = self.endpoints_of_silent_nodes(now).map(|(_, endpoint)| endpoint).collect();
        let all = self.tables.endpoints().chain(&away);
        let may_be_id = self.may_be_endpoint_id(now, name);
        let mut matches: Vec<_> = all.filter(|endpoint| self.refers_to_endpoint(name, may_be_id, endpoint)).collect();
        matches.order_by_key(|endpoint| endpoint.id);
        matches.dedup_by_key(|endpoint| endpoint.id);

        let Some((first, others)) = matches.split_first() else { return Ok(None) };
        if others.iter().all(|other| self.counts_as_one_container(first, other)) {
            return Ok(Some(matches.iter().map(|endpoint| Subject::Endpoint(endpoint.id)).collect()));
        }

        let choices = listed(matches.iter().map(|endpoint| self.unambiguous_name(endpoint)));
        Err(Refusal::Conflict(format!(
            "{name} matches several containers: use one of {choices}, or give them a common label"
        )))
    }

    /// The service that `name` stands for, if any. Fails if it stands for several.
    fn service_subject(&self, name: &str) -> Result<Option<Subject>, Refusal> {
        if !self.tables.services().any(|service| refers_to(name, &service.name, &service.id)) {
            return Ok(None);
        }
        Ok(Some(Subject::Service(self.tables.service(name)?.id)))
    }

    /// The network that `name` stands for, if any. Fails if it stands for several.
    fn network_subject(&self, name: &str) -> Result<Option<Subject>, Refusal> {
        if !self.tables.networks().any(|network| refers_to(name, &network.name, &network.id)) {
            return Ok(None);
        }
        Ok(Some(Subject::Network(self.tables.network(name)?.id)))
    }

    /// Whether `reference` is an endpoint's name or id, the engine's id of its container, or `NAME.NETWORK`.
    fn refers_to_endpoint(&self, reference: &str, may_be_id: bool, endpoint: &EndpointRecord) -> bool {
        let is_engine_id = reference.len() >= MIN_SUBJECT_ID_DIGITS
            && endpoint.container.as_ref().is_some_and(|id| id.starts_with(reference));
        let is_id = is_engine_id || is_id_prefix(reference, &endpoint.id);
        if endpoint.name.eq_ignore_ascii_case(reference) || (may_be_id && is_id) {
            return true;
        }

        let Some((name, rest)) = reference.split_at_checked(endpoint.name.len()) else { return false };
        let Some(network_name) = rest.strip_prefix('.') else { return false };
        name.eq_ignore_ascii_case(&endpoint.name)
            && self.tables.network_of(endpoint).is_some_and(|network| network_name.eq_ignore_ascii_case(&network.name))
    }

    /// `NAME.NETWORK (ID)`.
    fn unambiguous_name(&self, endpoint: &EndpointRecord) -> String {
        let network = self.tables.network_of(endpoint).map_or("", |network| &network.name);
        format!("{}.{network} ({})", endpoint.name, endpoint.id.short())
    }

    fn unknown_subject_error(&self, text: &str) -> Refusal {
        let mut aliased: Vec<&str> = Vec::new();
        for endpoint in self.tables.endpoints() {
            if endpoint.aliases.iter().any(|alias| alias.eq_ignore_ascii_case(text)) {
                aliased.push(&endpoint.name);
            }
        }

        Refusal::NotFound(match aliased.is_empty() {
            true => format!(
                "there is no container, service or network {text:?}: see `vxmesh endpoint ls`, or use a label \
                 (KEY=VALUE) to match future containers"
            ),
            false => format!(
                "{text} is only an alias of {}: use the container's name, or use a label (KEY=VALUE) to match several \
                 containers",
                listed(aliased)
            ),
        })
    }

    /// The endpoints that obey a subject's rules.
    pub fn endpoints_obeying<'a>(&'a self, subject: &'a Subject) -> Vec<&'a EndpointRecord> {
        let tables = &self.tables;
        match subject {
            Subject::Endpoint(id) => tables.get_endpoint(id).into_iter().collect(),
            Subject::Service(id) => tables.backends_of(id).collect(),
            Subject::Network(id) => tables.endpoints_of(id).collect(),
            Subject::Label(key, value) => tables
                .endpoints()
                .filter(|endpoint| tables.labels_of(&endpoint.id).and_then(|labels| labels.get(key)) == Some(value))
                .collect(),
        }
    }
}

/// The subject for `KEY=VALUE`.
fn label_subject(text: &str) -> Result<Subject, Refusal> {
    match text.parse().map_err(Refusal::Invalid)? {
        Target { peer: Peer::Label(key, value), ports: Ports::ALL } => Ok(Subject::Label(key, value)),
        _ => {
            Err(Refusal::Invalid(format!("the subject {text:?} ends in what looks like a port: choose another label")))
        }
    }
}

/// Whether `reference` is this name, or enough of this id.
fn refers_to(reference: &str, name: &str, id: &Id) -> bool {
    name.eq_ignore_ascii_case(reference) || is_id_prefix(reference, id)
}

fn is_id_prefix(reference: &str, id: &Id) -> bool {
    reference.len() >= MIN_SUBJECT_ID_DIGITS && id.begins_with(reference)
}
