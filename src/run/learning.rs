//! `--learn`: the list with which the command would pass, and a sentence for each server that it leaves out.

use std::collections::BTreeSet;

use vxmesh_datapath::core::policy::{Peer, Target};

use super::advice::Advisor;
use super::summary::{MAX_REFUSAL_LINES, RefusalTally, Remedy};

#[derive(Debug, Default)]
pub(super) struct LearnedList {
    pub(super) targets: BTreeSet<String>,
    pub(super) host_ports: BTreeSet<u16>,
    /// What the list lacks.
    omissions: Vec<String>,
}

impl LearnedList {
    /// Builds the allowlist of `--learn` after the command has ended, from the connections that the daemon has recorded
    /// and the refusals in `tally`. `proxied` adds the servers that the command has reached through the HTTP proxy,
    /// which the daemon has not seen.
    pub(super) fn collect(
        advisor: &Advisor,
        tally: &RefusalTally,
        proxied: BTreeSet<String>,
    ) -> anyhow::Result<LearnedList> {
        let mut suggestions = advisor.endpoint.suggestions()?;
        let mut list = LearnedList { targets: proxied, omissions: suggestions.warnings, ..LearnedList::default() };

        // These servers were reached by a name without a dot, such as `db:5432`.
        for target in suggestions.short_names {
            if advisor.is_on_network {
                list.omissions.push(format!("{target} is left out: on a network, this name would mean a container"));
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

        // Some destinations, such as the host's ports, are refused even while learning. Add what would open them.
        for remedy in tally.remedies() {
            match remedy {
                Remedy::Allow(missing) => list.targets.extend(missing.iter().cloned()),
                Remedy::HostPort(port) => _ = list.host_ports.insert(*port),
                Remedy::Reason(_) => {}
            }
        }

        list.note_unreached(advisor, &suggestions.targets, &suggestions.refused)?;
        Ok(list)
    }

    /// Names the attempts that have reached no server. The list does not open them, so they will count as refusals.
    fn note_unreached(&mut self, advisor: &Advisor, passed: &[String], failed: &[String]) -> anyhow::Result<()> {
        for target in failed {
            let is_own_host = target.parse::<Target>().is_ok_and(|target| target.peer == Peer::Host);
            if !is_own_host && !self.targets.contains(target) {
                self.omissions.push(format!("{target} is left out: no connection to it has succeeded"));
            }
        }

        // A network's own names resolve under any rules, and the queries do not tell them from others.
        if advisor.is_on_network {
            return Ok(());
        }
        let mut names = advisor.names_looked_up()?;
        for target in self.targets.iter().chain(passed).chain(failed) {
            names.remove(target.split([':', '@', '/']).next().unwrap_or_default());
        }
        self.omissions
            .extend(names.iter().map(|name| format!("{name} is left out: it was looked up, but no target has it")));
        Ok(())
    }

    /// The options come last.
    pub(super) fn lines(&self) -> Vec<String> {
        let mut lines: Vec<String> = self.omissions.iter().take(MAX_REFUSAL_LINES).cloned().collect();
        if self.omissions.len() > MAX_REFUSAL_LINES {
            lines.push(format!("{} more are left out", self.omissions.len() - MAX_REFUSAL_LINES));
        }

        let mut options = Vec::new();
        if !self.targets.is_empty() {
            options.extend(Remedy::Allow(self.targets.iter().cloned().collect()).option());
        }
        options.extend(self.host_ports.iter().filter_map(|port| Remedy::HostPort(*port).option()));

        if !options.is_empty() {
            lines.push(format!("to allow what the command has reached: {}", options.join(" ")));
        } else if lines.is_empty() {
            lines.push("the command has reached no server".to_owned());
        }
        lines
    }
}
