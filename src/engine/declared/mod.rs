//! Compares the labels that an engine reports with what is in force. Each difference that lasts is a problem.
//!
//! The plug-ins apply labels when a container's network starts. This comparison takes another way to the labels, and
//! so finds those that no plug-in has seen. It changes nothing. The labels of Swarm's services are compared by the
//! leader, in `docker::swarm`.

mod backends;
mod publish;

use std::collections::{BTreeMap, BTreeSet};

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::{ContainerIdentity, EngineLabels, GivenSettings, NamespaceId, NodeState};
use vxmesh_controlplane::tables::{EndpointRecord, Id, SERVICE_LABEL, check_service_name};
use vxmesh_datapath::core::limits::abridge::abridge;
use vxmesh_datapath::core::limits::bandwidth::{Bandwidth, BitRate};
use vxmesh_datapath::core::policy::{Rule, RuleSpec};

use self::backends::LocalEndpoint;
use super::confirmation::ProblemConfirmation;
use super::docker::proxy::PUBLISH_LABEL;
use super::settings::{self, EngineSettings, READER_LABEL, SettingSource};
use super::typos;
use crate::daemon::Control;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::host::sandbox::netns::Namespace;

const SERVICE_ANNOTATION: &str = "vxmesh/service";

/// A running container, as its engine reports it.
#[derive(Clone, Debug, Default)]
pub(super) struct ReportedContainer {
    pub(super) id: String,
    pub(super) name: String,
    /// With those of its pod.
    pub(super) labels: BTreeMap<String, String>,
    pub(super) annotations: BTreeMap<String, String>,
    /// The name of its pod.
    pub(super) pod: Option<String>,
    /// The id of the container whose network namespace it uses: its own, or such as a pod's infra container.
    pub(super) network_owner: String,
    /// The endpoints that the engine knows of.
    pub(super) endpoints: Vec<Id>,
    /// Finds the endpoints of `vxmesh attach`, which name no container.
    pub(super) namespace: Option<NamespaceId>,
    /// `--network none`.
    pub(super) is_isolated: bool,
    pub(super) is_swarm_task: bool,
}

/// One label or annotation of a container.
struct Declaration<'a> {
    container: &'a ReportedContainer,
    source: SettingSource,
    key: &'a str,
    setting: DeclaredSetting<'a>,
    /// Whether the owner of the network namespace has the same label.
    is_of_owner: bool,
}

enum DeclaredSetting<'a> {
    Rule(RuleSpec),
    Rate(Bandwidth),
    Service(&'a str),
    /// The value of `vxmesh.publish`, which only counts on a service of Swarm.
    Ports(&'a str),
    /// With the reason.
    Unusable(String),
}

/// The comparisons for one engine.
#[derive(Default)]
pub(super) struct LabelComparison {
    confirmation: ProblemConfirmation,
}

impl LabelComparison {
    /// Returns the differences that the last call has found too. A container that starts or stops differs for a moment.
    pub(super) fn compare(&mut self, control: &Control, containers: &[ReportedContainer]) -> Vec<ActiveProblem> {
        // A label can have thousands of rules, so they are parsed before the state's lock is taken.
        let declarations = declarations(containers);
        self.confirmation.confirm(control.read_node(|node, _| differences(node, &declarations)))
    }

    /// Whether the last comparison has found a new difference.
    pub(super) fn has_unconfirmed(&self) -> bool {
        self.confirmation.has_unconfirmed()
    }
}

/// Whether the comparison reads a label or an annotation.
pub(super) fn is_compared(key: &str) -> bool {
    let is_setting = SettingSource::Label.meant(key).is_some();
    let names_service = key == SERVICE_LABEL || key == SERVICE_ANNOTATION || settings::is_misspelt_service_label(key);
    let configures_service = key == PUBLISH_LABEL || settings::is_balancing_label(key);
    is_setting || names_service || configures_service || settings::resembles_reader_label(key)
}

/// The network namespace of a container's process. `None` if the process has just ended. Blocks.
pub(super) fn namespace_of(pid: u32) -> Option<NamespaceId> {
    let namespace = Namespace::open(format!("/proc/{pid}/ns/net").as_ref());
    namespace.inspect_err(|e| tracing::debug!("{e}")).ok().map(|namespace| namespace.id())
}

/// A label that several containers of one network namespace have counts once, for the first of them.
fn declarations(containers: &[ReportedContainer]) -> Vec<Declaration<'_>> {
    let by_id: BTreeMap<&str, &ReportedContainer> = containers.iter().map(|it| (it.id.as_str(), it)).into_map();
    let mut seen = BTreeSet::new();
    let mut all = Vec::new();

    for container in containers {
        let owner = by_id.get(container.network_owner.as_str());
        let sources = [(SettingSource::Label, &container.labels), (SettingSource::Annotation, &container.annotations)];
        for (source, pairs) in sources {
            for (key, value) in pairs {
                if !is_compared(key) || !seen.insert([&container.network_owner, key, value]) {
                    continue;
                }
                let Some(setting) = read_setting(source, key, value) else { continue };
                let is_of_owner = owner.is_some_and(|owner| owner.labels.get(key) == Some(value));
                all.push(Declaration { container, source, key, setting, is_of_owner });
            }
        }
    }
    all
}

fn read_setting<'a>(source: SettingSource, key: &str, value: &'a str) -> Option<DeclaredSetting<'a>> {
    let service_key = if source == SettingSource::Label { SERVICE_LABEL } else { SERVICE_ANNOTATION };
    if key == service_key {
        return Some(DeclaredSetting::Service(value));
    }
    if key == PUBLISH_LABEL && source == SettingSource::Label {
        return Some(DeclaredSetting::Ports(value));
    }
    if settings::is_misspelt_service_label(key) {
        return Some(DeclaredSetting::Unusable(typos::sentence("label", key, SERVICE_LABEL)));
    }
    if key == READER_LABEL {
        let why = "only Docker's containers can read Docker's API, so remove the label";
        return Some(DeclaredSetting::Unusable(why.to_owned()));
    }
    if settings::resembles_reader_label(key) {
        return Some(DeclaredSetting::Unusable(typos::sentence("label", key, READER_LABEL)));
    }
    if settings::is_balancing_label(key) {
        let why = "it only applies to Swarm services, so remove it and use `vxmesh service update SERVICE`";
        return Some(DeclaredSetting::Unusable(why.to_owned()));
    }

    match EngineSettings::parse(source, [(key, value)]) {
        Ok(EngineSettings { mut rules, rate }) if rate.is_unlimited() => rules.pop().map(DeclaredSetting::Rule),
        Ok(EngineSettings { rate, .. }) => Some(DeclaredSetting::Rate(rate)),
        Err(why) => Some(DeclaredSetting::Unusable(why)),
    }
}

fn differences(node: &NodeState, declarations: &[Declaration<'_>]) -> Vec<ActiveProblem> {
    let mut found = Vec::new();
    for network in node.tables.networks() {
        if let Err(why) = settings::check_network_labels(network.labels.keys()) {
            found.push(codes::network_label_wrong(&network.name, why));
        }
    }
    if declarations.is_empty() {
        return found;
    }

    let local: Vec<LocalEndpoint<'_>> =
        node.attachments.iter().filter_map(|(id, it)| Some((node.tables.get_endpoint(id)?, it))).collect();
    for declaration in declarations {
        let container = declaration.container;
        let identity = ContainerIdentity::reported(&container.network_owner, container.namespace);
        let mut endpoints = local.clone();
        endpoints.retain(|(it, _)| container.endpoints.contains(&it.id) || identity.is(node.container_of(it)));
        // All replicas of a missing service have the same problem.
        let new = declaration.difference(node, &endpoints).filter(|problem| !found.contains(problem));
        found.extend(new);
    }
    found
}

impl Declaration<'_> {
    /// `endpoints` are those of the container.
    fn difference(&self, node: &NodeState, endpoints: &[LocalEndpoint<'_>]) -> Option<ActiveProblem> {
        // Such a container has no traffic, and a problem of its own if that lasts.
        let is_paused = endpoints.iter().any(|(_, attachment)| attachment.labels == EngineLabels::Awaited);
        let has_no_network = endpoints.is_empty() && self.container.is_isolated;
        if is_paused || has_no_network {
            return None;
        }

        let name = &self.container.name;
        if let DeclaredSetting::Service(service) = self.setting
            && endpoints.iter().any(|(_, it)| it.backend.as_ref().is_some_and(|told| told.service == service))
        {
            return backends::problem(node, name, service, endpoints);
        }
        if !endpoints.is_empty() && self.is_in_force(node, endpoints) {
            return None;
        }

        let key = abridge(&format!("{:?}", self.key));
        Some(match &self.setting {
            _ if self.source == SettingSource::Annotation => codes::annotation_ignored(name, key),
            DeclaredSetting::Ports(ports) => {
                let why = publish::advice(node, ports, self.container.is_swarm_task, endpoints);
                codes::label_not_in_force(name, key, abridge(&why))
            }
            _ if endpoints.is_empty() => codes::label_without_network(name, key),
            DeclaredSetting::Unusable(why) => codes::label_not_in_force(name, key, abridge(why)),
            _ => codes::label_not_in_force(name, key, abridge(&self.why_missed(endpoints))),
        })
    }

    /// Also if the user has undone the label with a command.
    fn is_in_force(&self, node: &NodeState, endpoints: &[LocalEndpoint<'_>]) -> bool {
        match &self.setting {
            DeclaredSetting::Rule(spec) => {
                self.was_given(endpoints, &|given| given.has_rule(spec)) || obey(node, endpoints, spec)
            }
            DeclaredSetting::Service(name) => {
                self.was_given(endpoints, &|given| given.has_service(name))
                    || endpoints.iter().any(|(endpoint, _)| is_backend_of(node, endpoint, name))
            }
            DeclaredSetting::Rate(rate) => endpoints.iter().all(|(_, attachment)| {
                self.is_limited(rate.egress, attachment.rate.egress)
                    && self.is_limited(rate.ingress, attachment.rate.ingress)
            }),
            DeclaredSetting::Ports(ports) => publish::is_published_by_service(node, ports, endpoints),
            DeclaredSetting::Unusable(_) => false,
        }
    }

    /// Whether an endpoint's record shows that it got the setting when it was attached.
    fn was_given(&self, endpoints: &[LocalEndpoint<'_>], has_setting: &dyn Fn(&GivenSettings) -> bool) -> bool {
        // An attachment stored before 0.5 has no record, and got only the labels of the namespace's owner.
        endpoints.iter().any(|(_, attachment)| attachment.given.as_ref().map_or(self.is_of_owner, has_setting))
    }

    fn is_limited(&self, declared: Option<BitRate>, in_force: Option<BitRate>) -> bool {
        match (declared, in_force) {
            (None, _) => true,
            (Some(_), None) => false,
            // The owner's option for one network overrides its label, and `rate-in` its `rate`.
            (Some(declared), Some(in_force)) => in_force <= declared || self.is_of_owner,
        }
    }

    /// Why a label has not reached an endpoint, and what to do.
    fn why_missed(&self, endpoints: &[LocalEndpoint<'_>]) -> String {
        let container = self.container;
        if let DeclaredSetting::Service(name) = self.setting {
            if container.is_swarm_task {
                return "a task of Swarm is a backend of its own service only, so remove the label".into();
            }
            if let Err(why) = check_service_name(name) {
                return why.to_string();
            }
        }
        if endpoints.iter().any(|(endpoint, attachment)| endpoint.container.is_none() && !attachment.engine) {
            return "the container was attached manually, so reattach it with the equivalent option".into();
        }
        match &container.pod {
            Some(pod) => format!("the network of pod {pod} was set up without the label, so stop and start the pod"),
            None if container.network_owner != container.id => {
                "the container shares another container's network, so put the label on that container".into()
            }
            None => "the container's network was set up without the label, so stop and start the container".into(),
        }
    }
}

/// Whether all endpoints obey a rule, as their own or as that of their network, their service or a label.
fn obey(node: &NodeState, endpoints: &[LocalEndpoint<'_>], spec: &RuleSpec) -> bool {
    let Ok(rules) = node.resolve_rules(std::slice::from_ref(spec)) else { return false };
    endpoints.iter().all(|(endpoint, _)| rules.iter().all(|rule| has_rule(node, endpoint, rule)))
}

fn has_rule(node: &NodeState, endpoint: &EndpointRecord, rule: &Rule) -> bool {
    node.tables.rule_sets_of(endpoint).any(|(_, set)| set.rules().binary_search(rule).is_ok())
}

fn is_backend_of(node: &NodeState, endpoint: &EndpointRecord, service_name: &str) -> bool {
    let service = endpoint.service.as_ref().and_then(|backend| node.tables.get_service(&backend.service));
    service.is_some_and(|service| service.name == service_name)
}

#[cfg(test)]
mod tests;
