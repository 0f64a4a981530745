//! Stores what an engine tells of a running container: its names, service, labels and rules.
//!
//! They are one change, because the host at which a client enters may have to obey a backend's rules. If the backend
//! were ready before them, that host would forward clients whom they refuse.

use std::collections::BTreeSet;

use vxmesh_controlplane::node::{
    BridgePorts, ClaimRequest, ComposeContainer, ComposeMember, EndpointPolicy, EngineLabels, GivenSettings,
    LabelledBackend, NodeState,
};
use vxmesh_controlplane::tables::{EndpointRecord, Id, Refusal, ServiceMembership};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::balance::BackendHealth;
use vxmesh_datapath::core::limits::bandwidth::Bandwidth;
use vxmesh_datapath::core::policy::{Labels, Rule, RuleSpec, Subject};

use crate::daemon::Control;
use crate::daemon::endpoints::attach::port_limits;
use crate::host::error::Error;

/// An engine's description of a running container, on one network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ContainerDescription {
    /// The container's id.
    pub(crate) container: String,
    pub(crate) name: String,
    /// Additional DNS names on this network.
    pub(crate) aliases: Vec<String>,
    /// The container's service, and its state there by the engine's health check.
    pub(crate) service: Option<(ContainerService, BackendHealth)>,
    /// Whether it has got its stop signal.
    pub(crate) is_stopping: bool,
    pub(crate) labels: ContainerLabels,
    /// The ports that the engine itself publishes.
    pub(crate) bridge_ports: Vec<BridgePorts>,
    pub(crate) compose: Option<ComposeDescription>,
    /// If it has state, so that only one host's container may have its names.
    pub(crate) claim: Option<ClaimRequest>,
}

/// What decides which rules a container of Compose inherits, and which it passes on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ComposeDescription {
    pub(crate) member: ComposeMember,
    /// The rules among its labels, and among the options of all its networks.
    pub(crate) declared: Vec<RuleSpec>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ContainerService {
    /// The container is a task of this service.
    Swarm(Id),
    /// Its label `vxmesh.service` names this service, which need not exist.
    Labelled(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ContainerLabels {
    /// The labels by which rules can select the endpoint, and the rules and the rate that they ask for.
    Accepted { labels: Labels, rules: Vec<RuleSpec>, rate: Bandwidth },
    /// One is wrong. The container runs already, so all that can be refused is its traffic.
    Refused,
}

#[derive(Debug)]
pub(crate) enum DescribeError {
    /// The description is not stored.
    Undescribed(Error),
    /// The accepted labels cannot be applied, and were treated as [`ContainerLabels::Refused`].
    LabelsRefused(Error),
}

/// What an endpoint gets from its container's labels.
#[derive(Clone, Copy)]
struct LabelSettings<'a> {
    labels: &'a Labels,
    rules: &'a [RuleSpec],
    rate: Bandwidth,
}

/// Whether [`Control::apply_labels`] has called its `store`.
enum LabelsOutcome {
    Stored,
    NoNewLabels,
}

impl ContainerDescription {
    /// A rule may name the container itself, for its replicas, and the tables lack those names so far.
    fn own_names(&self) -> Vec<String> {
        [std::slice::from_ref(&self.name), &self.aliases].concat()
    }
}

impl Control {
    /// Updates a local endpoint with what the engine has `told` of its container. Since the container's id is now
    /// known, the endpoint also gets the rules that are kept under that id, or for its place in a Compose project.
    /// Blocks.
    ///
    /// Accepted labels let the endpoint's traffic pass. Refused ones pause it, and a paused backend is never ready.
    pub(crate) fn describe(&self, id: &Id, told: &ContainerDescription) -> Result<(), DescribeError> {
        let described = self.describe_with_labels(id, told);
        self.sandboxes.revisit_if_guarded(id);
        described
    }

    fn describe_with_labels(&self, id: &Id, told: &ContainerDescription) -> Result<(), DescribeError> {
        let ContainerLabels::Accepted { labels, rules, rate } = &told.labels else {
            return self.describe_paused(id, told);
        };

        // New labels are stored in one change with the description. Without any, the description is stored alone.
        let settings = LabelSettings { labels, rules, rate: *rate };
        match self.apply_labels(id, settings, &|settings| self.store_description(id, told, Some(settings))) {
            Ok(LabelsOutcome::Stored) => Ok(()),
            Ok(LabelsOutcome::NoNewLabels) => {
                self.store_description(id, told, None).map_err(DescribeError::Undescribed)
            }
            Err(e) => {
                self.describe_paused(id, told)?;
                Err(DescribeError::LabelsRefused(e))
            }
        }
    }

    /// Has `store` write an endpoint's `settings`, and then lets its traffic pass.
    fn apply_labels(
        &self,
        id: &Id,
        settings: LabelSettings<'_>,
        store: &dyn Fn(LabelSettings<'_>) -> Result<(), Error>,
    ) -> Result<LabelsOutcome, Error> {
        if !self.has_settings_to_store(id, settings) {
            return Ok(LabelsOutcome::NoNewLabels);
        }

        if let Err(e) = store(settings) {
            // The container must not go without its labels if some rule selects by label, since that would miss it.
            if self.has_label_rules() {
                return Err(e);
            }

            // The cluster's tables or the disk may be full. No rule misses the labels, so the container goes without.
            tracing::debug!("cannot apply an endpoint's labels: {e}");
            let without_labels = LabelSettings { labels: &Labels::new(), ..settings };
            if !self.has_settings_to_store(id, without_labels) {
                return Ok(LabelsOutcome::NoNewLabels);
            }
            store(without_labels)?;
        }

        self.sync_limits(id);
        self.log_notes_on_specs(&Subject::Endpoint(*id), settings.rules);
        Ok(LabelsOutcome::Stored)
    }

    /// Whether an endpoint's labels are still to be applied. That happens only once: they never change, and a second
    /// time would bring back rules that `policy rm` has removed since.
    fn has_settings_to_store(&self, id: &Id, LabelSettings { labels, rules, rate }: LabelSettings<'_>) -> bool {
        match self.lock().node.attachments.get(id).map(|attachment| attachment.labels) {
            None | Some(EngineLabels::Applied) => false,
            // No traffic waits for the labels, so a container without any needs no write.
            Some(EngineLabels::Unread) => !labels.is_empty() || !rules.is_empty() || !rate.is_unlimited(),
            Some(EngineLabels::Awaited | EngineLabels::Unreadable) => true,
        }
    }

    /// Describes a container whose labels are refused. The pause is a change of its own, and comes first, because it
    /// must last even if the disk refuses the description.
    fn describe_paused(&self, id: &Id, told: &ContainerDescription) -> Result<(), DescribeError> {
        if let Err(e) = self.pause_for_labels(id) {
            tracing::warn!("cannot store that container {} is paused: {e}", told.name);
        }
        self.store_description(id, told, None).map_err(DescribeError::Undescribed)
    }

    /// Stores a description and `settings` in one change, unless the endpoint has been detached meanwhile.
    fn store_description(
        &self,
        id: &Id,
        told: &ContainerDescription,
        settings: Option<LabelSettings<'_>>,
    ) -> Result<(), Error> {
        self.change(|state| {
            let Some(old) = state.endpoint_here(id) else { return Ok(()) };
            let mut known = EndpointRecord { container: Some(told.container.clone()), ..old.clone() };
            known.marks.is_stopping = told.is_stopping;
            if old.container.is_none() {
                // A drained container stays drained on a network to which it is connected later.
                known.marks.is_drained = state.node.container_endpoints(id).iter().any(|it| it.marks.is_drained);
            }
            let claim = told.claim.as_ref().filter(|claim| claim.networks.contains(&known.network));
            known.marks.claim = claim.map(|claim| claim.id);
            if let Some(claim) = claim {
                state.node.claim_names(self.now(), claim);
            }

            if state.node.attachments.get(id).is_some_and(|attachment| attachment.bridge_ports != told.bridge_ports) {
                state.node.change_attachment(id, |attachment| attachment.bridge_ports = told.bridge_ports.clone());
            }

            let mut given = EndpointPolicy::default();
            if let Some(settings) = settings {
                given = mark_applied(&mut state.node, id, settings, &told.own_names())?;
            }
            // Of two forms of a rule the later one stays, which must be the label's.
            given.rules.splice(..0, inherit_rules(&mut state.node, self.now(), &known, told)?);

            if let Some((ContainerService::Labelled(_), _)) = told.service {
                // The health checker must follow Docker's check, also if the endpoint's entry stays the same.
                self.backends_changed.notify_one();
            }
            Ok(publish_described(&mut state.node, self.now(), known, told, given)?)
        })
    }

    /// Ends this host's claims to the names of the Compose services with these ids.
    pub(crate) fn release_claims(&self, ids: &BTreeSet<Id>) {
        self.change_nowait(|state| state.node.release_claims(self.now(), ids));
    }

    /// Whether a container that was `created` at this time, in nanoseconds since 1970, is older than claims here.
    pub(crate) fn predates_upgrade(&self, created: u64) -> bool {
        let me = self.lock().node.machine.me();
        self.upgrade_time.is_some_and(|upgrade| upgrade.node == me && created < upgrade.unix_nanos)
    }

    /// Records a stopped container of Compose, with this id and name, whose rules an earlier version has kept.
    pub(crate) fn describe_stopped(&self, id: &str, name: &str, told: &ComposeDescription) -> Result<(), Error> {
        self.change_nowait(|state| {
            let declared = state.node.resolve_rules(&told.declared).unwrap_or_default();
            let container = ComposeContainer { id, name, member: &told.member, declared };
            Ok(state.node.record_stopped_compose_container(&container)?)
        })
    }

    /// Gives a local endpoint labels, rules and a rate that it was attached without, unless it has got them before.
    pub(in crate::daemon) fn restore_labels(
        &self,
        id: &Id,
        labels: &Labels,
        rules: &[RuleSpec],
        rate: Bandwidth,
    ) -> Result<(), Error> {
        let stored = self.apply_labels(id, LabelSettings { labels, rules, rate }, &|settings| {
            self.change(|state| {
                let endpoint = state.node.tables.endpoint(&id.to_string())?.clone();
                let given = mark_applied(&mut state.node, id, settings, &[])?;
                Ok(state.node.derive_endpoint(self.now(), &endpoint, given)?)
            })
        });
        stored.map(drop)
    }

    /// Stops a local endpoint's traffic, unless its labels are in force.
    pub(crate) fn pause_for_labels(&self, id: &Id) -> Result<(), Error> {
        if self.lock().node.attachments.get(id).is_none_or(|attachment| attachment.labels != EngineLabels::Unread) {
            return Ok(());
        }
        let paused = self.change_without_rollback(|state| {
            state.node.change_attachment(id, |attachment| attachment.labels = EngineLabels::Awaited);
            Ok(())
        });
        self.sync_limits(id);
        paused
    }

    /// Tells the data plane and DNS of an endpoint's new limits. The plan with its rules is there before.
    fn sync_limits(&self, id: &Id) {
        let state = self.lock();
        if let Some(port) = state.node.tables.port(id) {
            self.dataplane.limit_port(port, port_limits(&state, id));
        }
        self.dns.update_pauses(&state.node);
    }
}

/// Records in an endpoint's attachment that `settings` are in force. Returns the labels and rules, with which the
/// caller must publish the endpoint in the same change.
fn mark_applied(
    node: &mut NodeState,
    id: &Id,
    LabelSettings { labels, rules, rate }: LabelSettings<'_>,
    own_names: &[String],
) -> Result<EndpointPolicy, Refusal> {
    let given = EndpointPolicy { labels: labels.clone(), rules: node.resolve_rules_with_names(rules, own_names)? };
    node.change_attachment(id, |attachment| {
        attachment.labels = EngineLabels::Applied;
        attachment.rate = attachment.rate.or(rate);
        attachment.given = Some(GivenSettings::new(rules, None).with_single_rules(&given.rules));
    });
    Ok(given)
}

/// Records a container of Compose, and returns the rules that it inherits. It does so only once.
fn inherit_rules(
    node: &mut NodeState,
    now: Now,
    endpoint: &EndpointRecord,
    told: &ContainerDescription,
) -> Result<Vec<Rule>, Refusal> {
    let Some(ComposeDescription { member, declared }) = &told.compose else { return Ok(Vec::new()) };
    // After a failure the host stays closed, which `status` says. That is no reason to keep the container paused.
    if let Err(e) = node.return_host_rules(now, endpoint.network, member) {
        tracing::warn!("cannot give the network of container {} its rules for the host back: {e}", told.name);
    }

    // Rules that cannot be resolved were not applied either.
    let declared = node.resolve_rules_with_names(declared, &told.own_names()).unwrap_or_default();
    node.inherit_compose_rules(endpoint, &ComposeContainer { id: &told.container, name: &told.name, member, declared })
}

/// Publishes `endpoint` with the names and the service that the engine has `told`, and with the `given` labels and
/// rules.
fn publish_described(
    node: &mut NodeState,
    now: Now,
    mut endpoint: EndpointRecord,
    told: &ContainerDescription,
    given: EndpointPolicy,
) -> Result<(), Refusal> {
    endpoint.service = match told.service.clone() {
        Some((ContainerService::Labelled(service), health)) => {
            let backend = LabelledBackend { service, name: told.name.clone(), aliases: told.aliases.clone(), health };
            return node.describe_labelled_backend(now, &endpoint, &backend, given);
        }
        Some((ContainerService::Swarm(service), health)) => {
            let standing = node.health_unless_paused(&endpoint.id, health);
            Some(ServiceMembership { service, weight: 1, standing })
        }
        None => None,
    };

    let named = node.tables.with_engine_names(endpoint, &told.name, &told.aliases);
    node.derive_endpoint(now, &named, given)
}
