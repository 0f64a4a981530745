use std::net::SocketAddr;
use std::sync::Arc;

use vxmesh_datapath::core::plan::{EgressDenyList, ForwardedContainer};
use vxmesh_datapath::wire::frame::protocol;

use super::copy::ENTRY_CHAIN;
use super::table::RuleAction;
use super::*;

const STRANGERS: &str = "-A DOCKER-USER ! -s 192.0.2.0/24 -i eth0 -j DROP";

/// A host with docker0 and a bridge for its LAN, whose FORWARD jumps to DOCKER-USER.
fn table_with(rules: &str) -> FilterTable {
    let bridges = [("docker0", "172.17.0.0/16"), ("br-lan", "192.168.7.0/24")];
    let bridges = bridges.map(|(name, subnet)| (name.to_owned(), subnet.parse().unwrap()));
    FilterTable::parse(&format!("-A FORWARD -j DOCKER-USER\n{rules}"), bridges.into())
}

fn tcp_port(at: &str, target: u16) -> DockerPort {
    DockerPort { at: at.parse().unwrap(), udp: false, target }
}

fn script(rules: &str, ports: &[DockerPort]) -> Option<String> {
    let table = table_with(rules);
    wanted_copy(&table, ports).unwrap().script(&table)
}

/// The listing of a host with these rules, after it has got the copy for `ports`.
fn with_copy(rules: &str, ports: &[DockerPort]) -> String {
    let script = script(rules, ports).unwrap_or_default().replace("-I INPUT 1", "-A INPUT");
    let lines = script.lines().map(|line| match line.strip_prefix(':') {
        Some(declared) => format!("-N {}", declared.split(' ').next().unwrap()),
        None => line.to_owned(),
    });
    format!("{}\n{rules}", Vec::from_iter(lines).join("\n"))
}

/// The rules that the copy has for 8080:80/tcp, if they are one chain.
fn copied(rules: &str) -> Vec<String> {
    let table = table_with(&with_copy(rules, &[tcp_port("0.0.0.0:8080", 80)]));
    let Some(entry) = table.rules(ENTRY_CHAIN).last() else { return Vec::new() };
    table.rules(entry.target()).iter().map(|rule| table::join(&rule.options)).collect()
}

/// Walks a chain as the kernel does, for a new client of 8080/tcp. Returns the final target, if there is one.
fn walk<'a>(table: &'a FilterTable, chain: &str, client: IpAddr) -> Option<&'a str> {
    let matches = |option: &table::RuleOption| match option.name.as_str() {
        "-s" | "--src-range" => option.addresses().unwrap().contains(&client) != option.negated,
        "-i" | "--ctstate" => false,
        _ => true,
    };
    for rule in table.rules(chain).iter().filter(|rule| rule.options.iter().all(matches)) {
        match table.action(rule) {
            RuleAction::Accept | RuleAction::Close => return Some(rule.target()),
            RuleAction::Return => return None,
            RuleAction::Goto(next) => return walk(table, next, client),
            RuleAction::Jump(next) if walk(table, next, client).is_some() => return walk(table, next, client),
            RuleAction::Jump(_) | RuleAction::Other => {}
        }
    }
    None
}

/// How many levels of chains lie behind one.
fn depth(table: &FilterTable, chain: &str) -> usize {
    let next = table.rules(chain).iter().map(|rule| rule.target()).filter(|target| target.starts_with("VXMESH-"));
    next.into_set().into_iter().map(|next| 1 + depth(table, next)).max().unwrap_or(0)
}

/// Of the 16 levels of nftables, one is INPUT's.
const MAX_DEPTH: usize = 15;

#[test]
fn many_jumps_to_accepting_chains_do_not_deepen_the_copy() {
    let simple = "-A web -p tcp -m tcp --dport 80 -j ACCEPT";
    let with_source = "-A web ! -s 192.0.2.3/32 -j ACCEPT\n-A web -j RETURN";
    let with_return = "-A web -s 192.0.2.3/32 -j RETURN\n-A web -j ACCEPT";
    for (chain, is_shared, expected) in [(simple, false, 2), (with_source, false, 2), (with_return, true, 4)] {
        let mut rules = if is_shared { format!("{chain}\n") } else { String::new() };
        for last in 0..30 {
            let name = if is_shared { "web".to_owned() } else { format!("web{last}") };
            rules += &format!("-A DOCKER-USER -s 192.0.2.{last}/32 -j {name}\n");
            if !is_shared {
                rules += &format!("{}\n", chain.replace("web", &name));
            }
        }

        let table = table_with(&with_copy(&format!("{rules}-A DOCKER-USER -j DROP"), &[tcp_port("0.0.0.0:8080", 80)]));
        assert_eq!(depth(&table, "INPUT"), expected, "{chain}");
        assert_drops_the_same(&table, chain);
    }
}

fn assert_drops_the_same(table: &FilterTable, rules: &str) {
    for client in (0..8).chain([29, 30]).map(|last| IpAddr::from([192, 0, 2, last])) {
        let expected = walk(table, DOCKER_USER_CHAIN, client).filter(|target| *target == "DROP");
        assert_eq!(walk(table, "INPUT", client), expected, "{client} with\n{rules}");
    }
}

#[test]
fn the_copy_drops_what_nested_chains_drop_and_accepts_nothing() {
    let chains = [DOCKER_USER_CHAIN, "a", "b", "c"];
    let mut state: u64 = 1;
    let mut draw = |limit: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) as usize % limit
    };

    for _ in 0..500 {
        let mut rules = "-N a\n-N b\n-N c\n".to_owned();
        for (position, chain) in chains.iter().enumerate() {
            let mut targets = ["-j ACCEPT", "-j RETURN", "-j DROP", "-j LOG"].map(str::to_owned).to_vec();
            targets.extend(
                chains[position + 1..].iter().flat_map(|next| ["-j", "-j", "-g"].map(|it| format!("{it} {next}"))),
            );
            for _ in 0..draw(5) {
                let source = format!("{}-s 192.0.2.{}/{} ", ["", "! "][draw(2)], draw(8), 30 + draw(3));
                let source = if draw(5) == 0 { "" } else { &source };
                rules += &format!("-A {chain} {source}{}\n", targets[draw(targets.len())]);
            }
        }

        let table = table_with(&with_copy(&rules, &[tcp_port("0.0.0.0:8080", 80)]));
        assert_drops_the_same(&table, &rules);
        assert!(depth(&table, "INPUT") <= MAX_DEPTH, "{rules}");
    }
}

#[test]
fn a_rule_is_copied_as_it_would_match_the_container() {
    for (rule, expected) in [
        ("-i eth0 -m comment --comment \"a -d b\" -j DROP", Some("-i eth0 -j DROP")),
        ("-i br-lan -m conntrack --ctstate NEW -j DROP", Some("-i br-lan -m conntrack --ctstate NEW -j DROP")),
        ("-i eth0 -m conntrack --ctstate DNAT -j DROP", Some("-i eth0 -j DROP")),
        ("-p tcp -m multiport --dports 80,443 -j DROP", Some("-p tcp -j DROP")),
        (
            "-m conntrack --ctorigdstport 8080 -j REJECT --reject-with tcp-reset",
            Some("-j REJECT --reject-with tcp-reset"),
        ),
        ("-m set --match-set bans src -j DROP", Some("-m set --match-set bans src -j DROP")),
        ("-p tcp -m tcp --dport 8080 -j DROP", None),
        ("-p udp -j DROP", None),
        ("-d 192.168.7.0/24 -j REJECT", None),
        ("-d 172.18.0.0/16 -j DROP", None),
        ("-o docker_gwbridge -j DROP", None),
        ("-i docker0 -j DROP", None),
    ] {
        assert_eq!(copied(&format!("-A DOCKER-USER {rule}")), Vec::from_iter(expected), "{rule}");
    }
}

#[test]
fn an_exemption_is_copied_unless_it_needs_the_containers_address() {
    for (exemption, expected) in [
        ("-s 198.51.100.7/32 -p tcp -m tcp --dport 80", Some("-s 198.51.100.7/32 -p tcp -j RETURN")),
        ("-o docker+ -s 198.51.100.7/32", Some("-s 198.51.100.7/32 -j RETURN")),
        ("-d 172.16.0.0/12 -i eth0 -p tcp -m tcp --dport 80", Some("-i eth0 -p tcp -j RETURN")),
        ("! -d 172.16.0.0/12", None),
        ("-o eth0", None),
        ("-d 172.18.0.5/32", None),
    ] {
        let rules = copied(&format!("-A DOCKER-USER {exemption} -j ACCEPT\n-A DOCKER-USER -j DROP"));
        assert_eq!(rules, Vec::from_iter(expected.into_iter().chain(["-j DROP"])), "{exemption}");
    }
}

#[test]
fn a_jump_to_exemptions_is_copied_if_it_matches_plain_containers() {
    for matches in ["-o docker+", "-d 172.16.0.0/12"] {
        let rules = format!("-A DOCKER-USER {matches} -j a\n-A a -s 192.0.2.7/32 -j ACCEPT\n-A DOCKER-USER -j DROP");
        assert_eq!(copied(&rules), ["-s 192.0.2.7/32 -j RETURN", "-j DROP"], "{matches}");
    }
}

#[test]
fn a_skipped_exemption_is_found_if_a_copied_drop_follows() {
    for (rules, is_found) in [
        ("-A -d 172.18.0.5/32 -j ACCEPT\n-A -j DROP", true),
        ("-A -o br-0123456789ab -j a\n-A a -j ACCEPT\n-A -j DROP", true),
        ("-A -j a\n-A a -d 172.18.0.5/32 -j ACCEPT\n-A -j DROP", true),
        ("-A -j a\n-A a -d 172.18.0.5/32 -j RETURN\n-A -j DROP", false),
        ("-A -i eth0 -j DROP\n-A -d 172.18.0.5/32 -j ACCEPT", false),
        ("-A -m conntrack --ctorigdstport 8080 -j ACCEPT\n-A -j DROP", false),
        ("-A -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT\n-A -j DROP", false),
        ("-A -i docker0 -o docker0 -j ACCEPT\n-A -j DROP", false),
        ("-P INPUT DROP\n-A -d 172.18.0.5/32 -j ACCEPT\n-A -j DROP", false),
    ] {
        let table = table_with(&rules.replace("-A -", "-A DOCKER-USER -"));
        assert_eq!(table.skipped_exemption(open_port(tcp_port("0.0.0.0:8080", 80))).is_some(), is_found, "{rules}");
    }
}

#[test]
fn a_port_keeps_its_copy_unless_input_admits_only_named_sources() {
    let ufw = "-P INPUT DROP\n-A INPUT -i lo -j ACCEPT\n-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT";
    for (default, input, has_copy) in [
        ("", "-A -s 198.51.100.7/32 -j DROP", true),
        (ufw, "-A -s 198.51.100.7/32 -j DROP\n-A -j ACCEPT", true),
        (ufw, "-A -j limit-accept\n-A limit-accept -j ACCEPT", true),
        (ufw, "-A -i eth0 -j ACCEPT", true),
        (ufw, "-A -s 198.51.100.7/32 -j ACCEPT", false),
    ] {
        let input = input.replace("-A -", "-A INPUT -p tcp -m tcp --dport 8080 -");
        assert_eq!(!copied(&format!("{default}\n{input}\n{STRANGERS}")).is_empty(), has_copy, "{input}");
    }
}

#[test]
fn only_rules_without_a_jump_are_worth_a_second_reading() {
    assert!(FilterTable::parse(STRANGERS, Vec::new()).skips_user_rules());
    assert!(!FilterTable::parse("-A DOCKER-USER -j RETURN", Vec::new()).skips_user_rules());
    assert!(!table_with(STRANGERS).skips_user_rules());
}

#[test]
fn a_port_gets_no_copy_if_input_protects_it_or_forward_skips_the_chain() {
    let ports = [tcp_port("0.0.0.0:8080", 80)];
    assert!(script(STRANGERS, &ports).is_some());
    for input in ["-P INPUT DROP", "-A INPUT -p tcp -m tcp --dport 8080 -j DOCKER-USER"] {
        assert_eq!(script(&format!("{input}\n{STRANGERS}"), &ports), None, "{input}");
    }

    let without_jump = FilterTable::parse(STRANGERS, Vec::new());
    assert!(wanted_copy(&without_jump, &ports).unwrap().is_empty());
}

#[test]
fn the_entry_chain_names_only_the_ports_at_their_addresses() {
    let mut ports = Vec::from_iter((5000..6000).map(|port| tcp_port(&format!("0.0.0.0:{port}"), port)));
    ports.push(DockerPort { udp: true, ..tcp_port("192.0.2.1:53", 53) });

    let table = table_with(&with_copy(STRANGERS, &ports));
    let matches = table.rules(ENTRY_CHAIN).iter().map(|rule| table::join(rule.matches_and_target().0));
    let expected = [
        "-i lo",
        "-m conntrack --ctstate RELATED,ESTABLISHED",
        "-p tcp -m tcp --dport 5000:5999",
        "-d 192.0.2.1/32 -p udp -m udp --dport 53",
    ];
    assert_eq!(Vec::from_iter(matches), expected);
}

#[test]
fn a_copy_is_written_only_when_it_differs_and_goes_with_the_last_port() {
    let ports = [tcp_port("0.0.0.0:8080", 80)];
    let listing = with_copy(STRANGERS, &ports);
    assert_eq!(script(&listing, &ports), None);
    assert_eq!(script(&format!("-A INPUT -j LOG\n{listing}"), &ports), None);

    let moved = script(&format!("-A INPUT -j ACCEPT\n{listing}"), &ports).unwrap();
    assert_eq!(moved, "*filter\n-D INPUT -j VXMESH-INPUT\n-I INPUT 1 -j VXMESH-INPUT\nCOMMIT\n");

    let edited = script(&format!("{listing}\n-A DOCKER-USER -s 192.0.2.7/32 -j DROP"), &ports).unwrap();
    assert!(edited.contains("-s 192.0.2.7/32 -j DROP") && edited.matches("-X ").count() == 1, "{edited}");

    let removed = script(&listing, &[]).unwrap();
    assert!(
        removed.contains("-D INPUT") && removed.matches("-X ").count() == 2 && !removed.contains("-A"),
        "{removed}"
    );
}

#[test]
fn no_option_but_a_match_reaches_the_copy() {
    for matches in ["--modprobe /tmp/x", "-m ../x --mark 1", "-m recent --set \"--modprobe=/tmp/x\"", "-s 'a"] {
        assert_eq!(copied(&format!("-A DOCKER-USER {matches} -j DROP")), [""; 0], "{matches}");
    }
    assert_eq!(copied("-A DOCKER-USER -j DROP --modprobe /tmp/x"), ["-j DROP"]);
}

/// Which of three flows of a container the rules refuse, and how many rules cannot be evaluated.
fn refused_egress(rules: &str) -> ([bool; 3], usize) {
    let routes = [("192.168.7.0/24", "br-lan"), ("0.0.0.0/0", "eth0")];
    let routes = routes.map(|(to, name)| (to.parse().unwrap(), name.to_owned()));
    let egress = EgressRules::of(&table_with(&rules.replace("-A -", "-A DOCKER-USER -")), Some(&routes));

    let own = IpAddr::from([10, 0, 0, 2]);
    let (bridge, address) = (table::PLAIN_BRIDGE.to_owned(), [172, 18, 0, 0].into());
    let mut deny_list = EgressDenyList::default();
    deny_list.forward.containers.insert(own, ForwardedContainer { bridge, address, rules: Arc::new(egress.rules) });

    let flows =
        [("192.168.7.1:80", protocol::TCP), ("192.168.7.1:53", protocol::UDP), ("203.0.113.1:443", protocol::TCP)];
    let flows = flows.map(|(to, protocol)| (to.parse::<SocketAddr>().unwrap(), protocol));
    (flows.map(|(to, protocol)| deny_list.refusing_docker_rule(own, to, protocol).is_some()), egress.unevaluated.len())
}

#[test]
fn egress_is_refused_as_on_the_bridge_of_plain_containers() {
    let (lan, nothing) = ([true, true, false], [false; 3]);
    for (rules, refused, unevaluated) in [
        ("-A -d 192.168.7.0/24 -j REJECT", lan, 0),
        ("-A -s 172.16.0.0/12 -o br-lan -j DROP", lan, 0),
        ("-A -i docker+ -o eth0 -j ACCEPT\n-A DOCKER-USER ! -i eth0 -j DROP", lan, 0),
        ("-A -p udp -m udp --dport 53 -j RETURN\n-A -d 192.168.0.0/16 -j DROP", [true, false, false], 0),
        ("-N a\n-A -j a\n-A -j DROP\n-A a -p tcp -j RETURN\n-A a -j ACCEPT", [true, false, true], 0),
        ("-A -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT\n-A -j DROP", [true; 3], 0),
        (STRANGERS, nothing, 0),
        ("-A -i docker0 -j DROP\n-A -s 172.17.0.0/16 -j DROP\n-A -s 172.18.0.5/32 -j DROP", nothing, 0),
        ("-A -j RETURN\n-A -j DROP", nothing, 0),
        ("-A -m set --match-set bans src -j DROP", nothing, 0),
        ("-A -m limit --limit 5/sec -j ACCEPT", nothing, 0),
        ("-A -m set --match-set blocked dst -j DROP\n-A -d 192.168.7.0/24 -j DROP", lan, 1),
        ("-A -p udp -m set --match-set allowed dst -j ACCEPT\n-A -j DROP", [true, false, true], 1),
    ] {
        assert_eq!(refused_egress(rules), (refused, unevaluated), "{rules}");
    }
}
