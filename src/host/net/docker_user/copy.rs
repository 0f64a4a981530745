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
/// The match modules that count packets, and so must not be repeated.
const COUNTING_MODULES: [&str; 4] = ["connlimit", "hashlimit", "limit", "recent"];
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

/// A rule, with what is left of its matches for one port.
#[derive(Clone)]
struct PortRule<'a> {
    matches: String,
    rule: &'a FilterRule,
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
        if !table.needs_copy(port) {
            return Ok(None);
        }
        self.copy_chain(table, port, DOCKER_USER_CHAIN, None, 0).map(Some)
    }

    /// Adds a chain that does with a port's clients what `chain` does, and returns its name. `after` is the chain with
    /// the rules that follow the jump to it.
    fn copy_chain(
        &mut self,
        table: &FilterTable,
        port: OpenPort,
        chain: &str,
        after: Option<&str>,
        depth: usize,
    ) -> Result<String, CopyTooLarge> {
        let rules = self.flatten(table, port, chain, depth)?;
        self.copy_rules(table, port, &rules, after, depth)
    }

    /// The portable rules of a chain for a port. Where possible, a jump to a chain that may accept is replaced by that
    /// chain's rules: each such jump that stays costs a level, and nftables allows 16.
    fn flatten<'a>(
        &mut self,
        table: &'a FilterTable,
        port: OpenPort,
        chain: &str,
        depth: usize,
    ) -> Result<Vec<PortRule<'a>>, CopyTooLarge> {
        let mut flat = Vec::new();
        for rule in table.rules(chain) {
            self.count_visits(1, depth)?;
            let ClientMatch::Portable(matches) = table.match_clients(rule, Some(port)) else { continue };
            let inlined = match table.action(rule) {
                RuleAction::Jump(called) if table.may_accept(called) => {
                    let called = self.flatten(table, port, called, depth + 1)?;
                    self.count_visits(called.len(), depth)?;
                    inline(table, &matches, &called)
                }
                _ => None,
            };
            flat.extend(inlined.unwrap_or_else(|| vec![PortRule { matches, rule }]));
        }
        Ok(flat)
    }

    /// As [`InputCopy::copy_chain`], for some of a chain's rules.
    ///
    /// ACCEPT becomes RETURN, which must leave the whole copy. So a chain that may accept is entered by goto, which the
    /// kernel does not come back from, and continues by a goto to `after`.
    fn copy_rules(
        &mut self,
        table: &FilterTable,
        port: OpenPort,
        rules: &[PortRule<'_>],
        after: Option<&str>,
        depth: usize,
    ) -> Result<String, CopyTooLarge> {
        self.count_visits(rules.len() + 1, depth)?;

        let go_on = after.map(|after| format!("-g {after}"));
        let mut copied = Vec::new();
        for (position, PortRule { matches, rule }) in rules.iter().enumerate() {
            let target = match table.action(rule) {
                RuleAction::Accept => "-j RETURN".to_owned(),
                RuleAction::Return => go_on.clone().unwrap_or_else(|| "-j RETURN".to_owned()),
                RuleAction::Close => plain_target(rule),
                RuleAction::Other if LOGGING_TARGETS.contains(&rule.target()) => plain_target(rule),
                // `-m recent --set` needs no target.
                RuleAction::Other if rule.target().is_empty() && !matches.is_empty() => String::new(),
                RuleAction::Other => continue,
                RuleAction::Goto(chain) => format!("-g {}", self.copy_chain(table, port, chain, after, depth + 1)?),
                RuleAction::Jump(chain) if !table.may_accept(chain) => {
                    format!("-j {}", self.copy_chain(table, port, chain, None, depth + 1)?)
                }
                RuleAction::Jump(chain) => {
                    // A packet that has come back from a chain would do so again, so it skips the other jumps there.
                    let mut later = rules[position + 1..].to_vec();
                    later.retain(|later| table.action(later.rule) != RuleAction::Jump(chain));
                    let rest = self.copy_rules(table, port, &later, after, depth + 1)?;
                    let nested = self.copy_chain(table, port, chain, Some(&rest), depth + 1)?;

                    copied.push(rule_text(matches, &format!("-g {nested}")));
                    if position + 1 + later.len() < rules.len() {
                        continue;
                    }
                    copied.push(format!("-g {rest}"));
                    return Ok(self.add_chain(copied));
                }
            };
            copied.push(rule_text(matches, &target));
        }

        copied.extend(go_on);
        Ok(self.add_chain(copied))
    }

    fn count_visits(&mut self, rule_count: usize, depth: usize) -> Result<(), CopyTooLarge> {
        self.visited_rules += rule_count;
        if depth > MAX_CHAIN_DEPTH || self.visited_rules > MAX_VISITED_RULES { Err(CopyTooLarge) } else { Ok(()) }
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
        // Of a table that cannot be listed whole, only the jump is known.
        let entry = table.rules("INPUT").iter().map(FilterRule::target).filter(|target| *target == ENTRY_CHAIN);
        table.own_chains().chain(entry).any(|chain| !self.chains.contains_key(chain))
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

/// The rules of a `called` chain, each with the matches of the jump too. `None` if they would not do the same, as when
/// some packets leave the chain early.
fn inline<'a>(table: &FilterTable, jump_matches: &str, called: &[PortRule<'a>]) -> Option<Vec<PortRule<'a>>> {
    let jump = parse_matches(jump_matches)?;
    if jump.options.iter().any(|option| option.name == "-m" && COUNTING_MODULES.contains(&option.value())) {
        return None;
    }

    let mut inlined = Vec::new();
    for PortRule { matches, rule } in called {
        match table.action(rule) {
            RuleAction::Return if matches.is_empty() => break,
            RuleAction::Return | RuleAction::Goto(_) => return None,
            _ => inlined.push(PortRule { matches: both_matches(&jump, &parse_matches(matches)?)?, rule }),
        }
    }
    Some(inlined)
}

fn parse_matches(matches: &str) -> Option<FilterRule> {
    FilterRule::parse(&format!("-A {ENTRY_CHAIN} {matches}"))
}

/// The matches for the packets that two rules both match, if one rule can have them. It can repeat a module, but has
/// only one source, interface and protocol.
fn both_matches(first: &FilterRule, second: &FilterRule) -> Option<String> {
    let mut text = join(&first.options);
    for option in &second.options {
        let is_single = ["-s", "-i", "-p"].contains(&option.name.as_str());
        let added = match first.options.iter().find(|other| is_single && other.name == option.name) {
            None => join([option]),
            Some(other) if join([other]) == join([option]) => continue,
            Some(_) if option.name == "-s" => {
                let (sources, not) = (option.addresses()?, if option.negated { "! " } else { "" });
                format!("-m iprange {not}--src-range {}-{}", sources.start(), sources.end())
            }
            Some(_) => return None,
        };
        text = rule_text(&text, &added);
    }
    Some(text)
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
