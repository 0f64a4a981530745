//! `--learn`: the list with which the command would pass, and a sentence for each server that it leaves out.

use std::collections::{BTreeMap, BTreeSet};

use vxmesh_datapath::core::policy::{Peer, Target, is_public};

use super::advice::{Advisor, peer_named};
use super::hosts_file::first_label;
use super::rules::CommandRules;
use super::summary::{MAX_REFUSAL_LINES, RefusalTally, Remedy};
use super::target_list::{covers_domain, covers_ports, exact_name, is_own_host};
use super::verdict::{Call, LookupVerdict, allows_lookup};
use crate::api::{Action, DnsQuery};

const MAX_PROXIED_TARGETS: usize = 1024;
const MAX_REMEMBERED_LOOKUPS: usize = 4096;

/// Collects what the daemon does not keep until the command's end.
pub(super) struct Learner {
    /// The targets of `--allow-file`, as they are written.
    listed: Vec<Target>,
    /// The ports of the host that they open: at its interfaces, and at its localhost.
    pub(super) listed_on_host: Vec<Target>,
    listed_on_localhost: BTreeSet<u16>,
    /// The ports of `--host-port`.
    given_ports: BTreeSet<u16>,
    /// The targets of what the proxy has passed on.
    proxied: BTreeSet<String>,
    /// One query for each name, with addresses if any had them.
    lookups: BTreeMap<String, DnsQuery>,
    lookup_cursor: Option<String>,
}

#[derive(Debug, Default)]
pub(super) struct LearnedList {
    targets: BTreeSet<String>,
    host_ports: BTreeSet<u16>,
    /// The lines that the file of `--allow-file` lacks.
    pub(super) new_lines: Vec<String>,
    /// Those of them that open a port of the host.
    pub(super) new_host_ports: Vec<String>,
    /// What the list lacks.
    omissions: Vec<String>,
}

impl Learner {
    /// `listed` are the targets of `--allow-file`, and `rules` what they would mean without `--learn`.
    pub(super) fn new(listed: Vec<Target>, rules: &CommandRules, given_ports: BTreeSet<u16>) -> Learner {
        Learner {
            listed,
            listed_on_host: rules.targets(Action::Allow).filter(|target| is_own_host(target)).cloned().collect(),
            listed_on_localhost: rules.host_ports(),
            given_ports,
            proxied: BTreeSet::new(),
            lookups: BTreeMap::new(),
            lookup_cursor: None,
        }
    }

    pub(super) fn add_proxied(&mut self, targets: Vec<String>) {
        if self.proxied.len() < MAX_PROXIED_TARGETS {
            self.proxied.extend(targets);
        }
    }

    /// Call this regularly: the daemon keeps only the latest queries, and an early one fails a job just as well.
    pub(super) fn fetch_lookups(&mut self, advisor: &Advisor) -> anyhow::Result<()> {
        let list = advisor.endpoint.dns_queries(self.lookup_cursor.as_deref())?;
        self.lookup_cursor = Some(list.coverage.next);
        for query in list.queries {
            let has_room = self.lookups.len() < MAX_REMEMBERED_LOOKUPS;
            if self.lookups.get(&query.name).map_or(has_room, |known| known.addresses.is_empty()) {
                self.lookups.insert(query.name.clone(), query);
            }
        }
        Ok(())
    }

    /// Builds the allowlist after the command has ended, from the connections that the daemon has recorded and the
    /// refusals in `tally`. `answering_ports` are the ports that have answered at the command's localhost.
    pub(super) fn finish(
        mut self,
        advisor: &Advisor,
        tally: &RefusalTally,
        answering_ports: &BTreeSet<u16>,
    ) -> anyhow::Result<LearnedList> {
        let mut suggestions = advisor.endpoint.suggestions()?;
        let queries: Vec<DnsQuery> = std::mem::take(&mut self.lookups).into_values().collect();
        let targets = std::mem::take(&mut self.proxied);
        let mut list = LearnedList { targets, omissions: suggestions.warnings, ..LearnedList::default() };
        if list.targets.len() >= MAX_PROXIED_TARGETS {
            list.omissions
                .push(format!("the list includes only the first {MAX_PROXIED_TARGETS} servers behind the proxy"));
        }
        if queries.len() >= MAX_REMEMBERED_LOOKUPS {
            list.omissions.push(format!("only the first {MAX_REMEMBERED_LOOKUPS} names were checked against the list"));
        }

        // These servers were reached by a name without a dot, such as `db:5432`.
        for target in suggestions.short_names {
            if advisor.is_on_network {
                list.omissions
                    .push(format!("{target} is left out: on a vxmesh network, this name would refer to a container"));
            } else {
                suggestions.targets.push(target);
            }
        }

        // `learned` turns a suggestion of the daemon into targets for `--allow`. `omissions` tells the user what the
        // list leaves out, such as the HTTP proxy, which would open every site.
        for suggested in &suggestions.targets {
            match advisor.learned(suggested) {
                Ok(learned) => list.targets.extend(learned),
                Err(why) => list.omissions.push(why),
            }
        }
        list.targets.retain(|target| !target.parse().is_ok_and(|target| is_ignored(advisor, &target)));

        // Some destinations, such as the host's ports, are refused even while learning. Add what would open them.
        for remedy in tally.remedies() {
            match remedy {
                Remedy::Allow(missing) => list.targets.extend(missing.iter().cloned()),
                Remedy::HostPort(port) => _ = list.host_ports.insert(*port),
                Remedy::Reason(_) => {}
            }
        }
        self.choose_new_lines(&mut list, advisor, &queries);
        list.host_ports.extend(self.listed_on_localhost.intersection(answering_ports));
        for port in self.given_ports.intersection(answering_ports).filter(|port| !list.host_ports.contains(port)) {
            list.omissions.push(format!("localhost:{port} is left out: keep passing --host-port for this port"));
        }

        let passed = parsed(&suggestions.targets);
        list.omissions.extend(passed.iter().flat_map(|target| self.omitted_aliases(advisor, target)));
        self.note_unreached(&mut list, advisor, parsed(&suggestions.refused), &queries);
        Ok(list)
    }

    fn choose_new_lines(&self, list: &mut LearnedList, advisor: &Advisor, queries: &[DnsQuery]) {
        for target in parsed(&list.targets) {
            // `Host: mirror` passes only under a rule for exactly `mirror.corp.example`.
            let is_completed = exact_name(&target).is_some_and(|name| advisor.judge.stem_of(name, queries) != name);
            let needs_own_line = is_completed && has_server_name(&target) && !self.listed.contains(&target);
            if self.is_listed(&target) && !needs_own_line {
                continue;
            }
            list.new_lines.push(target.to_string());
            if is_own_host(&target) {
                list.new_host_ports.push(target.to_string());
            }
        }

        for port in list.host_ports.difference(&self.listed_on_localhost) {
            list.new_lines.push(format!("localhost:{port}"));
            list.new_host_ports.push(format!("localhost:{port}"));
        }
    }

    /// Whether the file has a target, or a wildcard above it. Wider ports count only for the host: DNS and QUIC pass
    /// only if they are named.
    fn is_listed(&self, new: &Target) -> bool {
        if is_own_host(new) {
            return self.listed_on_host.iter().any(|old| covers_ports(old.ports, new.ports));
        }
        let mut with_ports = self.listed.iter().filter(|old| old.ports == new.ports);
        with_ports.any(|old| {
            old.peer == new.peer || matches!(&new.peer, Peer::Domain(name) if covers_domain(&old.peer, name))
        })
    }

    /// A web server in /etc/hosts is listed by its domains, which cover their first labels. The command may have used
    /// another short name, but a rule for that would open every site at the address.
    fn omitted_aliases(&self, advisor: &Advisor, reached: &Target) -> Vec<String> {
        let Peer::Prefix(net) = reached.peer else { return Vec::new() };
        let learned = advisor.hosts.names_of(net.addr());

        let mut omissions = Vec::new();
        for entry in advisor.hosts.entries.iter().filter(|entry| entry.address == net.addr()) {
            let is_covered = learned.iter().any(|name| *name == entry.name || first_label(name) == entry.name);
            let target = Target { peer: Peer::Name(entry.name.clone()), ports: reached.ports };
            if has_server_name(&target) && !is_covered && !self.is_listed(&target) {
                omissions.push(format!("{target} is left out: add it if the command uses this name from /etc/hosts"));
            }
        }
        omissions
    }

    /// Names the attempts that have reached no server, if they will count as refusals under the new list.
    fn note_unreached(&self, list: &mut LearnedList, advisor: &Advisor, mut failed: Vec<Target>, queries: &[DnsQuery]) {
        let mut allowed = parsed(&list.targets);
        failed
            .retain(|it| !is_own_host(it) && !allowed.contains(it) && !self.is_listed(it) && !is_ignored(advisor, it));
        for target in &failed {
            let advice = ignore_advice(&target.to_string());
            list.omissions.push(format!("{target} is left out: no connection to it succeeded{advice}"));
        }

        // A name without a dot in the file opens nothing unless it has an address.
        let is_found = |name: &str| queries.iter().any(|it| !it.addresses.is_empty() && first_label(&it.name) == name);
        allowed
            .extend(self.listed.iter().filter(|it| !matches!(&it.peer, Peer::Name(name) if !is_found(name))).cloned());
        // The failed targets have their sentence, which covers their lookups too.
        allowed.append(&mut failed);

        let mut stems = BTreeSet::new();
        for DnsQuery { name, rcode, addresses, .. } in queries {
            // A network's own names resolve under any rules.
            let may_be_container =
                advisor.is_on_network && rcode == "NOERROR" && !addresses.iter().any(|ip| is_public(*ip));
            let is_refused = !may_be_container && !allows_lookup(&allowed, name);
            if is_refused && advisor.judge.judge_lookup(name, &allowed, queries) == LookupVerdict::Counts {
                stems.insert(advisor.judge.stem_of(name, queries));
            }
        }
        for name in stems {
            let advice = if peer_named(name).is_some() { ignore_advice(name) } else { String::new() };
            list.omissions.push(format!("{name} is left out: it was looked up, but never contacted{advice}"));
        }
    }
}

impl LearnedList {
    /// The options come last.
    pub(super) fn lines(&self) -> Vec<String> {
        let mut lines: Vec<String> = self.omissions.iter().take(MAX_REFUSAL_LINES).cloned().collect();
        if self.omissions.len() > MAX_REFUSAL_LINES {
            lines.push(format!("{} more targets are left out", self.omissions.len() - MAX_REFUSAL_LINES));
        }

        let mut options = Vec::new();
        if !self.targets.is_empty() {
            options.extend(Remedy::Allow(self.targets.iter().cloned().collect()).option());
        }
        options.extend(self.host_ports.iter().filter_map(|port| Remedy::HostPort(*port).option()));

        if !options.is_empty() {
            lines.push(format!("to allow what the command has reached: {}", options.join(" ")));
        } else if lines.is_empty() {
            lines.push("the command did not reach any server".to_owned());
        }
        lines
    }
}

fn parsed<'a>(targets: impl IntoIterator<Item = &'a String>) -> Vec<Target> {
    targets.into_iter().filter_map(|target| target.parse().ok()).collect()
}

/// Whether the refusal of the connection for which a target was suggested would be ignored.
fn is_ignored(advisor: &Advisor, target: &Target) -> bool {
    let address = match target.peer {
        Peer::Prefix(net) | Peer::DomainIn(_, net) => Some(net.addr()),
        _ => None,
    };
    let peer = target.peer.to_string();
    let host = exact_name(target).unwrap_or(&peer);
    advisor.judge.ignores(Call { host, address, ports: target.ports, is_own_host: is_own_host(target) })
}

/// Whether a rule by domain would check the TLS server name or the HTTP host at a learned target's port.
fn has_server_name(target: &Target) -> bool {
    target.ports.protocol.is_none() && matches!(target.ports.range, Some((80 | 443, _)))
}

fn ignore_advice(target: &str) -> String {
    format!("; if the job does not need it, add `ignore {target}` to the allow file")
}
