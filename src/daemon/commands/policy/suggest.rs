//! `policy suggest`: turns what a subject's containers have called into targets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use vxmesh_controlplane::tables::{Id, Refusal, Tables, listed};
use vxmesh_datapath::core::policy::{Direction, HOST_WORD, Peer, Ports, Subject, Target};
use vxmesh_datapath::wire::frame::protocol::{ICMP, TCP};
use vxmesh_datapath::wire::protocol::Protocol;

use crate::api::{self, Call, CallTarget};
use crate::daemon::Control;
use crate::daemon::shared::docker_bridge::leave_bridge;
use crate::host::error::Error;
use crate::host::thread_pools::blocking;

/// The queries that select a subject's containers in the observer's history.
struct SubjectClients {
    queries: Vec<api::FlowQuery>,
    /// The error for a subject that the tables do not know. It counts only if the history has nothing either.
    unknown: Option<Error>,
    /// What the history cannot have.
    warnings: BTreeSet<String>,
}

impl Control {
    /// Suggests targets for firewall rules from the recorded outgoing connections (*calls*) of the containers that
    /// `filter.subject` names. Targets whose calls have passed go into `targets`, and those whose calls were all
    /// refused into `refused`.
    pub(in crate::daemon) async fn suggest_policy(
        self: Arc<Self>,
        filter: api::PolicyFilter,
    ) -> Result<api::PolicySuggestions, Error> {
        let subject = filter.subject.ok_or_else(|| Error::invalid("suggestions need a subject: add ?subject=NAME"))?;
        let control = self.clone();
        let text = subject.clone();
        // `clients` has the queries that select the subject's containers in the traffic history.
        let clients = blocking(move || control.clients_of(&text)).await?;

        let mut passed = BTreeSet::new();
        let mut refused = BTreeSet::new();
        let mut short_names = BTreeSet::new();
        let mut warnings = clients.warnings;
        for query in clients.queries {
            let api::Calls { calls, is_complete, missing } = self.calls(query).await?;
            for call in &calls {
                let list = if call.refused { &mut refused } else { &mut passed };
                list.extend(target_of(call));

                // The call has reached an outside server by a name that no rule for a domain can express. A name
                // without a dot is listed apart, since in a rule it would mean a container.
                if let Some(name) = name_without_target(call) {
                    let target = Target { peer: Peer::Name(name.to_ascii_lowercase()), ports: ports_of(call) };
                    if is_short_name(&target) {
                        short_names.insert(target.to_string());
                    } else {
                        warnings.insert(format!("{name:?} is left out: it is not a valid name for a rule"));
                    }
                }
            }
            for node in &missing {
                warnings.insert(format!("host {} is left out: {}", node.node_name, node.reason));
            }
            if !is_complete {
                warnings.insert(format!(
                    "{subject} connected to more destinations than could be recorded: test the rules with --dry-run"
                ));
            }
        }

        // The history still has containers that were just removed, as after `docker run --rm`. So a subject that does
        // not exist is an error only if no calls were found either.
        if let Some(not_found) = clients.unknown
            && passed.is_empty()
            && refused.is_empty()
        {
            return Err(not_found);
        }
        Ok(api::PolicySuggestions {
            targets: passed.iter().map(Target::to_string).collect(),
            refused: refused.difference(&passed).map(Target::to_string).collect(),
            short_names: short_names.into_iter().collect(),
            warnings: warnings.into_iter().collect(),
        })
    }

    /// Selects a subject's containers in the observer's history. That still has those that were just removed, such as
    /// a trial run with `docker run --rm`, so an unknown name fails only if nothing is found.
    fn clients_of(&self, subject: &str) -> Result<SubjectClients, Error> {
        let subjects = match self.find_subjects(subject) {
            Err(unknown @ Error::Refused(Refusal::NotFound(_))) => {
                let query = api::FlowQuery { from: Some(subject.to_owned()), ..Default::default() };
                return Ok(SubjectClients { queries: vec![query], unknown: Some(unknown), warnings: BTreeSet::new() });
            }
            found => found?,
        };

        let enforcement = self.enforcement_for(&subjects);
        let mut bridged = self.bridged_among(&subjects);
        bridged.retain(|id| !enforcement.holds(id, Direction::Egress));
        let tables = &self.lock().node.tables;
        let queries = subjects.iter().filter_map(|subject| flow_query(tables, subject)).collect();
        Ok(SubjectClients { queries, unknown: None, warnings: bridge_warnings(tables, &bridged) })
    }
}

/// Says that the egress of the `bridged` endpoints is missing, in one warning for each remedy.
fn bridge_warnings(tables: &Tables, bridged: &BTreeSet<Id>) -> BTreeSet<String> {
    let mut names_by_remedy: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for endpoint in bridged.iter().filter_map(|id| tables.get_endpoint(id)) {
        names_by_remedy.entry(leave_bridge(tables, endpoint)).or_default().insert(&endpoint.name);
    }

    let mut warnings = BTreeSet::new();
    for (remedy, names) in names_by_remedy {
        let names = listed(names);
        warnings.insert(format!(
            "the IPv4 egress of {names} is left out, because it bypasses vxmesh on Docker's bridge: {remedy}"
        ));
    }
    warnings
}

/// The query for the flows that a subject has begun. `None` if the subject is gone.
fn flow_query(tables: &Tables, subject: &Subject) -> Option<api::FlowQuery> {
    let mut query = api::FlowQuery::default();
    match subject {
        Subject::Endpoint(id) => query.from = Some(id.to_string()),
        Subject::Service(id) => query.from = Some(tables.get_service(id)?.name.clone()),
        Subject::Network(id) => query.network = Some(tables.get_network(id)?.name.clone()),
        Subject::Label(..) => query.label = Some(tables.subject_name(subject)),
    }
    Some(query)
}

/// The target that would allow a call. A container chooses the names that it asks for, and people paste the result
/// into a shell, so only a target that reads back as itself passes.
fn target_of(call: &Call) -> Option<Target> {
    Some(Target { peer: peer_of(call), ports: ports_of(call) }).filter(reads_back)
}

fn reads_back(target: &Target) -> bool {
    target.to_string().parse::<Target>().is_ok_and(|read| read == *target)
}

/// The name of a server outside that was reached, if no rule by domain can have it.
fn name_without_target(call: &Call) -> Option<&str> {
    let (CallTarget::Domain(name) | CallTarget::PrivateDomain(name, _)) = &call.target else { return None };
    if !call.refused && target_of(call).is_none() { Some(name) } else { None }
}

/// Whether a target is a name without a dot, and would not open a port of the host.
fn is_short_name(target: &Target) -> bool {
    matches!(&target.peer, Peer::Name(name) if !name.contains('.') && name != HOST_WORD) && reads_back(target)
}

/// The narrowest peer for a call.
fn peer_of(call: &Call) -> Peer {
    match &call.target {
        CallTarget::Address(_) if call.is_own_host => Peer::Host,
        CallTarget::Address(ip) => Peer::Prefix((*ip).into()),
        CallTarget::Service(name) | CallTarget::Container(name) => Peer::Name(name.to_ascii_lowercase()),
        CallTarget::Domain(name) => Peer::Domain(name.to_ascii_lowercase()),
        // A rule by name alone opens no private address.
        CallTarget::PrivateDomain(name, ip) => {
            let domain = Peer::Domain(name.to_ascii_lowercase());
            Peer::DomainIn(domain.into(), (*ip).into())
        }
    }
}

fn ports_of(call: &Call) -> Ports {
    let protocol = match call.protocol.as_deref().map(str::to_ascii_lowercase) {
        Some(name) if name.starts_with("icmp") => Some(ICMP),
        Some(name) => Protocol::named(&name).map(Protocol::number),
        None => None,
    };

    let has_ports = protocol.is_some_and(|protocol| protocol != ICMP);
    let range = match call.port {
        Some(port) if has_ports && port > 0 => Some((port, port)),
        _ => None,
    };
    // People write TCP's ports without the protocol.
    Ports { protocol: protocol.filter(|protocol| *protocol != TCP), range }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_cannot_put_wildcards_or_commands_into_a_suggestion() {
        let suggested = |name: &str, protocol: &str| {
            let (protocol, port) = (Some(protocol.to_owned()), Some(443));
            let call = Call {
                target: CallTarget::Domain(name.to_owned()),
                is_own_host: false,
                protocol,
                port,
                refused: false,
            };
            target_of(&call).map(|target| target.to_string())
        };
        assert_eq!(suggested("PyPI.org", "TCP").as_deref(), Some("pypi.org:443"));
        assert_eq!(suggested("pypi.org", "UDP").as_deref(), Some("pypi.org:443/udp"));
        assert_eq!(suggested("pypi.org", "ICMPv4").as_deref(), Some("pypi.org/icmp"));
        for name in ["*.com", "any", "a.org;reboot", "a=b.org", "a.org b.org", "192.168.1.1"] {
            assert_eq!(suggested(name, "TCP"), None, "{name}");
        }
    }

    #[test]
    fn a_server_in_the_lan_needs_its_name_and_its_address() {
        let target = CallTarget::PrivateDomain("git.corp".to_owned(), [192, 168, 1, 7].into());
        let call =
            Call { target, is_own_host: false, protocol: Some("TCP".to_owned()), port: Some(22), refused: false };
        assert_eq!(target_of(&call).unwrap().to_string(), "git.corp@192.168.1.7:22");
    }
}
