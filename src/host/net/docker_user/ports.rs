//! What the rules in DOCKER-USER mean for a port that vxmesh opens.
//!
//! Docker publishes a port by DNAT, so its packets pass FORWARD with the container's address and port. vxmesh listens
//! at a socket, so they pass INPUT with the host's.
//!
//! The fuzz target `docker_user` compiles this file, so it imports nothing of vxmesh.

use std::collections::BTreeSet;

use super::table::{
    DOCKER_USER_CHAIN, FilterRule, FilterTable, PLAIN_BRIDGE, RuleAction, RuleOption, join, names_interface,
};

/// Matches that only a packet on its way to a container can fulfil.
const FORWARD_MATCHES: [&str; 3] = ["-o", "-d", "--dst-range"];
const PORT_MATCHES: [&str; 2] = ["--dport", "--dports"];
const SOURCE_MATCHES: [&str; 3] = ["-s", "--src-range", "--mac-source"];

/// The match modules whose options can be copied.
const PORTABLE_MODULES: &str = "addrtype connlimit connmark conntrack geoip hashlimit hl iprange length limit mac mark \
    multiport recent set state tcp tcpmss time ttl udp";
/// The options that mean the same in INPUT as in FORWARD. A `-` at the end stands for any rest.
const PORTABLE_OPTIONS: &str = "-s -i -p --sport --sports --tcp-flags --mss --src-range --src-type --mac-source \
    --state --ctstate --ctstatus --ctdir --ctproto --ctorigsrc --ctorigsrcport --ctorigdst --match-set --mark \
    --source-country --length --ttl- --hl- --limit --limit-burst --hashlimit- --connlimit- --set --rcheck --update \
    --remove --seconds --reap --hitcount --rttl --name --mask --rsource --timestart --timestop --datestart \
    --datestop --weekdays --monthdays --kerneltz --contiguous --reject-with --log- --nflog-";

/// A port that vxmesh opens.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OpenPort {
    pub(crate) protocol: &'static str,
    pub(crate) published: u16,
    /// The port in the container, which rules in DOCKER-USER see.
    pub(crate) target: u16,
}

/// How a rule in DOCKER-USER, or one of its options, matches the clients of a port.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ClientMatch {
    Never,
    /// It matches the clients that these options match in INPUT: all, if the text is empty.
    Portable(String),
    /// No rule in INPUT can tell, as for the container's address on a bridge.
    Unportable,
}

/// A rule behind DOCKER-USER that keeps clients from a port, or jumps to one that does.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClosingRule<'a> {
    pub(crate) rule: &'a FilterRule,
    /// Whether a copy in INPUT can do the same.
    pub(crate) is_portable: bool,
}

impl FilterTable {
    /// The rules that would close a port if Docker published it, and that INPUT leaves without effect. vxmesh's own
    /// copy does not count.
    pub(crate) fn missed_rules(&self, port: OpenPort) -> Vec<ClosingRule<'_>> {
        let input = self.reachable("INPUT", |rule| rule.concerns(port.protocol, port.published, port.published));
        if self.input_restricts_port(&input) { Vec::new() } else { self.rules_bypassed_by_input(port) }
    }

    /// Whether a port gets a copy. A DROP in INPUT, such as a ban, is no reason to open the port to all other clients.
    /// Only an operator who admits it to named sources alone has decided on them.
    pub(crate) fn needs_copy(&self, port: OpenPort) -> bool {
        let is_for_strangers = |rule: &FilterRule| {
            let names_sources = rule.options.iter().any(|it| !it.negated && SOURCE_MATCHES.contains(&it.name.as_str()));
            rule.concerns(port.protocol, port.published, port.published) && self.is_for_clients(rule) && !names_sources
        };
        let admits_strangers = !self.input_is_closed_by_default()
            || self.reachable("INPUT", is_for_strangers).iter().any(|rule| rule.target() == "ACCEPT");
        admits_strangers && self.rules_bypassed_by_input(port).iter().any(|closing| closing.is_portable)
    }

    /// The rules that would close a port if Docker published it, and that its clients do not meet in INPUT.
    fn rules_bypassed_by_input(&self, port: OpenPort) -> Vec<ClosingRule<'_>> {
        if !self.forwards_to_docker_user() {
            return Vec::new();
        }

        // If INPUT jumps to DOCKER-USER, the rules there hold as far as they can match.
        let input = self.reachable("INPUT", |rule| rule.concerns(port.protocol, port.published, port.published));
        let input_jumps = input.iter().any(|rule| rule.target() == DOCKER_USER_CHAIN);
        let mut bypassed = self.closing_rules(Some(port));
        bypassed.retain(|closing| !(input_jumps && closing.rule.can_match_in_input(port)));
        bypassed
    }

    /// A last rule without any match does what the policy DROP does.
    fn input_is_closed_by_default(&self) -> bool {
        self.drops_by_default || self.rules("INPUT").iter().any(|rule| rule.closes() && rule.options[0].name == "-j")
    }

    /// Whether INPUT closes a port to some or all clients. `input` are its rules that can match the port.
    fn input_restricts_port(&self, input: &[&FilterRule]) -> bool {
        let naming_port: Vec<_> = input.iter().filter(|rule| rule.has(&PORT_MATCHES)).collect();
        if naming_port.iter().any(|rule| rule.closes()) {
            return true;
        }

        let is_open_to_all =
            naming_port.iter().any(|rule| rule.target() == "ACCEPT" && !rule.has(&["-s", "-i", "--src-range"]));
        self.input_is_closed_by_default() && !is_open_to_all
    }

    /// The rules behind DOCKER-USER that keep clients from a port, or with `None` from some port.
    pub(crate) fn closing_rules(&self, port: Option<OpenPort>) -> Vec<ClosingRule<'_>> {
        let mut closing: Vec<ClosingRule<'_>> = Vec::new();
        // Each chain comes with the first unportable jump on the way there. ufw-docker has its `-d` at the jump.
        let mut waiting = vec![(DOCKER_USER_CHAIN, None)];
        let mut seen = BTreeSet::new();
        while let Some((chain, unportable_jump)) = waiting.pop() {
            if !seen.insert((chain, unportable_jump.is_some())) {
                continue;
            }

            for rule in self.rules(chain) {
                let matched = self.match_clients(rule, port);
                let unportable = unportable_jump.or((matched == ClientMatch::Unportable).then_some(rule));
                match self.action(rule) {
                    _ if matched == ClientMatch::Never => {}
                    RuleAction::Close => closing
                        .push(ClosingRule { rule: unportable.unwrap_or(rule), is_portable: unportable.is_none() }),
                    RuleAction::Jump(next) | RuleAction::Goto(next) => {
                        waiting.push((next, unportable));
                        if matched.is_all(port) && self.accepts_all(next, port) {
                            break;
                        }
                    }
                    RuleAction::Accept | RuleAction::Return if matched.is_all(port) => break,
                    RuleAction::Accept | RuleAction::Return | RuleAction::Other => {}
                }
            }
        }
        closing
    }

    /// Whether no client of a port comes back from a chain, as after `ufw route allow`.
    fn accepts_all(&self, chain: &str, port: Option<OpenPort>) -> bool {
        for rule in self.rules(chain) {
            match (self.action(rule), self.match_clients(rule, port)) {
                (_, ClientMatch::Never) => {}
                (RuleAction::Accept, matched) if matched.is_all(port) => return true,
                (RuleAction::Return | RuleAction::Goto(_), _) => return false,
                _ => {}
            }
        }
        false
    }

    /// An exemption that a port's copy lacks, so that its clients may meet a later DROP or REJECT there.
    pub(crate) fn skipped_exemption(&self, port: OpenPort) -> Option<&FilterRule> {
        // A skipped ACCEPT matters for all later rules, and a RETURN until its chain ends.
        let mut skipped_accept = None;
        let mut entered = vec![(self.rules(DOCKER_USER_CHAIN).iter(), None)];
        let mut seen = BTreeSet::new();
        while let Some((rules, skipped_return)) = entered.last_mut() {
            let Some(rule) = rules.next() else {
                entered.pop();
                continue;
            };

            let (matched, skipped) = (self.match_clients(rule, Some(port)), skipped_accept.or(*skipped_return));
            match (&matched, self.action(rule)) {
                (ClientMatch::Never, _) => {}
                (ClientMatch::Unportable, _) if !self.may_exempt(rule) || !self.is_for_clients(rule) => {}
                (ClientMatch::Unportable, RuleAction::Return) => *skipped_return = skipped_return.or(Some(rule)),
                (ClientMatch::Unportable, _) => skipped_accept = skipped_accept.or(Some(rule)),

                (_, RuleAction::Close) if skipped.is_some() => return skipped.filter(|_| self.needs_copy(port)),
                (_, RuleAction::Jump(next) | RuleAction::Goto(next)) => {
                    let skipped_return = *skipped_return;
                    if seen.insert((next, skipped.is_some())) {
                        entered.push((self.rules(next).iter(), skipped_return));
                    }
                }
                (_, RuleAction::Accept | RuleAction::Return | RuleAction::Close) if matched.is_all(Some(port)) => {
                    entered.pop();
                }
                _ => {}
            }
        }
        None
    }

    /// Whether a rule can spare a packet the later rules.
    fn may_exempt(&self, rule: &FilterRule) -> bool {
        match self.action(rule) {
            RuleAction::Accept | RuleAction::Return => true,
            RuleAction::Jump(chain) | RuleAction::Goto(chain) => self.may_accept(chain),
            RuleAction::Close | RuleAction::Other => false,
        }
    }

    /// Whether a rule can match the first packet of a client on another machine.
    fn is_for_clients(&self, rule: &FilterRule) -> bool {
        let mut states = rule.options.iter().filter(|option| option.name == "--ctstate" || option.name == "--state");
        let matches_new = states.all(|option| (option.lists("NEW") || option.lists("DNAT")) != option.negated);
        matches_new && rule.value("-i") != Some("lo") && !self.is_from_containers(rule)
    }

    /// How a rule behind DOCKER-USER matches the clients of a port, or with `None` those of some port.
    pub(crate) fn match_clients(&self, rule: &FilterRule, port: Option<OpenPort>) -> ClientMatch {
        let is_exemption = matches!(self.action(rule), RuleAction::Accept | RuleAction::Return);
        if !is_exemption && self.is_from_containers(rule) {
            return ClientMatch::Never;
        }

        let mut kept = Vec::new();
        let mut is_portable = true;
        // A module is named only before an option that stays, since most refuse to have none.
        let mut module = None;
        for option in rule.matches_and_target().0 {
            if option.name == "-m" {
                module = Some(option);
                continue;
            }
            match self.match_option(rule, option, port) {
                ClientMatch::Never => return ClientMatch::Never,
                ClientMatch::Unportable => is_portable = false,
                ClientMatch::Portable(text) if text.is_empty() => {}
                ClientMatch::Portable(text) => {
                    if let Some(name) = module.take().map(RuleOption::value) {
                        is_portable &= PORTABLE_MODULES.split(' ').any(|portable| portable == name);
                        kept.push(format!("-m {name}"));
                    }
                    kept.push(text);
                }
            }
        }
        if is_portable { ClientMatch::Portable(kept.join(" ")) } else { ClientMatch::Unportable }
    }

    /// Whether a rule is for packets from Docker's bridges. Those reach published ports by Docker's proxy.
    fn is_from_containers(&self, rule: &FilterRule) -> bool {
        rule.options.iter().filter(|option| !option.negated).any(|option| match option.name.as_str() {
            "-i" => self.means_docker_bridge(option.value()),
            "-s" => option.addresses().is_some_and(|sources| {
                self.bridges.iter().any(|(_, net)| net.contains(sources.start()) && net.contains(sources.end()))
            }),
            _ => false,
        })
    }

    /// How one option matches. What the port already decides, such as `--dport`, leaves no text.
    fn match_option(&self, rule: &FilterRule, option: &RuleOption, port: Option<OpenPort>) -> ClientMatch {
        let decided = |matches: bool| if matches == option.negated { ClientMatch::Never } else { ClientMatch::all() };
        let value = option.value();

        match (option.name.as_str(), port) {
            ("--comment", _) => ClientMatch::all(),
            // A protocol that matches stays, because options such as `--tcp-flags` need it.
            ("-p", Some(port)) if value != port.protocol || option.negated => decided(value == port.protocol),
            ("--dport" | "--dports", Some(port)) => decided(option.lists_port(port.target)),
            ("--ctorigdstport", Some(port)) => decided(option.lists_port(port.published)),
            ("--dport" | "--dports" | "--ctorigdstport", None) => ClientMatch::Portable(join([option])),
            ("--ctstate", _) if option.lists("DNAT") => decided(true),

            ("-d" | "--dst-range", _) if !self.may_mean_container(option) => decided(false),
            ("-o", _) if !self.means_docker_bridge(value) => decided(false),
            // Without its exemption, a port would close that is open to all as long as its container is plain.
            ("-o", _) if names_interface(value, PLAIN_BRIDGE) && self.may_exempt(rule) => decided(true),
            ("-o", _) if option.negated && self.may_exempt(rule) => decided(false),
            ("-d" | "--dst-range", _) if self.means_all_plain(option) && self.may_exempt(rule) => decided(true),
            ("--match-set", _) if option.values.last().is_none_or(|side| side != "src") => ClientMatch::Unportable,

            _ if option.is_portable() => ClientMatch::Portable(join([option])),
            _ => ClientMatch::Unportable,
        }
    }

    /// Whether the addresses of an option include those of all plain containers. Without their bridge, as usually for
    /// IPv6, all of Docker's bridges stand for it.
    fn means_all_plain(&self, option: &RuleOption) -> bool {
        let has_plain = self.bridges.iter().any(|(name, _)| name == PLAIN_BRIDGE);
        let mut bridges = self.bridges.iter().filter(|(name, _)| !has_plain || name == PLAIN_BRIDGE);
        option.addresses().is_some_and(|addresses| {
            bridges.all(|(_, subnet)| addresses.contains(&subnet.network()) && addresses.contains(&subnet.broadcast()))
        })
    }

    /// Whether the addresses of an option reach into one of Docker's bridges. If not, its rule is about egress.
    fn may_mean_container(&self, option: &RuleOption) -> bool {
        option.addresses().is_none_or(|addresses| {
            let mut subnets = self.bridges.iter().map(|(_, subnet)| subnet);
            subnets.any(|subnet| *addresses.start() <= subnet.broadcast() && subnet.network() <= *addresses.end())
        })
    }
}

impl ClientMatch {
    /// Whether it matches each client of a port, whose own protocol stays in the text.
    fn is_all(&self, port: Option<OpenPort>) -> bool {
        let ClientMatch::Portable(text) = self else { return false };
        text.is_empty() || port.is_some_and(|port| text.strip_prefix("-p ") == Some(port.protocol))
    }

    fn all() -> ClientMatch {
        ClientMatch::Portable(String::new())
    }
}

impl FilterRule {
    /// Whether protocol and ports let the rule match a packet that was sent to port `original`, and has `port` now.
    pub(crate) fn concerns(&self, protocol: &str, original: u16, port: u16) -> bool {
        self.options.iter().all(|option| {
            let matches = match option.name.as_str() {
                "-p" => option.value() == protocol,
                "--dport" | "--dports" => option.lists_port(port),
                "--ctorigdstport" => option.lists_port(original),
                _ => return true,
            };
            matches != option.negated
        })
    }

    /// Whether the rule, as it stands, can match a packet for `port` in INPUT.
    pub(crate) fn can_match_in_input(&self, port: OpenPort) -> bool {
        !self.has(&FORWARD_MATCHES) && self.concerns(port.protocol, port.published, port.published)
    }

    /// The arguments of iptables that make the rule hold for one port, and leave others such as SSH alone. With `None`,
    /// the user fills in the port. A jump keeps the exceptions that stand before the rule, but helps only if the rule
    /// can match in INPUT.
    pub(crate) fn advice(&self, port: Option<OpenPort>) -> String {
        let (start, is_jump_enough) = match port {
            Some(port) => {
                (format!("-I INPUT -p {} --dport {}", port.protocol, port.published), self.can_match_in_input(port))
            }
            None => (
                format!("-I INPUT -p {} --dport PORT", self.value("-p").unwrap_or("tcp")),
                !self.has(&FORWARD_MATCHES) && !self.has(&PORT_MATCHES),
            ),
        };

        if is_jump_enough {
            return format!("{start} -j {DOCKER_USER_CHAIN}");
        }
        // This is a jump, as ufw-docker's. Its chain refuses all who get there, and the earlier rules decide who does.
        if !self.closes() {
            return format!("{start} ! -i lo ! -s ALLOWED_SUBNET -j DROP");
        }
        format!("{start} {}", join(self.options.iter().filter(|option| option.stays_in_advice())))
    }
}

impl RuleOption {
    /// Whether the option can be copied as it stands. Root runs the copy, and whoever has CAP_NET_ADMIN can write the
    /// original, with line breaks in a comment. So no value may pass for an option, such as `--modprobe`.
    pub(crate) fn is_portable(&self) -> bool {
        let is_listed = PORTABLE_OPTIONS.split(' ').any(|listed| match listed.ends_with('-') {
            true => self.name.starts_with(listed) && self.name.bytes().all(|it| it == b'-' || it.is_ascii_lowercase()),
            false => self.name == listed,
        });

        let text = self.values.join(" ");
        let unquoted = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(&text);
        let is_plain = unquoted.chars().all(|it| (it == ' ' || it.is_ascii_graphic()) && !"\"'\\".contains(it));
        is_listed && is_plain && !unquoted.starts_with('-')
    }

    /// Whether the option goes into a rule for INPUT, which has its own protocol and port.
    fn stays_in_advice(&self) -> bool {
        match (self.name.as_str(), self.value()) {
            ("-p", _) | ("-m", "tcp" | "udp" | "multiport") => false,
            (name, _) => !FORWARD_MATCHES.contains(&name) && !PORT_MATCHES.contains(&name),
        }
    }
}
