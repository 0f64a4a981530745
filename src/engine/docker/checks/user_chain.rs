//! Finds firewall rules in Docker's chain DOCKER-USER that miss the ports which vxmesh opens.
//!
//! Docker publishes a port by DNAT, so its packets pass FORWARD, and from there DOCKER-USER. vxmesh listens at a
//! socket, so its packets pass INPUT, and have the host's address and port.

use std::collections::BTreeSet;

use ipnet::IpNet;
use nix::unistd::geteuid;
use vxmesh_controlplane::tables::ListenSocket;

use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::host::Error;
use crate::host::helper::protocol::{IptablesCall, IptablesListing};
use crate::host::net::iptables::{self, IptablesOutcome};

const DOCKER_USER_CHAIN: &str = "DOCKER-USER";
/// How many rules or ports are named.
const MAX_FIREWALL_FINDINGS: usize = 5;
/// Matches that only a packet on its way to a container can fulfil.
const FORWARD_MATCHES: [&str; 2] = ["-o", "-d"];
const PORT_MATCHES: [&str; 2] = ["--dport", "--dports"];

/// The filter table of one address family, as `iptables -S` prints it.
pub(crate) struct FilterTable {
    program: &'static str,
    rules: Vec<FilterRule>,
    /// Whether INPUT has the policy DROP, as with ufw.
    drops_by_default: bool,
}

struct FilterRule {
    chain: String,
    /// Matches and the target with its options, in order.
    options: Vec<RuleOption>,
}

struct RuleOption {
    negated: bool,
    name: String,
    values: Vec<String>,
}

/// A port that vxmesh has opened.
#[derive(Clone, Copy)]
struct OpenPort {
    protocol: &'static str,
    published: u16,
    /// The port in the container, which rules in DOCKER-USER see.
    target: u16,
}

/// The tables whose DOCKER-USER closes something. Runs iptables.
pub(crate) fn tables() -> Result<Vec<FilterTable>, Error> {
    let mut tables = Vec::new();
    for is_ipv6 in [false, true] {
        // The whole table can be long, and most hosts have only Docker's RETURN in the chain.
        let chain = FilterTable::list(IptablesListing::DockerUser { is_ipv6 })?;
        if chain.rules.iter().all(|rule| rule.target() == "RETURN") {
            continue;
        }

        let table = FilterTable::list(IptablesListing::FilterTable { is_ipv6 })?;
        if !table.closing_rules(|_| true).is_empty() {
            tables.push(table);
        }
    }
    Ok(tables)
}

/// For `install docker` and `doctor`: a sentence for each rule that closes something, whichever ports are open now.
pub(crate) fn notes() -> Vec<String> {
    let tables = match tables() {
        Ok(tables) => tables,
        // Only root may list rules.
        Err(_) if !geteuid().is_root() => return Vec::new(),
        Err(e) => return vec![codes::docker_user_unchecked(e).what],
    };

    let mut notes = Vec::new();
    for table in tables {
        notes.extend(table.closing_rules(|_| true).into_iter().map(|rule| rule.warning(table.program)));
    }
    notes.truncate(MAX_FIREWALL_FINDINGS);
    notes
}

/// For `status`: a problem for each of these sockets that DOCKER-USER would close, and INPUT leaves open. Each comes
/// with its port in the container.
pub(crate) fn problems(tables: &[FilterTable], open: &BTreeSet<(ListenSocket, u16)>) -> Vec<ActiveProblem> {
    let reachable = open.iter().filter(|(socket, _)| !socket.at.ip().is_loopback());
    let problems = reachable.filter_map(|(socket, target)| socket_problem(tables, socket, *target));
    problems.take(MAX_FIREWALL_FINDINGS).collect()
}

fn socket_problem(tables: &[FilterTable], socket: &ListenSocket, target: u16) -> Option<ActiveProblem> {
    let program = if socket.at.is_ipv4() { "iptables" } else { "ip6tables" };
    let protocol = if socket.udp { "udp" } else { "tcp" };
    let table = tables.iter().find(|table| table.program == program)?;
    table.problem(OpenPort { protocol, published: socket.at.port(), target })
}

impl FilterTable {
    /// Has no rules if the host lacks the program, the table or the chain.
    fn list(listing: IptablesListing) -> Result<FilterTable, Error> {
        let call = IptablesCall::List(listing);
        let text = match iptables::try_run(call)? {
            IptablesOutcome::Printed(text) => text,
            IptablesOutcome::Absent(_) => String::new(),
        };
        Ok(FilterTable::parse(iptables::program(call), &text))
    }

    fn parse(program: &'static str, text: &str) -> FilterTable {
        let drops_by_default = text.lines().any(|line| line == "-P INPUT DROP");
        FilterTable { program, rules: text.lines().filter_map(FilterRule::parse).collect(), drops_by_default }
    }

    /// The chosen rules of a chain, and of the chains that they jump to, except DOCKER-USER.
    fn reachable<'a>(&'a self, chain: &'a str, is_chosen: impl Fn(&FilterRule) -> bool) -> Vec<&'a FilterRule> {
        let mut found = Vec::new();
        let mut waiting = vec![chain];
        let mut seen = BTreeSet::from([chain, DOCKER_USER_CHAIN]);
        while let Some(chain) = waiting.pop() {
            for rule in self.rules.iter().filter(|rule| rule.chain == chain && is_chosen(rule)) {
                if seen.insert(rule.target()) {
                    waiting.push(rule.target());
                }
                found.push(rule);
            }
        }
        found
    }

    /// The chosen rules behind DOCKER-USER that drop packets from outside to containers.
    fn closing_rules(&self, is_chosen: impl Fn(&FilterRule) -> bool) -> Vec<&FilterRule> {
        let mut rules = self.reachable(DOCKER_USER_CHAIN, |rule| !rule.is_about_egress() && is_chosen(rule));
        rules.retain(|rule| rule.closes());
        rules
    }

    /// The problem for a port that a rule in DOCKER-USER would close if Docker published it, and INPUT leaves open.
    fn problem(&self, port: OpenPort) -> Option<ActiveProblem> {
        let OpenPort { protocol, published, target } = port;
        let input = self.reachable("INPUT", |rule| rule.concerns(protocol, published, published));
        if self.input_restricts_port(&input) {
            return None;
        }

        // If INPUT jumps to DOCKER-USER, the rules there hold as far as they can match.
        let input_jumps = input.iter().any(|rule| rule.target() == DOCKER_USER_CHAIN);
        let closing = self.closing_rules(|rule| rule.concerns(protocol, published, target));
        let missed = closing.into_iter().find(|rule| !(input_jumps && rule.can_match_in_input(port)))?;

        let command = missed.for_input(self.program, protocol, &published.to_string(), missed.can_match_in_input(port));
        Some(codes::docker_user_missed(format!("{published}/{protocol}"), missed.text(), command))
    }

    /// Whether INPUT closes a port to some or all clients. `input` are its rules that can match the port.
    fn input_restricts_port(&self, input: &[&FilterRule]) -> bool {
        let naming_port: Vec<_> = input.iter().filter(|rule| rule.has(&PORT_MATCHES)).collect();
        if naming_port.iter().any(|rule| rule.closes()) {
            return true;
        }

        // A last rule without any match does what the policy DROP does.
        let is_closed_by_default = self.drops_by_default
            || input.iter().any(|rule| rule.chain == "INPUT" && rule.closes() && rule.options[0].name == "-j");
        let is_open_to_all =
            naming_port.iter().any(|rule| rule.target() == "ACCEPT" && !rule.has(&["-s", "-i", "--src-range"]));
        is_closed_by_default && !is_open_to_all
    }
}

impl FilterRule {
    fn parse(line: &str) -> Option<FilterRule> {
        let mut words = line.strip_prefix("-A ")?.split(' ');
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
                is_quoted ^= word.replace("\\\"", "").matches('"').count() % 2 == 1;
                rule.options.last_mut()?.values.push(word.to_owned());
            }
        }
        Some(rule)
    }

    fn has(&self, names: &[&str]) -> bool {
        self.options.iter().any(|option| names.contains(&option.name.as_str()))
    }

    /// The value of an option that is not negated.
    fn value(&self, name: &str) -> Option<&str> {
        let option = self.options.iter().find(|option| option.name == name && !option.negated)?;
        option.values.first().map(String::as_str)
    }

    fn target(&self) -> &str {
        self.value("-j").or_else(|| self.value("-g")).unwrap_or_default()
    }

    fn closes(&self) -> bool {
        matches!(self.target(), "DROP" | "REJECT")
    }

    /// Whether the rule is for packets from Docker's bridges, or to addresses that no container has.
    fn is_about_egress(&self) -> bool {
        let is_from_bridge = self.value("-i").is_some_and(|name| name.starts_with("docker") || name.starts_with("br-"));
        let is_to_outside = match self.value("-d").and_then(|net| net.parse().ok()) {
            Some(IpNet::V4(net)) => !net.network().is_private() && net.prefix_len() > 0,
            Some(IpNet::V6(net)) => net.network().is_unicast_link_local(),
            None => false,
        };
        is_from_bridge || is_to_outside
    }

    /// Whether the rule can match a packet for `port` in INPUT, where it has the host's address and port.
    fn can_match_in_input(&self, port: OpenPort) -> bool {
        !self.has(&FORWARD_MATCHES) && self.concerns(port.protocol, port.published, port.published)
    }

    /// Says that the rule misses vxmesh's ports, and what to run for each of them.
    fn warning(&self, program: &str) -> String {
        let protocol = self.value("-p").unwrap_or("tcp");
        let is_portable = !self.has(&FORWARD_MATCHES) && !self.has(&PORT_MATCHES);
        let instead = self.for_input(program, protocol, "PORT", is_portable);
        format!(
            "Docker's chain {DOCKER_USER_CHAIN} does not apply to ports that vxmesh opens, so the rule `{}` does not \
             protect them: for each port, run `{instead}`",
            self.text()
        )
    }

    /// Whether protocol and ports let the rule match a packet that was sent to port `original`, and has `port` now.
    fn concerns(&self, protocol: &str, original: u16, port: u16) -> bool {
        self.options.iter().all(|option| {
            let value = option.values.first().map_or("", String::as_str);
            let matches = match option.name.as_str() {
                "-p" => value == protocol,
                "--dport" | "--dports" => lists_port(value, port),
                "--ctorigdstport" => lists_port(value, original),
                _ => return true,
            };
            matches != option.negated
        })
    }

    fn text(&self) -> String {
        format!("-A {} {}", self.chain, join(self.options.iter()))
    }

    /// The command that makes the rule hold for one port, and leaves others such as SSH alone. A jump keeps the
    /// exceptions that stand before the rule, but helps only if the rule can match in INPUT.
    fn for_input(&self, program: &str, protocol: &str, port: &str, is_portable: bool) -> String {
        let start = format!("{program} -I INPUT -p {protocol} --dport {port}");
        if is_portable {
            return format!("{start} -j {DOCKER_USER_CHAIN}");
        }
        format!("{start} {}", join(self.options.iter().filter(|option| option.stays_in_input())))
    }
}

impl RuleOption {
    /// Whether the option goes into a rule for INPUT, which has its own protocol and port.
    fn stays_in_input(&self) -> bool {
        match (self.name.as_str(), self.values.first().map(String::as_str)) {
            ("-p", _) | ("-m", Some("tcp" | "udp" | "multiport")) => false,
            (name, _) => !FORWARD_MATCHES.contains(&name) && !PORT_MATCHES.contains(&name),
        }
    }
}

fn join<'a>(options: impl Iterator<Item = &'a RuleOption>) -> String {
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

/// Whether a list such as `80,8000:8100` has a port.
fn lists_port(list: &str, port: u16) -> bool {
    list.split(',').any(|range| {
        let (first, last) = range.split_once(':').unwrap_or((range, range));
        first.parse().is_ok_and(|first: u16| first <= port) && last.parse().is_ok_and(|last: u16| port <= last)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The command that `status` advises for 8080:80/tcp.
    fn advice(rules: &[&str]) -> Option<String> {
        let table = FilterTable::parse("iptables", &rules.join("\n"));
        let problem = table.problem(OpenPort { protocol: "tcp", published: 8080, target: 80 })?;
        Some(problem.what.rsplit('`').nth(1)?.replace("iptables -I INPUT -p tcp --dport 8080 ", ""))
    }

    const STRANGERS: &str = "-A DOCKER-USER ! -s 192.0.2.0/24 -i eth0 -j DROP";
    const JUMP: &str = "-A INPUT -p tcp -m tcp --dport 8080 -j DOCKER-USER";

    #[test]
    fn a_rule_is_missed_until_input_jumps_to_it() {
        let original = "-A DOCKER-USER -p tcp -m conntrack --ctorigdstport 8000:8100 -j REJECT";
        let nested = "-A DOCKER-USER -j bans\n-A bans -s 198.51.100.7/32 -m comment --comment \"a -d b\" -j DROP";
        for rule in [STRANGERS, original, nested] {
            assert_eq!(advice(&[rule]).as_deref(), Some("-j DOCKER-USER"), "{rule}");
            assert_eq!(advice(&[rule, JUMP]), None, "{rule}");
            assert!(advice(&[rule, &JUMP.replace("8080", "8081")]).is_some(), "{rule}");
        }
    }

    #[test]
    fn a_rule_about_the_container_is_rewritten() {
        for matches in ["-p tcp -m tcp --dport 80", "-o docker_gwbridge", "-d 172.18.0.0/16"] {
            let rule = format!("-A DOCKER-USER ! -s 192.0.2.0/24 {matches} -j DROP");
            assert_eq!(advice(&[&rule, JUMP]).as_deref(), Some("! -s 192.0.2.0/24 -j DROP"), "{rule}");
            assert_eq!(advice(&[&rule, "-A INPUT ! -s 192.0.2.0/24 -p tcp -m tcp --dport 8080 -j DROP"]), None);
        }
    }

    #[test]
    fn rules_for_other_traffic_are_no_problem() {
        for rule in [
            "-j RETURN",
            "-i eth0 -j ACCEPT",
            "-p udp -j DROP",
            "-p tcp -m multiport --dports 22,5432 -j DROP",
            "-p tcp -m tcp ! --dport 80 -j DROP",
            "-i docker0 -j DROP",
            "-d 198.51.100.0/24 -j DROP",
        ] {
            assert_eq!(advice(&[&format!("-A DOCKER-USER {rule}")]), None, "{rule}");
        }
    }

    #[test]
    fn a_closed_input_chain_counts_unless_it_opens_the_port_to_all() {
        for closed in ["-P INPUT DROP", "-A INPUT -j REJECT --reject-with icmp-host-prohibited"] {
            let ufw = |rule: &str| advice(&[STRANGERS, "-A INPUT -j user", closed, rule]);
            assert_eq!(ufw("-A user -s 192.0.2.0/24 -p tcp -m tcp --dport 8080 -j ACCEPT"), None);
            assert!(ufw("-A user -p tcp -m tcp --dport 8080 -j ACCEPT").is_some());
        }
    }
}
