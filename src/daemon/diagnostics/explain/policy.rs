//! The `policy` step: names the rule behind a refusal, at the sender or at the receiver, and finds the fix for it.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{EndpointRecord, ServiceRecord};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::policy::{Attempt, Direction, HTTPS_PORT, PeerPlace, PolicyVerdict, RefusalCause};
use vxmesh_datapath::core::stats::drops::DropReason;
use vxmesh_datapath::wire::frame::protocol::ICMP;
use vxmesh_datapath::wire::protocol::Protocol;

use super::name::bare_name;
use super::route::TraceTarget;
use super::rule_fix::{Passage, PassageKind, RuleFix, attempt, cause_or_hint};
use super::server_names;
use super::source::TraceSource;
use super::steps::{StepKind, StepLog};
use super::survey::{CallPath, ObservedCall, Survey};
use crate::api::StepResult;
use crate::daemon::shared::policy_view::{WRONG_SERVER_NAME, uncovered_address};
use crate::host::inspect::probe::ProbeOutcome;

/// Another host's rules are compiled for each verdict, under the state's lock.
const MAX_JUDGED_RECEIVERS: usize = 16;

/// The name by which the user has given the destination.
pub(super) struct DestinationName<'a> {
    text: &'a str,
    /// As rules have it: in lower case, and without the root's dot.
    in_rules: [Arc<str>; 1],
    /// A new rule for a domain opens only the addresses that vxmesh's resolver gives for it.
    is_resolved_by_vxmesh: bool,
}

impl DestinationName<'_> {
    pub(super) fn new(text: &str, is_resolved_by_vxmesh: bool) -> DestinationName<'_> {
        let in_rules = [text.trim_end_matches('.').to_ascii_lowercase().into()];
        DestinationName { text, in_rules, is_resolved_by_vxmesh }
    }
}

pub(super) struct PolicyJudge<'a> {
    pub(super) node: &'a NodeState,
    pub(super) now: Now,
    /// `None` if the client is no container.
    pub(super) source: Option<&'a TraceSource>,
    pub(super) name: Option<DestinationName<'a>>,
}

/// What the rules of one end make of a connection.
struct Ruling<'a> {
    /// `CLIENT -> SERVER`.
    connection: String,
    /// The name of the host that enforces them.
    host: String,
    passage: Passage<'a>,
    verdict: PolicyVerdict,
    /// Why the connection is refused, if that says more than the verdict.
    cause: Option<String>,
}

impl<'a> PolicyJudge<'a> {
    /// Adds the rows for the calls to one address. Returns the indices of those that a rule has refused.
    pub(super) fn judge_calls(&self, steps: &mut StepLog, survey: &Survey, calls: &[ObservedCall]) -> BTreeSet<usize> {
        let mut refused = BTreeSet::new();
        let mut room = MAX_JUDGED_RECEIVERS;
        let mut fix = None;
        for (place, call) in calls.iter().enumerate() {
            if (place > 0 && survey.is_answered(call)) || call.plan.is_expected_to_fail {
                continue;
            }

            let mut rulings = Vec::from_iter(self.by_sender(steps, survey, call));
            if rulings.iter().all(|ruling| ruling.verdict.passes()) {
                rulings.extend(self.by_receivers(steps, survey, call, &mut room));
            }

            if let Some(refusal) = rulings.iter().find(|ruling| !ruling.verdict.passes()) {
                // The first call goes where a program's would, so it may get each of the backends.
                if refused.is_empty() {
                    fix = self.fix_for_call(survey, &calls[0], refusal);
                }
                refused.insert(call.index);
            }
            self.report(steps, &rulings, fix.as_ref());
        }
        refused
    }

    /// Adds the rows for a ping from the source to `to`, which `receiver` has. No packet is observed.
    pub(super) fn judge_ping(&self, steps: &mut StepLog, to: IpAddr, receiver: Option<&TraceTarget>) {
        let Some(source) = self.source else { return };
        let passage = self.sender_passage(source, SocketAddr::new(to, 0), ICMP);
        let server = self.describe_destination(&to.to_string(), receiver);
        let mut rulings = vec![self.ruling(format!("{} -> {server}", source.name), &steps.here, passage)];

        let client = passage.endpoint.addresses.iter().find(|own| own.is_ipv4() == to.is_ipv4());
        if let (Some(client), Some(target)) = (client, receiver) {
            let passage = self.receiver_passage(*client, target, ICMP);
            let connection = format!("{} -> {} ({to})", source.name, target.name);
            rulings.extend(passage.map(|passage| self.ruling(connection, &target.host, passage)));
        }
        self.report_with_fix(steps, &rulings);
    }

    /// Adds the rows for a `client` outside at each of `targets`, which it reaches by `service` if one is given. No
    /// packet is observed.
    pub(super) fn judge_outside_client(
        &self,
        steps: &mut StepLog,
        client: IpAddr,
        protocol: u8,
        targets: &[TraceTarget],
        service: Option<&'a ServiceRecord>,
    ) {
        let mut rulings = Vec::new();
        for target in targets {
            let Some(passage) = self.receiver_passage(client, target, protocol) else { continue };
            let passage = Passage { kind: PassageKind::OutsideClient, service, ..passage };
            let at = if protocol == ICMP { target.at.ip().to_string() } else { target.at.to_string() };
            rulings.push(self.ruling(format!("{client} -> {} ({at})", target.name), &target.host, passage));
        }
        self.report_with_fix(steps, &rulings);
    }

    /// What the source container's egress rules make of `call`. The verdict is computed from the rules, and counts only
    /// if it agrees with what the container's TAP has seen of the call.
    fn by_sender(&self, steps: &mut StepLog, survey: &Survey, call: &ObservedCall) -> Option<Ruling<'_>> {
        let source = self.source?;
        // The rules have played no part unless the SYN or datagram has passed the TAP.
        let seen = call.at_client.as_ref().filter(|seen| seen.request)?;
        let to = call.plan.to;

        let only_target = if let [only] = survey.targets_of(call) { Some(&only.target) } else { None };
        let connection = format!("{} -> {}", source.name, self.describe_destination(&to.to_string(), only_target));
        let mut passage = self.sender_passage(source, to, survey.protocol.number());
        // Such a server speaks neither TLS nor HTTP, so only a rule for its address lets a client in.
        if call.lacks_server_name {
            passage.attempt.names = &[];
        }
        let mut ruling = self.ruling(connection, &steps.here, passage);

        match seen.dropped.as_deref() {
            // A drop for another reason than a rule is left to the `connect` step.
            Some(reason) => return (!ruling.verdict.passes() && is_drop_by_policy(reason)).then_some(ruling),
            // `vxmesh run` lets the names in /etc/hosts count too.
            None if !call.lacks_server_name && !ruling.verdict.passes() => {
                let attempt = Attempt { names: self.names(), ..passage.attempt };
                ruling.verdict = self.node.tables.judge(passage.endpoint, &attempt);
            }
            None => {}
        }

        // The packet has passed despite a refusal, because a lookup of an allowed name has opened the address. On the
        // ports of HTTP and TLS, the request would be refused next.
        if !ruling.verdict.passes() {
            if ruling.verdict.rule().is_none() {
                ruling.cause = Some(WRONG_SERVER_NAME.to_owned());
            }
            return (call.lacks_server_name || self.has_checked_name(&passage, survey.protocol)).then_some(ruling);
        }

        let is_https = to.port() == HTTPS_PORT && survey.protocol == Protocol::Tcp;
        if is_https && matches!(ruling.verdict, PolicyVerdict::AllowByName(_)) {
            steps.untried(StepKind::Policy, "the TLS server name must also match, but the test did not send one");
        }
        Some(ruling)
    }

    /// Whether rules would judge a program's request by the destination as the user has given it. A name without a dot
    /// may stand for an allowed one in a search domain.
    fn has_checked_name(&self, Passage { endpoint, attempt, .. }: &Passage<'_>, protocol: Protocol) -> bool {
        server_names::is_checked(attempt.port, protocol)
            && self.node.tables.place_of(endpoint, attempt.peer) == Some(PeerPlace::Outside)
            && self.names().iter().all(|name| name.contains('.'))
    }

    /// What the ingress rules of the containers that may get `call` make of it, up to the first refusal.
    /// `verdicts_left` limits how many verdicts are computed over all calls.
    ///
    /// A refused packet never reaches the receiver's TAP, so a refusal cannot be observed there. The verdict is
    /// computed from the rules instead, and counts only if it agrees with whether the call has arrived.
    fn by_receivers(
        &self,
        steps: &StepLog,
        survey: &Survey,
        call: &ObservedCall,
        verdicts_left: &mut usize,
    ) -> Vec<Ruling<'a>> {
        // Ingress rules match on the address that the call comes from, so there is no verdict without it.
        let Some(client) = call.client.filter(|_| may_have_met_ingress_rules(survey, call)) else { return Vec::new() };
        let from = match self.source {
            Some(source) => source.name.clone(),
            None => format!("host {} ({})", steps.here, client.ip()),
        };

        let targets = survey.targets_of(call);
        let has_arrived = survey.is_answered(call) || targets.iter().any(|observed| observed.sighting(call).is_some());
        // If the call has arrived, only the container that has seen it counts. If not, any of them may have refused it.
        let receivers = targets.iter().filter(|observed| !has_arrived || observed.sighting(call).is_some());

        let mut rulings = Vec::new();
        for target in receivers.map(|observed| &observed.target) {
            let Some(passage) = self.receiver_passage(client.ip(), target, survey.protocol.number()) else { continue };
            if !self.node.tables.has_rules(passage.endpoint) || *verdicts_left == 0 {
                continue;
            }
            *verdicts_left -= 1;

            let ruling = self.ruling(format!("{from} -> {} ({})", target.name, target.at), &target.host, passage);
            if ruling.verdict.passes() != has_arrived {
                continue;
            }
            rulings.push(ruling);
            if !has_arrived {
                break;
            }
        }
        rulings
    }

    /// The fix for `refusal`, and for the ingress rules that `call` would meet afterwards.
    fn fix_for_call(&self, survey: &Survey, call: &ObservedCall, refusal: &Ruling<'_>) -> Option<RuleFix> {
        let mut passages = Vec::new();
        if refusal.passage.attempt.direction == Direction::Egress {
            passages.push(refusal.passage);
        }

        for observed in survey.targets_of(call) {
            let passage = self.receiver_passage(call.client?.ip(), &observed.target, survey.protocol.number())?;
            passages.push(Passage { service: self.called_service(passage.endpoint, call.plan.to), ..passage });
        }
        RuleFix::find(self.node, self.now, &passages)
    }

    /// The service of `backend`, unless the client has connected `to` the container's own address or published port.
    fn called_service(&self, backend: &EndpointRecord, to: SocketAddr) -> Option<&'a ServiceRecord> {
        let is_own_port = backend.published.iter().any(|port| port.published == Some(to.port()));
        let service = self.node.tables.get_service(&backend.service.as_ref()?.service)?;
        let is_vip = self.node.tables.vips(&service.id, &backend.network).any(|vip| *vip == to.ip());
        (is_vip || !is_own_port && !backend.addresses.contains(&to.ip())).then_some(service)
    }

    fn names(&self) -> &[Arc<str>] {
        self.name.as_ref().map_or(&[], |name| &name.in_rules)
    }

    fn sender_passage(&self, source: &'a TraceSource, to: SocketAddr, protocol: u8) -> Passage<'_> {
        let is_resolved = self.name.as_ref().is_some_and(|name| name.is_resolved_by_vxmesh);
        let names = if is_resolved { self.names() } else { &[] };
        let attempt = Attempt { names, ..attempt(Direction::Egress, to, protocol) };
        let peer_name = self.names().first().map(|name| bare_name(name));
        Passage { peer_name, ..Passage::new(source.sending_interface(to.ip()), attempt, PassageKind::Plain) }
    }

    /// `None` if the target is gone, or its host does not answer.
    fn receiver_passage(&self, client: IpAddr, target: &TraceTarget, protocol: u8) -> Option<Passage<'a>> {
        let attempt = attempt(Direction::Ingress, SocketAddr::new(client, target.at.port()), protocol);
        Some(Passage::new(self.node.tables.get_endpoint(&target.id)?, attempt, PassageKind::Plain))
    }

    /// Asks the rules about `passage`, which `host` enforces.
    fn ruling<'p>(&self, connection: String, host: &str, passage: Passage<'p>) -> Ruling<'p> {
        let tables = &self.node.tables;
        let Passage { endpoint, attempt, kind, .. } = &passage;
        let verdict = match kind {
            PassageKind::OutsideClient => tables.judge_outside_client(endpoint, attempt),
            _ => tables.judge(endpoint, attempt),
        };

        let is_not_allowed = verdict == PolicyVerdict::Refuse(RefusalCause::NotAllowed);
        let uncovered = if is_not_allowed { uncovered_address(tables, endpoint, attempt) } else { None };
        Ruling { connection, host: host.to_owned(), passage, verdict, cause: uncovered.map(|it| it.cause) }
    }

    /// An address, with the name that the user has given, or else that of the only container behind it.
    fn describe_destination(&self, address: &str, only_target: Option<&TraceTarget>) -> String {
        let name = self.name.as_ref().map(|name| name.text).or(only_target.map(|target| target.name.as_str()));
        name.map_or_else(|| address.to_owned(), |name| format!("{name} ({address})"))
    }

    /// As [`PolicyJudge::report`], for rulings that are all that the connection meets.
    fn report_with_fix(&self, steps: &mut StepLog, rulings: &[Ruling<'_>]) {
        let passages: Vec<_> = rulings.iter().map(|ruling| ruling.passage).collect();
        self.report(steps, rulings, RuleFix::find(self.node, self.now, &passages).as_ref());
    }

    /// Adds a row for each ruling in which a rule has a part. `fix` is for the refusals among them.
    fn report(&self, steps: &mut StepLog, rulings: &[Ruling<'_>], fix: Option<&RuleFix>) {
        for ruling in rulings {
            let Some(why) = self.reason(ruling) else { continue };
            let Ruling { connection, host, passage, verdict, .. } = ruling;
            match verdict {
                PolicyVerdict::Refuse(_) => {
                    let found = format!("{connection} is refused{why}");
                    let problem = cause_or_hint(found.clone(), fix, &passage.endpoint.name);
                    steps.refuse(StepKind::Policy, host, found, problem, fix.cloned());
                }
                PolicyVerdict::WouldRefuse(_) => {
                    let found = format!("{connection} is allowed in dry-run mode, but would otherwise be refused{why}");
                    steps.add(StepKind::Policy, host, StepResult::Impaired, found, None);
                }
                _ => steps.add(StepKind::Policy, host, StepResult::Ok, format!("{connection} is allowed{why}"), None),
            }
        }
    }

    /// The end of a ruling's sentence. `None` if no rule has a part in it.
    fn reason(&self, Ruling { passage, verdict, cause, .. }: &Ruling<'_>) -> Option<String> {
        if let Some(id) = verdict.rule() {
            return Some(format!(" by rule {id} ({})", self.node.tables.describe_rule(id).unwrap_or_default()));
        }
        Some(match (verdict.refusal()?, cause) {
            (_, Some(cause)) => format!(": {cause}"),
            (RefusalCause::NotAllowed, None) => {
                format!(": no {} rule of {} allows it", passage.attempt.direction, passage.endpoint.name)
            }
            (cause, None) => format!(": {cause}"),
        })
    }
}

fn may_have_met_ingress_rules(survey: &Survey, call: &ObservedCall) -> bool {
    let has_left_client = call.at_client.as_ref().is_none_or(|seen| seen.request && seen.dropped.is_none());
    match call.plan.path {
        CallPath::Loopback => false,
        CallPath::Tap | CallPath::Foreign(_) => has_left_client,
        // A host's firewall stops a call before any container's rules do.
        CallPath::Ingress(_) => {
            let is_accepted = matches!(call.outcome, ProbeOutcome::Answered(_) | ProbeOutcome::Reset);
            has_left_client && (is_accepted || survey.protocol == Protocol::Udp)
        }
    }
}

fn is_drop_by_policy(reason: &str) -> bool {
    reason == DropReason::Policy.name() || reason == DropReason::PolicyPending.name()
}
