//! The filter table of one address family, as `iptables -S` prints it.
//!
//! The fuzz target `docker_user` compiles this file, so it imports nothing of vxmesh.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;

pub(crate) const DOCKER_USER_CHAIN: &str = "DOCKER-USER";
/// The names of all chains that vxmesh makes begin with this.
pub(crate) const OWN_CHAIN_PREFIX: &str = "VXMESH-";
/// The bridge that a plain container has beside a vxmesh network.
pub(crate) const PLAIN_BRIDGE: &str = "docker_gwbridge";
const DEFAULT_BRIDGE: &str = "docker0";

#[derive(Debug, Default)]
pub(crate) struct FilterTable {
    chains: BTreeMap<String, Vec<FilterRule>>,
    /// Whether INPUT has the policy DROP, as with ufw.
    pub(crate) drops_by_default: bool,
    /// Docker's bridges, each with one of its subnets. Only rules for these can mean containers.
    pub(crate) bridges: Vec<(String, IpNet)>,
}

#[derive(Debug)]
pub(crate) struct FilterRule {
    pub(crate) chain: String,
    /// Matches and the target with its options, in order.
    pub(crate) options: Vec<RuleOption>,
}

#[derive(Debug)]
pub(crate) struct RuleOption {
    pub(crate) negated: bool,
    pub(crate) name: String,
    /// The words after the name. Those of a quoted text keep their quotes.
    pub(crate) values: Vec<String>,
}

/// What a rule does with a packet that it matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RuleAction<'a> {
    Accept,
    Return,
    /// DROP or REJECT.
    Close,
    Jump(&'a str),
    /// As `Jump`, but the packet does not come back to this chain.
    Goto(&'a str),
    /// Another target, such as LOG, or none.
    Other,
}

impl FilterTable {
    /// `subnets` are those of the host's bridges, by name.
    pub(crate) fn parse(text: &str, subnets: Vec<(String, IpNet)>) -> FilterTable {
        let mut table = FilterTable::default();
        for line in text.lines() {
            table.drops_by_default |= line == "-P INPUT DROP";
            if let Some(chain) = line.strip_prefix("-N ") {
                table.chains.entry(chain.to_owned()).or_default();
            } else if let Some(rule) = FilterRule::parse(line) {
                table.chains.entry(rule.chain.clone()).or_default().push(rule);
            }
        }

        table.bridges = table.bridges_of_docker(subnets);
        table
    }

    /// Leaves out other bridges, such as a `br-lan` that carries the LAN. Users can name Docker's as they like, but
    /// then Docker's own rules name them too.
    fn bridges_of_docker(&self, mut subnets: Vec<(String, IpNet)>) -> Vec<(String, IpNet)> {
        let to_ports = self.all_rules().filter(|rule| rule.target() == "DOCKER");
        let named: BTreeSet<&str> = to_ports.filter_map(|rule| rule.value("-o")).collect();
        subnets.retain(|(name, _)| has_name_of_docker_bridge(name) || named.contains(name.as_str()));

        // Docker creates this bridge for the first plain container, usually in the subnet after docker0's.
        let subnet_of = |wanted: &str| subnets.iter().find(|(name, _)| name == wanted).map(|(_, subnet)| *subnet);
        if subnet_of(PLAIN_BRIDGE).is_none()
            && let Some(IpNet::V4(first)) = subnet_of(DEFAULT_BRIDGE)
            && let Some(next) = first.broadcast().to_bits().checked_add(1)
        {
            subnets.push((PLAIN_BRIDGE.to_owned(), IpNet::new_assert(IpAddr::V4(next.into()), first.prefix_len())));
        }
        subnets
    }

    pub(crate) fn rules(&self, chain: &str) -> &[FilterRule] {
        self.chains.get(chain).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn all_rules(&self) -> impl Iterator<Item = &FilterRule> {
        self.chains.values().flatten()
    }

    /// The names of the chains that vxmesh has made.
    pub(crate) fn own_chains(&self) -> impl Iterator<Item = &str> {
        let is_own = |name: &&str| {
            name.strip_prefix(OWN_CHAIN_PREFIX).is_some_and(|rest| rest.bytes().all(|it| it.is_ascii_alphanumeric()))
        };
        self.chains.keys().map(String::as_str).filter(is_own)
    }

    /// Whether DOCKER-USER has rules besides Docker's own RETURN.
    pub(crate) fn has_user_rules(&self) -> bool {
        self.rules(DOCKER_USER_CHAIN).iter().any(|rule| rule.target() != "RETURN")
    }

    /// Whether DOCKER-USER has rules, and FORWARD does not jump to them.
    pub(crate) fn skips_user_rules(&self) -> bool {
        self.has_user_rules() && !self.forwards_to_docker_user()
    }

    /// Whether DOCKER-USER is in force. A firewall's reload can leave the chain, and remove Docker's jump to it.
    pub(crate) fn forwards_to_docker_user(&self) -> bool {
        self.reachable("FORWARD", |_| true).iter().any(|rule| rule.target() == DOCKER_USER_CHAIN)
    }

    /// The chosen rules of a chain, and of the chains that they jump to, except DOCKER-USER and vxmesh's own.
    pub(crate) fn reachable<'a>(
        &'a self,
        chain: &'a str,
        is_chosen: impl Fn(&FilterRule) -> bool,
    ) -> Vec<&'a FilterRule> {
        let mut found = Vec::new();
        let mut waiting = vec![chain];
        let mut seen = BTreeSet::from([chain, DOCKER_USER_CHAIN]);
        while let Some(chain) = waiting.pop() {
            for rule in self.rules(chain).iter().filter(|rule| is_chosen(rule)) {
                if !rule.target().starts_with(OWN_CHAIN_PREFIX) && seen.insert(rule.target()) {
                    waiting.push(rule.target());
                }
                found.push(rule);
            }
        }
        found
    }

    /// Whether a chain, or one that it jumps to, has an ACCEPT.
    pub(crate) fn may_accept(&self, chain: &str) -> bool {
        self.reachable(chain, |_| true).iter().any(|rule| rule.target() == "ACCEPT")
    }

    pub(crate) fn action<'a>(&self, rule: &'a FilterRule) -> RuleAction<'a> {
        match rule.target() {
            "ACCEPT" => RuleAction::Accept,
            "RETURN" => RuleAction::Return,
            _ if rule.closes() => RuleAction::Close,
            other if !self.chains.contains_key(other) => RuleAction::Other,
            chain if rule.has(&["-g"]) => RuleAction::Goto(chain),
            chain => RuleAction::Jump(chain),
        }
    }

    /// Whether the value of `-i` or `-o` can mean one of Docker's bridges, also one that does not exist now.
    pub(crate) fn means_docker_bridge(&self, pattern: &str) -> bool {
        has_name_of_docker_bridge(pattern) || self.bridges.iter().any(|(name, _)| names_interface(pattern, name))
    }
}

impl FilterRule {
    pub(crate) fn parse(line: &str) -> Option<FilterRule> {
        let mut words = line.strip_prefix("-A ")?.trim_end().split(' ');
        let mut rule = FilterRule { chain: words.next()?.to_owned(), options: Vec::new() };
        let mut negated = false;
        let mut is_quoted = false;
        for word in words {
            if !is_quoted && word == "!" {
                negated = true;
            } else if !is_quoted && word.starts_with('-') {
                let negated = std::mem::take(&mut negated);
                rule.options.push(RuleOption { negated, name: word.to_owned(), values: Vec::new() });
            } else {
                is_quoted ^= word.replace("\\\\", "").replace("\\\"", "").matches('"').count() % 2 == 1;
                rule.options.last_mut()?.values.push(word.to_owned());
            }
        }
        Some(rule)
    }

    pub(crate) fn has(&self, names: &[&str]) -> bool {
        self.options.iter().any(|option| names.contains(&option.name.as_str()))
    }

    /// The value of an option that is not negated.
    pub(crate) fn value(&self, name: &str) -> Option<&str> {
        self.options.iter().find(|option| option.name == name && !option.negated).map(RuleOption::value)
    }

    pub(crate) fn target(&self) -> &str {
        self.value("-j").or_else(|| self.value("-g")).unwrap_or_default()
    }

    pub(crate) fn closes(&self) -> bool {
        matches!(self.target(), "DROP" | "REJECT")
    }

    /// The options before the target, and the target with its own.
    pub(crate) fn matches_and_target(&self) -> (&[RuleOption], &[RuleOption]) {
        let target = self.options.iter().position(|option| option.name == "-j" || option.name == "-g");
        self.options.split_at(target.unwrap_or(self.options.len()))
    }

    pub(crate) fn text(&self) -> String {
        format!("-A {} {}", self.chain, join(&self.options))
    }
}

impl RuleOption {
    pub(crate) fn value(&self) -> &str {
        self.values.first().map_or("", String::as_str)
    }

    /// Whether the value is a list with this word, such as `NEW,DNAT`.
    pub(crate) fn lists(&self, word: &str) -> bool {
        self.value().split(',').any(|listed| listed == word)
    }

    /// The ports of a value such as `80,8000:8100`.
    pub(crate) fn ports(&self) -> impl Iterator<Item = RangeInclusive<u16>> {
        self.value().split(',').filter_map(|range| {
            let (first, last) = range.split_once(':').unwrap_or((range, range));
            Some(first.parse().ok()?..=last.parse().ok()?)
        })
    }

    pub(crate) fn lists_port(&self, port: u16) -> bool {
        self.ports().any(|range| range.contains(&port))
    }

    /// The addresses of a value such as `10.0.0.0/8`, `10.0.0.1` or `10.0.0.1-10.0.0.9`.
    pub(crate) fn addresses(&self) -> Option<RangeInclusive<IpAddr>> {
        let value = self.value();
        if let Ok(net) = value.parse::<IpNet>() {
            return Some(net.network()..=net.broadcast());
        }
        let (first, last) = value.split_once('-').unwrap_or((value, value));
        Some(first.parse().ok()?..=last.parse().ok()?)
    }
}

/// Whether the value of `-i` or `-o` names an interface. A `+` at its end stands for any rest.
pub(crate) fn names_interface(pattern: &str, interface: &str) -> bool {
    pattern.strip_suffix('+').map_or(pattern == interface, |start| interface.starts_with(start))
}

/// Docker names the bridge of a network by the first 12 digits of the network's id.
fn has_name_of_docker_bridge(name: &str) -> bool {
    let is_id = |id: &str| id == "+" || (id.len() == 12 && id.bytes().all(|digit| digit.is_ascii_hexdigit()));
    name.starts_with("docker") || name.strip_prefix("br-").is_some_and(is_id)
}

/// Options as iptables prints them.
pub(crate) fn join<'a>(options: impl IntoIterator<Item = &'a RuleOption>) -> String {
    let mut words = Vec::new();
    for option in options {
        if option.negated {
            words.push("!");
        }
        words.push(option.name.as_str());
        words.extend(option.values.iter().map(String::as_str));
    }
    words.join(" ")
}
