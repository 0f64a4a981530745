//! Translates DOCKER-USER for the data plane, which applies it to the egress of Docker's containers.
//!
//! A copy in OUTPUT would not do. There, the packets of all engines' containers come from the one edge process, and
//! those from its raw and published sockets look like root's.

use std::ops::RangeInclusive;

use ipnet::IpNet;
use vxmesh_datapath::core::plan::{ForwardAction, ForwardCondition, ForwardMatch, ForwardRule};
use vxmesh_datapath::wire::frame::protocol;

use super::table::{DOCKER_USER_CHAIN, FilterRule, FilterTable, RuleAction, RuleOption, names_interface};

/// The data plane tries the rules one by one, for each new flow.
const MAX_EGRESS_RULES: usize = 1 << 16;
/// As in nftables.
const MAX_JUMP_DEPTH: usize = 16;
/// Linux's default, from which a container's connections come.
const EPHEMERAL_PORTS: RangeInclusive<u16> = 32_768..=60_999;
/// Matches of the sender that vxmesh cannot evaluate. Rules with them keep out strangers, not containers.
const STRANGER_MATCHES: [&str; 2] = ["--source-country", "--mac-source"];

/// The host's routes, each with the name of its interface, in the order in which they apply.
pub(crate) type NamedRoutes = [(IpNet, String)];

#[derive(Debug, Default)]
pub(crate) struct EgressRules {
    /// Empty if they would refuse nothing.
    pub(crate) rules: Vec<ForwardRule>,
    /// The texts of the rules that vxmesh cannot evaluate, and that may leave egress open.
    pub(crate) unevaluated: Vec<String>,
}

/// How an option matches the first packet of a container's flow to the outside.
enum FlowMatch {
    Decided(bool),
    Depends(ForwardMatch),
    Unknown,
}

struct EgressTranslation<'a> {
    table: &'a FilterTable,
    routes: Option<&'a NamedRoutes>,
    visited_rules: usize,
    refuses: bool,
    unevaluated: Vec<String>,
    /// The rules that let more pass than they should. That matters only if a later rule refuses something.
    widened: Vec<String>,
}

impl EgressRules {
    /// Without `routes`, an `-o` cannot be evaluated. In doubt a flow passes, and the rule is reported: an exemption
    /// that was left out would cut all containers off.
    pub(crate) fn of(table: &FilterTable, routes: Option<&NamedRoutes>) -> EgressRules {
        if !table.forwards_to_docker_user() {
            return EgressRules::default();
        }

        let (unevaluated, widened) = Default::default();
        let mut translation =
            EgressTranslation { table, routes, visited_rules: 0, refuses: false, unevaluated, widened };
        let rules = translation.translate_chain(DOCKER_USER_CHAIN, 0);
        EgressRules {
            rules: if translation.refuses { rules } else { Vec::new() },
            unevaluated: translation.unevaluated,
        }
    }
}

impl EgressTranslation<'_> {
    fn translate_chain(&mut self, chain: &str, depth: usize) -> Vec<ForwardRule> {
        let table = self.table;
        let mut translated = Vec::new();
        for rule in table.rules(chain) {
            let action = table.action(rule);
            let Some((conditions, is_exact)) = self.conditions_of(rule) else { continue };
            self.visited_rules += 1;
            if self.visited_rules > MAX_EGRESS_RULES || depth > MAX_JUMP_DEPTH {
                // Accept, since the rules that are left out may have exemptions.
                self.unevaluated.push(rule.text());
                translated.push(ForwardRule { conditions: Vec::new(), action: ForwardAction::Accept });
                break;
            }

            let is_last = conditions.is_empty() && is_exact && !matches!(action, RuleAction::Jump(_));
            let Some(action) = self.translate_action(rule, is_exact, depth) else { continue };
            translated.push(ForwardRule { conditions, action });
            if is_last {
                break;
            }
        }
        translated
    }

    /// What the data plane does for a rule, or `None` for nothing. Without `is_exact`, the rule's conditions match more
    /// flows than the rule does, so it must refuse none.
    fn translate_action(&mut self, rule: &FilterRule, is_exact: bool, depth: usize) -> Option<ForwardAction> {
        let action = self.table.action(rule);
        let (closes, exempts) = match action {
            RuleAction::Other => return None,
            RuleAction::Close => (true, false),
            RuleAction::Accept | RuleAction::Return => (false, true),
            RuleAction::Jump(_) | RuleAction::Goto(_) if is_exact => (false, false),
            RuleAction::Jump(chain) | RuleAction::Goto(chain) => (
                self.table.reachable(chain, |_| true).iter().any(|rule| rule.closes()),
                self.table.may_accept(chain) || action == RuleAction::Goto(chain),
            ),
        };

        if closes {
            self.unevaluated.append(&mut self.widened);
        }
        match (is_exact, closes, exempts) {
            (false, true, _) => self.unevaluated.push(rule.text()),
            (false, false, true) => self.widened.push(rule.text()),
            _ => self.refuses |= closes,
        }

        match action {
            RuleAction::Return => Some(ForwardAction::Return),
            RuleAction::Close if is_exact => Some(ForwardAction::Refuse(rule.text())),
            RuleAction::Jump(chain) if is_exact => Some(ForwardAction::Jump(self.translate_chain(chain, depth + 1))),
            RuleAction::Goto(chain) if is_exact => Some(ForwardAction::Goto(self.translate_chain(chain, depth + 1))),
            _ => exempts.then_some(ForwardAction::Accept),
        }
    }

    /// The conditions of a rule, and whether they are all that it has. `None` if it never matches egress.
    fn conditions_of(&self, rule: &FilterRule) -> Option<(Vec<ForwardCondition>, bool)> {
        let is_exemption = matches!(self.table.action(rule), RuleAction::Accept | RuleAction::Return);
        let mut conditions = Vec::new();
        let mut is_exact = true;
        for option in rule.matches_and_target().0 {
            match self.match_flows(option) {
                FlowMatch::Decided(matches) if matches == option.negated => return None,
                FlowMatch::Decided(_) => {}
                FlowMatch::Depends(matches) => conditions.push(ForwardCondition { negated: option.negated, matches }),
                FlowMatch::Unknown if !is_exemption && is_about_strangers(option) => return None,
                FlowMatch::Unknown => is_exact = false,
            }
        }
        Some((conditions, is_exact))
    }

    /// How an option matches, apart from its `!`.
    fn match_flows(&self, option: &RuleOption) -> FlowMatch {
        let value = option.value();
        let depends = |matches: Option<ForwardMatch>| matches.map_or(FlowMatch::Unknown, FlowMatch::Depends);

        match option.name.as_str() {
            "-m" | "--comment" => FlowMatch::Decided(true),
            "-i" if self.table.means_docker_bridge(value) => FlowMatch::Depends(ForwardMatch::Bridge(value.to_owned())),
            "-i" => FlowMatch::Decided(false),
            "-o" if self.table.means_docker_bridge(value) => FlowMatch::Decided(false),
            "-o" => depends(self.routes.map(|routes| route_match(routes, value))),

            "-s" | "--src-range" | "--ctorigsrc" => depends(option.addresses().map(ForwardMatch::Source)),
            "-d" | "--dst-range" | "--ctorigdst" => depends(option.addresses().map(ForwardMatch::Destination)),
            "--dport" | "--dports" | "--ctorigdstport" => depends(Some(ForwardMatch::Ports(option.ports().collect()))),
            "--sport" | "--sports" => match_source_ports(option),
            // Other protocols do not leave through vxmesh.
            "-p" => match value {
                "tcp" => FlowMatch::Depends(ForwardMatch::Protocol(protocol::TCP)),
                "udp" => FlowMatch::Depends(ForwardMatch::Protocol(protocol::UDP)),
                "icmp" => FlowMatch::Depends(ForwardMatch::Protocol(protocol::ICMP)),
                "ipv6-icmp" => FlowMatch::Depends(ForwardMatch::Protocol(protocol::ICMPV6)),
                _ => FlowMatch::Decided(false),
            },

            // The first packet is a SYN, a datagram or an echo request.
            "--ctstate" | "--state" => FlowMatch::Decided(option.lists("NEW")),
            "--ctdir" => FlowMatch::Decided(value == "ORIGINAL"),
            "--tcp-flags" => {
                let flags = if option.lists("SYN") { "SYN" } else { "NONE" };
                FlowMatch::Decided(option.values.last().is_some_and(|wanted| wanted == flags))
            }
            "--icmp-type" => FlowMatch::Decided(["any", "8", "8/0"].contains(&value)),
            "--icmpv6-type" => FlowMatch::Decided(["128", "128/0"].contains(&value)),
            _ => FlowMatch::Unknown,
        }
    }
}

/// Whether an option names senders by a list that vxmesh cannot read, as the ipsets of fail2ban and CrowdSec do.
fn is_about_strangers(option: &RuleOption) -> bool {
    let is_set_of_sources = option.name == "--match-set" && option.values.last().is_some_and(|side| side == "src");
    !option.negated && (is_set_of_sources || STRANGER_MATCHES.contains(&option.name.as_str()))
}

fn route_match(routes: &NamedRoutes, pattern: &str) -> ForwardMatch {
    let routes = routes.iter().map(|(to, interface)| (*to, names_interface(pattern, interface)));
    ForwardMatch::Routed(routes.collect())
}

fn match_source_ports(option: &RuleOption) -> FlowMatch {
    let (first, last) = EPHEMERAL_PORTS.into_inner();
    if option.ports().any(|range| range.contains(&first) && range.contains(&last)) {
        return FlowMatch::Decided(true);
    }
    let has_some = option.ports().any(|range| *range.start() <= last && first <= *range.end());
    if has_some { FlowMatch::Unknown } else { FlowMatch::Decided(false) }
}
