//! The `policy` step: names the rule behind a refusal that was observed, at the sender or at the receiver.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use vxmesh_controlplane::tables::{EndpointRecord, Tables};
use vxmesh_datapath::core::policy::{Attempt, Direction, PolicyVerdict, RefusalCause};
use vxmesh_datapath::core::stats::drops::DropReason;
use vxmesh_datapath::wire::protocol::Protocol;

use super::route::TraceTarget;
use super::source::TraceSource;
use super::steps::{StepKind, StepLog};
use super::survey::{CallPath, ObservedCall, Survey};
use crate::api::StepResult;
use crate::daemon::shared::policy_view::uncovered_address;
use crate::host::inspect::probe::ProbeOutcome;

/// Another host's rules are compiled for each verdict, under the state's lock.
const MAX_JUDGED_RECEIVERS: usize = 16;

/// The verdict of a container's own rules about a call. `name` is what it has looked up.
pub(super) fn at_sender(
    tables: &Tables,
    source: &TraceSource,
    (to, protocol): (SocketAddr, Protocol),
    name: Option<&str>,
) -> PolicyVerdict {
    let names = names_in_rules(name);
    let attempt = Attempt { names: &names, ..attempt(Direction::Egress, to.ip(), to.port(), protocol) };
    tables.judge(sending_interface(source, to.ip()), &attempt)
}

fn sending_interface(source: &TraceSource, to: IpAddr) -> &EndpointRecord {
    let on_link = source.interface_in_subnet_of(to);
    let by_default = source.interfaces.iter().find(|(endpoint, _)| endpoint.default_route);
    let (endpoint, _) = on_link.or(by_default).unwrap_or(&source.interfaces[0]);
    endpoint
}

/// Rules have names in lower case, and without the root's dot.
fn names_in_rules(name: Option<&str>) -> Vec<Arc<str>> {
    Vec::from_iter(name.map(|name| name.trim_end_matches('.').to_ascii_lowercase().into()))
}

fn attempt(direction: Direction, peer: IpAddr, port: u16, protocol: Protocol) -> Attempt<'static> {
    Attempt { direction, peer, mac: None, protocol: protocol.number(), port, names: &[] }
}

/// Whether the sender's computed `verdict` matches what its TAP has done with the packet.
fn agrees_with_tap(verdict: PolicyVerdict, drop_reason: Option<&str>) -> bool {
    let is_refusal = matches!(verdict, PolicyVerdict::Refuse(_));
    match drop_reason {
        // A drop for another reason than a rule is left to the `connect` step.
        Some(reason) => is_refusal && is_drop_by_policy(reason),
        // A packet can pass despite a refusal: an earlier DNS lookup of an allowed name may have opened the address.
        None => !is_refusal,
    }
}

pub(super) struct PolicyJudge<'a> {
    pub(super) tables: &'a Tables,
    pub(super) survey: &'a Survey,
    /// `None` if this host has called.
    pub(super) source: Option<&'a TraceSource>,
    /// The destination's name, if it has one.
    pub(super) name: Option<&'a str>,
}

impl PolicyJudge<'_> {
    /// Adds the rows for these calls. Returns the indices of those that a rule has refused.
    pub(super) fn judge(&self, steps: &mut StepLog, calls: &[ObservedCall]) -> BTreeSet<usize> {
        let mut refused = BTreeSet::new();
        let mut room = MAX_JUDGED_RECEIVERS;
        for (place, call) in calls.iter().enumerate() {
            let is_answered = self.survey.is_answered(call);
            let is_of_interest = (place == 0 || !is_answered) && !call.plan.is_expected_to_fail;
            if is_of_interest && (self.by_sender(steps, call) || self.by_receiver(steps, call, &mut room)) {
                refused.insert(call.index);
            }
        }
        refused
    }

    /// Tells for `explain` what the source container's egress rules make of `call`, a test connection. Returns whether
    /// they have refused it.
    ///
    /// The verdict is computed from the rules, and added to `steps` only if it agrees with what the container's TAP has
    /// seen of the call.
    fn by_sender(&self, steps: &mut StepLog, call: &ObservedCall) -> bool {
        let Some(source) = self.source else { return false };
        // The rules have played no part unless the SYN or datagram has passed the TAP.
        let Some(seen) = call.at_client.as_ref().filter(|seen| seen.request) else { return false };
        let to = call.plan.to;
        let verdict = at_sender(self.tables, source, (to, self.survey.protocol), self.name);

        if !agrees_with_tap(verdict, seen.dropped.as_deref()) {
            return false;
        }

        // A rule that allows a domain also checks the TLS server name on port 443, but a test connection sends none.
        let is_https = to.port() == 443 && self.survey.protocol == Protocol::Tcp;
        if is_https && matches!(verdict, PolicyVerdict::AllowByName(_)) {
            steps.untried(StepKind::Policy, "the TLS server name must also match, but the test did not send one");
        }

        let connection = format!("{} -> {}", source.name, self.describe_destination(call));
        let here = steps.here.clone();
        let uncovered = self.uncovered_address(source, to);
        let ruling = Ruling { connection, by: &source.name, host: &here, direction: Direction::Egress, uncovered };
        self.report(steps, &ruling, verdict)
    }

    /// Why a rule for the destination's name does not allow the address `to`.
    fn uncovered_address(&self, source: &TraceSource, to: SocketAddr) -> Option<String> {
        let names = names_in_rules(self.name);
        let attempt = Attempt { names: &names, ..attempt(Direction::Egress, to.ip(), to.port(), self.survey.protocol) };
        uncovered_address(self.tables, sending_interface(source, to.ip()), &attempt)
    }

    /// The address of `call`, with the name that the user has given, or else that of the only container behind it.
    fn describe_destination(&self, call: &ObservedCall) -> String {
        let to = call.plan.to;
        match (self.survey.targets_of(call), self.name) {
            (_, Some(name)) => format!("{name} ({to})"),
            ([only], None) => format!("{} ({to})", only.target.name),
            (_, None) => to.to_string(),
        }
    }

    /// Tells for `explain` what the ingress rules of the containers that may get `call`, a test connection, make of it.
    /// Returns whether they have refused it. `verdicts_left` limits how many verdicts are computed over all calls.
    ///
    /// A refused packet never reaches the receiver's TAP, so a refusal cannot be observed there. The verdict is
    /// computed from the rules instead, and added to `steps` only if it agrees with whether the call has arrived.
    fn by_receiver(&self, steps: &mut StepLog, call: &ObservedCall, verdicts_left: &mut usize) -> bool {
        // Ingress rules match on the address that the call comes from, so there is no verdict without it.
        let Some(client) = call.client else { return false };
        if !self.may_have_met_ingress_rules(call) {
            return false;
        }

        let targets = self.survey.targets_of(call);
        let has_arrived =
            self.survey.is_answered(call) || targets.iter().any(|observed| observed.sighting(call).is_some());
        // If the call has arrived, only the container that has seen it counts. If not, any of them may have refused it.
        let receivers = targets.iter().filter(|observed| !has_arrived || observed.sighting(call).is_some());

        for target in receivers.map(|observed| &observed.target) {
            let Some(endpoint) = self.tables.get_endpoint(&target.id) else { continue };
            if !self.tables.has_rules(endpoint) || *verdicts_left == 0 {
                continue;
            }
            *verdicts_left -= 1;

            let attempt = attempt(Direction::Ingress, client.ip(), target.at.port(), self.survey.protocol);
            let verdict = self.tables.judge(endpoint, &attempt);
            if verdict.passes() != has_arrived {
                continue;
            }

            let is_refused = self.report_ingress(steps, client.ip(), target, verdict);
            if is_refused {
                return true;
            }
        }
        false
    }

    /// Adds the row for the `verdict` of the ingress rules of `target`. Returns whether it is a refusal.
    fn report_ingress(
        &self,
        steps: &mut StepLog,
        client: IpAddr,
        target: &TraceTarget,
        verdict: PolicyVerdict,
    ) -> bool {
        let from = match self.source {
            Some(source) => source.name.clone(),
            None => format!("host {} ({client})", steps.here),
        };
        let connection = format!("{from} -> {} ({})", target.name, target.at);
        let ruling =
            Ruling { connection, by: &target.name, host: &target.host, direction: Direction::Ingress, uncovered: None };
        self.report(steps, &ruling, verdict)
    }

    fn may_have_met_ingress_rules(&self, call: &ObservedCall) -> bool {
        let has_left_client = call.at_client.as_ref().is_none_or(|seen| seen.request && seen.dropped.is_none());
        match call.plan.path {
            CallPath::Loopback => false,
            CallPath::Tap | CallPath::Foreign(_) => has_left_client,
            // A host's firewall stops a call before any container's rules do.
            CallPath::Ingress(_) => {
                let is_accepted = matches!(call.outcome, ProbeOutcome::Answered(_) | ProbeOutcome::Reset);
                has_left_client && (is_accepted || self.survey.protocol == Protocol::Udp)
            }
        }
    }

    /// Adds the row of a verdict, unless no rule has a part in it. Returns whether it is a refusal.
    fn report(&self, steps: &mut StepLog, ruling: &Ruling<'_>, verdict: PolicyVerdict) -> bool {
        let Ruling { connection, by, host, direction, uncovered } = ruling;
        let rule =
            verdict.rule().map(|id| format!("rule {id} ({})", self.tables.describe_rule(id).unwrap_or_default()));
        let why = match (verdict.refusal(), rule) {
            (_, Some(rule)) => format!(" by {rule}"),
            (None, None) => return false,
            (Some(RefusalCause::NotAllowed), None) => format!(": no {direction} rule of {by} allows it"),
            (Some(cause), None) => format!(": {cause}"),
        };

        let (result, outcome) = match verdict {
            PolicyVerdict::Refuse(_) => (StepResult::Failed, "is refused"),
            PolicyVerdict::WouldRefuse(_) => {
                (StepResult::Impaired, "is allowed in dry-run mode, but would otherwise be refused")
            }
            _ => (StepResult::Ok, "is allowed"),
        };
        let found = format!("{connection} {outcome}{why}");

        let is_refused = !verdict.passes();
        let problem = is_refused.then(|| match uncovered {
            Some(cause) if verdict.refusal() == Some(RefusalCause::NotAllowed) => {
                format!("{connection} {outcome}: {cause}")
            }
            _ => format!("{found}; `vxmesh policy ls {by}` shows the rules"),
        });
        steps.add(StepKind::Policy, host, result, found, problem);
        is_refused
    }
}

fn is_drop_by_policy(reason: &str) -> bool {
    reason == DropReason::Policy.name() || reason == DropReason::PolicyPending.name()
}

/// Whose rules decide about which connection.
struct Ruling<'a> {
    connection: String,
    by: &'a str,
    host: &'a str,
    direction: Direction,
    /// Why a rule for the destination's name does not help.
    uncovered: Option<String>,
}
