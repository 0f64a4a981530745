//! Brings a list of links below a limit without losing a byte: the smallest are merged, and lose as little as will do.

use std::cmp::Reverse;

use vxmesh_controlplane::compact::OrderBy;

use super::named::bare;
use crate::api::{LinkReport, Party, PartyKind, RefusingRule, Verdict};

/// What links give up, in this order. The *peer* is the end whose host has not reported the link.
#[derive(Clone, Copy)]
enum FoldStep {
    PeerToWorkload,
    OwnToWorkload,
    Host,
    Port,
    PeerWithoutWorkload,
    OwnWithoutWorkload,
    Everything,
}

const FOLD_STEPS: [FoldStep; 7] = [
    FoldStep::PeerToWorkload,
    FoldStep::OwnToWorkload,
    FoldStep::Host,
    FoldStep::Port,
    FoldStep::PeerWithoutWorkload,
    FoldStep::OwnWithoutWorkload,
    FoldStep::Everything,
];

/// How to fold.
pub(in crate::daemon) struct LinkFolding<'a> {
    pub(in crate::daemon) max_links: usize,
    /// Workloads and containers whose links go last, with commas between them.
    pub(in crate::daemon) focus: &'a str,
    /// The host that reports all these links. Its name stays on them, since only then other hosts believe them.
    pub(in crate::daemon) host: Option<&'a str>,
}

impl LinkFolding<'_> {
    /// Folds and sorts links. Returns by how many they are fewer.
    pub(in crate::daemon) fn apply(&self, links: &mut Vec<LinkReport>) -> u64 {
        let before = links.len();
        if before > self.max_links {
            // Failed links have few bytes, and would always be the first to go.
            let (mut failed, passed): (Vec<_>, Vec<_>) = links.drain(..).partition(has_failed);
            *links = passed;
            self.fold(&mut failed, self.max_links.saturating_sub(links.len()).max(self.max_links / 4));
            self.fold(links, self.max_links.saturating_sub(failed.len()));
            links.extend(failed);
        }
        links.order_by_key(size);
        (before - links.len()) as u64
    }

    /// Keeps `max / 2` links whole, those in focus and the largest. The others lose detail until all fit into `max`.
    fn fold(&self, links: &mut Vec<LinkReport>, max: usize) {
        if links.len() <= max {
            return;
        }

        links.sort_by_cached_key(|report| (!self.is_in_focus(report), size(report)));
        let mut rest = links.split_off(max / 2);
        for step in FOLD_STEPS {
            for report in &mut rest {
                self.drop_detail(report, step);
            }
            merge_equal(&mut rest);
            if links.len() + rest.len() <= max {
                break;
            }
        }
        links.extend(rest);
    }

    fn is_in_focus(&self, LinkReport { link, workloads, .. }: &LinkReport) -> bool {
        let names = [&link.source.name, &link.destination.name].into_iter();
        let mut names = names.chain(&workloads.source_workload).chain(&workloads.destination_workload);
        names.any(|name| self.focus.split(',').any(|wanted| wanted == name))
    }

    /// Erases one kind of detail from a *link*, a row of the traffic report with the traffic between two parties. Rows
    /// that become equal can then be merged, which shortens a report that is too long. The caller takes the steps in
    /// the order of the arms below.
    ///
    /// A *workload* is the group that a container belongs to, such as its service. `self.host` is the host that has
    /// reported all rows, or `None` if they come from several.
    fn drop_detail(&self, report: &mut LinkReport, step: FoldStep) {
        // `own` is the end on the host that has reported the row.
        let (mut own, mut peer) = self.own_and_peer(report);

        match step {
            FoldStep::PeerToWorkload => {
                peer.merge_into_group();
                report.link.destination_ip = None;
                report.source_ip = None;
            }
            FoldStep::OwnToWorkload => own.merge_into_workload_on_its_host(),
            // A single host's report keeps the host's name, because other hosts believe its rows only then.
            FoldStep::Host if self.host.is_some() => {}
            FoldStep::Host => own.merge_group_across_hosts(),
            FoldStep::Port => {
                report.link.protocol = None;
                report.link.destination_port = None;
            }

            // In the remaining steps, an end without a workload becomes just `outside` or `others`.
            FoldStep::PeerWithoutWorkload => peer.anonymize_without_workload(None),
            FoldStep::OwnWithoutWorkload => {
                peer.anonymize_without_workload(None);
                own.anonymize_without_workload(self.host);
            }
            FoldStep::Everything => {
                *own.workload = None;
                *peer.workload = None;
                peer.anonymize_without_workload(None);
                own.anonymize_without_workload(self.host);
                report.link.destination_service = None;
                // Forget which rule has refused, but not whether that was only a dry run.
                report.refusal = RefusingRule { dry_run: report.refusal.dry_run, ..RefusingRule::default() };
            }
        }
    }

    /// The end of a link on the host that has reported it, and the other end. Among the links of several hosts, the
    /// source counts as the first if it is on any host.
    fn own_and_peer<'r>(&self, report: &'r mut LinkReport) -> (LinkEnd<'r>, LinkEnd<'r>) {
        let LinkReport { link, workloads, .. } = report;
        let source_host = link.source.node_name.as_deref();
        let is_outgoing = source_host.is_some() && self.host.is_none_or(|host| source_host == Some(host));

        let source = LinkEnd { party: &mut link.source, workload: &mut workloads.source_workload };
        let destination = LinkEnd { party: &mut link.destination, workload: &mut workloads.destination_workload };
        if is_outgoing { (source, destination) } else { (destination, source) }
    }
}

/// The source or the destination of a link.
struct LinkEnd<'a> {
    party: &'a mut Party,
    workload: &'a mut Option<String>,
}

impl LinkEnd<'_> {
    /// Replaces the party by its workload, or an unnamed outside address by the group `outside`.
    fn merge_into_group(&mut self) {
        if let Some(workload) = self.workload.as_deref() {
            *self.party = group(workload);
        } else if is_unnamed_outside(self.party) {
            *self.party = group(OUTSIDE);
        }
    }

    fn merge_into_workload_on_its_host(&mut self) {
        if let Some(workload) = self.workload.as_deref() {
            *self.party = Party { node_name: self.party.node_name.clone(), ..group(workload) };
        }
    }

    /// Erases the host of a group. A single container keeps its host.
    fn merge_group_across_hosts(&mut self) {
        if self.party.kind == PartyKind::Others {
            self.party.node_name = None;
        }
    }

    /// Replaces a party that has no workload with `outside` or `others`, on `host`.
    fn anonymize_without_workload(&mut self, host: Option<&str>) {
        if self.workload.is_some() {
            return;
        }
        let is_outside = self.party.kind == PartyKind::Outside || self.party.name == OUTSIDE;
        let name = if is_outside { OUTSIDE } else { OTHERS };
        *self.party = Party { node_name: host.map(str::to_owned), ..group(name) };
    }
}

fn is_unnamed_outside(party: &Party) -> bool {
    party.kind == PartyKind::Outside && party.name.parse::<std::net::IpAddr>().is_ok()
}

fn has_failed(report: &LinkReport) -> bool {
    report.link.fate.verdict != Verdict::Forwarded || report.refusal.dry_run
}

pub(super) const OUTSIDE: &str = "outside";
pub(super) const OTHERS: &str = "others";

/// Many parties as one.
pub(super) fn group(name: &str) -> Party {
    bare(PartyKind::Others, name.to_owned())
}

fn size(it: &LinkReport) -> Reverse<(u64, u64)> {
    Reverse((it.link.amounts.bytes(), it.link.connections))
}

/// All of a link but its counters and its age.
fn identity(LinkReport { link, source_ip, workloads, refusal, .. }: &LinkReport) -> impl Ord + '_ {
    let service = link.destination_service.as_ref().map(|service| &service.name);
    let fate = (link.fate.verdict.name(), &link.fate.drop_reason_desc, &link.fate.reason);
    let target = (service, link.destination_ip, &link.protocol, link.destination_port);
    (&link.source, source_ip, &link.destination, target, fate, workloads, refusal)
}

fn merge_equal(links: &mut Vec<LinkReport>) {
    links.sort_unstable_by(|a, b| identity(a).cmp(&identity(b)));
    links.dedup_by(|more, sum| {
        let is_equal = identity(more) == identity(sum);
        if is_equal {
            sum.link.connections = sum.link.connections.saturating_add(more.link.connections);
            sum.link.amounts.include(more.link.amounts);
            sum.last_seen_seconds = sum.last_seen_seconds.into_iter().chain(more.last_seen_seconds).min();
        }
        is_equal
    });
}
