//! The copy of DOCKER-USER that INPUT applies to the ports which vxmesh opens in Docker's place.
//!
//! A jump to DOCKER-USER itself would not do: its ACCEPT would skip the host's own rules in INPUT. The copy has no
//! ACCEPT, so it only ever closes more.
//!
//! ```text
//!   INPUT -> VXMESH-INPUT: not `lo`, not established, by port -> VXMESH-<hash of its rules> -> ...
//! ```
//!
//! Ports for which the rules come to the same share their chains, and a chain's name tells whether it is current.
//!
//! The fuzz target `docker_user` compiles this file, so it imports nothing of vxmesh.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;

use super::ports::{ClientMatch, OpenPort};
use super::table::{DOCKER_USER_CHAIN, FilterRule, FilterTable, OWN_CHAIN_PREFIX, RuleAction, RuleOption, join};

pub(crate) const ENTRY_CHAIN: &str = "VXMESH-INPUT";
/// The targets that are copied besides DROP and REJECT. Others could accept a packet, or mark it for a rule that does.
const LOGGING_TARGETS: [&str; 2] = ["LOG", "NFLOG"];
/// A chain is copied once for each place that it can return to, so the copy can be far larger than the original.
const MAX_VISITED_RULES: usize = 1 << 20;
const MAX_CHAIN_DEPTH: usize = 64;

/// The copy would have too many rules, or too many chains in a row.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CopyTooLarge;

/// The chains that vxmesh should have, each with its rules.
#[derive(Debug, Default)]
pub(crate) struct InputCopy {
    chains: BTreeMap<String, Vec<String>>,
    visited_rules: usize,
}

/// Consecutive ports that share a chain.
struct PortRun {
    at: IpAddr,
    protocol: &'static str,
    first: u16,
    last: u16,
    chain: String,
}

impl InputCopy {
    /// The copy for those of `ports` that need one. Each port comes with the address at which it is open.
    pub(crate) fn of(table: &FilterTable, ports: &[(IpAddr, OpenPort)]) -> Result<InputCopy, CopyTooLarge> {
        let mut sorted = ports.to_vec();
        sorted.sort_unstable_by_key(|(at, port)| (*at, port.protocol, port.published));
        let by_port = ["--dport", "--dports", "--ctorigdstport"];
        let port_rules: Vec<&FilterRule> = table.all_rules().filter(|rule| rule.has(&by_port)).collect();

        let mut copy = InputCopy::default();
        // A container may have thousands of ports, which few rules tell apart.
        let mut chains_by_kind = BTreeMap::new();
        let mut runs: Vec<PortRun> = Vec::new();
        for (at, port) in sorted {
            let OpenPort { protocol, published, target } = port;
            let concerns = |rule: &&FilterRule| [published, target].map(|now| rule.concerns(protocol, published, now));
            let kind = (protocol, Vec::from_iter(port_rules.iter().map(concerns)));
            if !chains_by_kind.contains_key(&kind) {
                chains_by_kind.insert(kind.clone(), copy.copy_for_port(table, port)?);
            }
            let Some(chain) = chains_by_kind[&kind].clone() else { continue };

            match runs.last_mut() {
                Some(run)
                    if (run.at, run.protocol, &run.chain) == (at, protocol, &chain) && published - run.last < 2 =>
                {
                    run.last = published;
                }
                _ => runs.push(PortRun { at, protocol, first: published, last: published, chain }),
            }
        }

        if !runs.is_empty() {
            let exemptions = ["-i lo -j RETURN", "-m conntrack --ctstate RELATED,ESTABLISHED -j RETURN"];
            let rules = exemptions.map(str::to_owned).into_iter().chain(runs.iter().map(PortRun::rule));
            copy.chains.insert(ENTRY_CHAIN.to_owned(), rules.collect());
        }
        Ok(copy)
    }

    /// Returns the chain for a port's clients, or `None` if the port needs none.
    fn copy_for_port(&mut self, table: &FilterTable, port: OpenPort) -> Result<Option<String>, CopyTooLarge> {
        if !table.missed_rules(port).iter().any(|missed| missed.is_portable) {
            return Ok(None);
        }
        self.copy_rules(table, port, table.rules(DOCKER_USER_CHAIN), None, 0).map(Some)
    }

    /// Adds a chain that does with a port's clients what `rules` do, and returns its name. `after` is the chain with
    /// the rules that follow the jump to these.
    ///
    /// ACCEPT becomes RETURN, which must leave the whole copy. So a chain that may accept is entered by goto, which the
    /// kernel does not come back from, and continues by a goto to `after`. Unportable rules are left out.
    fn copy_rules(
        &mut self,
        table: &FilterTable,
        port: OpenPort,
        rules: &[FilterRule],
        after: Option<&str>,
        depth: usize,
    ) -> Result<String, CopyTooLarge> {
        self.visited_rules += rules.len() + 1;
        if depth > MAX_CHAIN_DEPTH || self.visited_rules > MAX_VISITED_RULES {
            return Err(CopyTooLarge);
        }

        let go_on = after.map(|after| format!("-g {after}"));
        let mut copied = Vec::new();
        for (position, rule) in rules.iter().enumerate() {
            let ClientMatch::Portable(matches) = table.match_clients(rule, Some(port)) else { continue };
            let mut copy = |rules, after: Option<&str>| self.copy_rules(table, port, rules, after, depth + 1);

            let target = match table.action(rule) {
                RuleAction::Accept => "-j RETURN".to_owned(),
                RuleAction::Return => go_on.clone().unwrap_or_else(|| "-j RETURN".to_owned()),
                RuleAction::Close => plain_target(rule),
                RuleAction::Other if LOGGING_TARGETS.contains(&rule.target()) => plain_target(rule),
                // `-m recent --set` needs no target.
                RuleAction::Other if rule.target().is_empty() && !matches.is_empty() => String::new(),
                RuleAction::Other => continue,
                RuleAction::Goto(chain) => format!("-g {}", copy(table.rules(chain), after)?),
                RuleAction::Jump(chain) if !table.may_accept(chain) => {
                    format!("-j {}", copy(table.rules(chain), None)?)
                }
                RuleAction::Jump(chain) => {
                    let rest = copy(&rules[position + 1..], after)?;
                    let nested = copy(table.rules(chain), Some(&rest))?;
                    copied.push(rule_text(&matches, &format!("-g {nested}")));
                    copied.push(format!("-g {rest}"));
                    return Ok(self.add_chain(copied));
                }
            };
            copied.push(rule_text(&matches, &target));
        }

        copied.extend(go_on);
        Ok(self.add_chain(copied))
    }

    fn add_chain(&mut self, rules: Vec<String>) -> String {
        let mut hasher = DefaultHasher::new();
        rules.hash(&mut hasher);
        let name = format!("{OWN_CHAIN_PREFIX}{:016x}", hasher.finish());
        self.chains.insert(name.clone(), rules);
        name
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.chains.is_empty()
    }

    /// Whether `table` has chains of vxmesh that this copy lacks.
    pub(crate) fn removes_chains(&self, table: &FilterTable) -> bool {
        table.own_chains().any(|chain| !self.chains.contains_key(chain))
    }

    /// The input of `iptables-restore --noflush` that gives `table` this copy, or `None` if it has it. The kernel
    /// applies it at once, so no packet meets half of it.
    pub(crate) fn script(&self, table: &FilterTable) -> Option<String> {
        let outdated = Vec::from_iter(self.chains.iter().filter(|(name, rules)| !has_chain(table, name, rules)));
        let unused = Vec::from_iter(table.own_chains().filter(|chain| !self.chains.contains_key(*chain)));

        // To declare a chain is to create or flush it.
        let declared = outdated.iter().map(|(name, _)| name.as_str()).chain(unused.iter().copied());
        let mut lines = Vec::from_iter(declared.map(|name| format!(":{name} - [0:0]")));
        for (name, rules) in outdated {
            lines.extend(rules.iter().map(|rule| format!("-A {name} {rule}")));
        }
        lines.extend(self.changes_of_input(table));
        lines.extend(unused.iter().map(|name| format!("-X {name}")));

        (!lines.is_empty()).then(|| format!("*filter\n{}\nCOMMIT\n", lines.join("\n")))
    }

    /// The commands that leave INPUT with one jump to the copy, before each rule that may accept, or with none.
    fn changes_of_input(&self, table: &FilterTable) -> Vec<String> {
        let jump = format!("-j {ENTRY_CHAIN}");
        let is_jump = |rule: &&FilterRule| join(&rule.options) == jump;
        let input = table.rules("INPUT");
        let jump_count = input.iter().filter(is_jump).count();

        // Other programs insert their jumps first too, so ours moves only if it must.
        let mut before = input.iter().take_while(|rule| !is_jump(rule));
        let is_first = !before.any(|rule| rule.target() == "ACCEPT" || table.may_accept(rule.target()));
        if !self.is_empty() && jump_count == 1 && is_first {
            return Vec::new();
        }

        let mut changes = vec![format!("-D INPUT {jump}"); jump_count];
        if !self.is_empty() {
            changes.push(format!("-I INPUT 1 {jump}"));
        }
        changes
    }
}

impl PortRun {
    /// The rule of the entry chain, as iptables prints it. It leaves a server alone that has the same port at another
    /// address.
    fn rule(&self) -> String {
        let PortRun { at, protocol, first, last, chain } = self;
        let address = if at.is_unspecified() { String::new() } else { format!("-d {}", ipnet::IpNet::from(*at)) };
        let ports = if first == last { first.to_string() } else { format!("{first}:{last}") };
        rule_text(&address, &format!("-p {protocol} -m {protocol} --dport {ports} -j {chain}"))
    }
}

/// Whether `table` has a chain with these rules. iptables may print a copied rule in other words than it was given, so
/// a chain that is named by its rules only has to have as many.
fn has_chain(table: &FilterTable, name: &str, rules: &[String]) -> bool {
    let present = table.rules(name);
    if name == ENTRY_CHAIN {
        return present.iter().map(|rule| join(&rule.options)).eq(rules.iter().cloned());
    }
    present.len() == rules.len() && table.own_chains().any(|own| own == name)
}

/// A rule's target, with those of its options that can be copied.
fn plain_target(rule: &FilterRule) -> String {
    let options = rule.matches_and_target().1.iter().skip(1).filter(|option| RuleOption::is_portable(option));
    rule_text(&format!("-j {}", rule.target()), &join(options))
}

/// Joins two parts of a rule, of which one may be empty.
fn rule_text(start: &str, end: &str) -> String {
    format!("{start} {end}").trim().to_owned()
}
