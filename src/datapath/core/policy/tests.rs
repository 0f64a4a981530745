//! Targets as people type them, and the verdicts of one subject's rules. `controlplane::node::tests::rules` has those
//! that depend on other endpoints.

use std::net::IpAddr;
use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::wire::frame::protocol::{ICMP, ICMPV6, TCP, UDP};
use crate::wire::mac::Mac;

#[test]
fn targets_are_read_as_people_type_them() {
    for (typed, clean) in [
        ("PyPI.org.", "pypi.org"),
        ("*.GitHub.com.:443", "*.github.com:443"),
        ("https://user:secret@PyPI.org/simple/?a=b", "pypi.org:443/tcp"),
        ("HTTP://[2001:DB8::1]:8080/", "[2001:db8::1]:8080/tcp"),
        ("git+ssh://git@github.com/a/b.git", "github.com:22/tcp"),
        ("udp://ntp.org:123", "ntp.org:123/udp"),
        ("\u{feff}a.org, 'b.org',\r\n\"c.org\",", "a.org b.org c.org"),
        ("db:80,443,8000-8100/TCP", "db:80 db:443 db:8000-8100/tcp"),
        ("203.0.113.7/24:5432", "203.0.113.0/24:5432"),
        ("203.0.113.7/32/udp", "203.0.113.7/udp"),
        ("::ffff:203.0.113.7", "203.0.113.7"),
        ("2001:db8::80", "2001:db8::80"),
        ("[2001:db8::1]", "2001:db8::1"),
        ("[2001:db8::]/32:80 2001:db8::/32:81", "[2001:db8::/32]:80 [2001:db8::/32]:81"),
        ("Private * :25 INTERNET/icmpv6", "private any any:25 internet/icmp"),
        ("DB service:db:5432 container:any web.1", "db db:5432 name:any name:web.1"),
        ("Git.corp.@10.0.5.7/24:80,443/tcp", "git.corp@10.0.5.0/24:80 git.corp@10.0.5.0/24:443/tcp"),
        ("*.corp.x@fd00::80 a.corp@[fd00::]/64:80", "*.corp.x@[fd00::80] a.corp@[fd00::/64]:80"),
        ("HOST:self:80/udp host:self host:80", "host:self:80/udp host:self host:80"),
        ("@PyPI,db:80,81 @a=b", "pypi.org:443 files.pythonhosted.org:443 db:80 db:81 @a=b"),
        ("network:Back app.kubernetes.io/name=Web:80", "network:back app.kubernetes.io/name=Web:80"),
    ] {
        let targets = parse_targets(typed).unwrap();
        assert_eq!(targets.iter().map(Target::to_string).collect::<Vec<_>>().join(" "), clean);
        assert_eq!(parse_targets(clean).unwrap(), targets);
    }
}

#[test]
fn a_mistaken_target_is_named_with_its_cause() {
    for (typed, cause) in [
        (" , ", "such as"),
        ("db:0", "1 to 65535"),
        ("db:65536", "1 to 65535"),
        ("db:90-80", "lower port first"),
        ("db:https", "as a number"),
        ("db:80/icmp", "no ports"),
        ("443", "any:PORT"),
        ("10.0.0.256", "an address"),
        ("10.0.0.0/33", "an address"),
        ("pypi.org/simple", "paths"),
        ("*github.com", "*.example.org"),
        ("a.*.org", "*.example.org"),
        (".github.com", "*.example.org"),
        ("a..org", "each label must be"),
        ("bücher.de", "xn--"),
        ("gopher://a.org", "HOST:PORT"),
        ("localhost:80", "can always reach itself"),
        ("=video", "KEY=VALUE"),
        ("git@github.com:22", "a domain from its subnet"),
        ("a.org@10.0.0.1@10.0.0.2", "a domain from its subnet"),
        ("@10.0.0.0/8", "not a known preset"),
        ("@pip", "one of @apt, @crates, @github, @go, @npm, @pypi"),
        ("@github:22", "without a port"),
        ("@github,22", "any:PORT"),
        ("a=\x1b[2J", "control"),
    ] {
        let error = parse_targets(typed).unwrap_err();
        assert!(error.contains(cause) && !error.contains('\x1b'), "{typed}: {error}");
    }
    assert!("deny a.org@10.0.0.0/8".parse::<Rule>().unwrap_err().contains("can only be allowed"));
    assert!("allow ingress host:self".parse::<Rule>().unwrap_err().contains("can always connect"));
    assert!("allow ingress *.x.org".parse::<Rule>().unwrap_err().contains("clients cannot be matched by domain"));
}

#[test]
fn a_preset_opens_only_names_that_are_checked() {
    for preset in &PRESETS {
        for WrittenTarget { target, has_kind } in parse_rule_targets(Action::Allow, preset.name).unwrap() {
            let is_checked = matches!(target.ports.range, Some((80, 80) | (443, 443)));
            assert!(has_kind && target.peer.is_domain() && is_checked, "{target}");
        }
    }
}

#[test]
fn a_slip_that_would_open_more_is_refused_in_an_allow_only() {
    for (typed, cause) in [
        (":5432", "empty variable"),
        ("db:80,\":443/tcp\"", "write any:443/tcp"),
        ("* pypi.org", "bullet"),
        ("a.org\r\n*\tb.org", "bullet"),
        ("https://203.0.113.7/a,any", "leave the path out"),
        ("https://203.0.113.7?w=400,,22", "leave the path out"),
    ] {
        let error = parse_rule_targets(Action::Allow, typed).unwrap_err();
        assert!(error.contains(cause), "{typed}: {error}");
        assert!(parse_rule_targets(Action::Deny, typed).is_ok(), "{typed}");
    }
    for typed in [" * ", "*:80,443", "https://a.org/,b.org", "https://a.org/x,https://b.org/y", "'http://a.org/x',db"] {
        assert_eq!(parse_rule_targets(Action::Allow, typed), parse_rule_targets(Action::Deny, typed));
    }
}

/// A piece of a list as scripts and people make it, and the only target that it names.
fn piece() -> impl Strategy<Value = (String, Option<String>)> {
    let host = || prop::sample::select(vec!["pypi.org", "*.github.com", "db", "203.0.113.0/24", "team=video"]);
    let path = prop::collection::vec(prop::sample::select(vec!["a", "any", "*", "22", "k=v", ",", "/", "?"]), 1..5);
    prop_oneof![
        host().prop_map(|host| (host.to_owned(), Some(host.to_owned()))),
        (host(), 1..=u16::MAX).prop_map(|(host, port)| (format!("{host}:{port}"), Some(format!("{host}:{port}")))),
        path.prop_map(|path| (format!("https://a.org/x{}", path.concat()), Some("a.org:443/tcp".to_owned()))),
        (1..=u16::MAX).prop_map(|port| (format!(":{port}"), None)),
        prop::sample::select(vec!["", "*.", "https://", "/tcp", "network:"]).prop_map(|rest| (rest.to_owned(), None)),
        host().prop_map(|host| (format!("* {host}"), Some(host.to_owned()))),
    ]
}

proptest! {
    #[test]
    fn an_allow_opens_no_more_than_its_text_names(
        pieces in prop::collection::vec(piece(), 1..4),
        separator in prop::sample::select(vec![",", ", ", " ", "\r\n"]),
    ) {
        let (texts, named): (Vec<String>, Vec<Option<String>>) = pieces.into_iter().unzip();
        for rule in Rule::parse_list(Action::Allow, Direction::Egress, &texts.join(separator)).unwrap_or_default() {
            prop_assert!(named.contains(&Some(rule.target.to_string())), "{rule}");
        }
    }
}

#[test]
fn the_text_and_the_id_of_a_rule_stay() {
    for text in ["allow name:ingress dry-run", "deny ingress dry-run", "allow ingress a=b:80/tcp dry-run"] {
        assert_eq!(text.parse::<Rule>().unwrap().to_string(), text);
    }
    let id = |subject: &str, rule: &str| {
        rule.parse::<Rule>().unwrap().id(&Subject::Label(subject.into(), "".into()).digest())
    };
    assert_eq!(id("a", "allow db"), id("a", "allow db dry-run"));
    assert_ne!(id("a", "allow db"), id("b", "allow db"));
    assert_ne!(id("a", "allow db"), id("a", "allow ingress db"));
    assert_eq!(id("a", "allow db").to_string(), "5c43cad40ed1");
}

/// The network 10.1.0.0/24, on the host 198.51.100.1.
struct OneSubnet;

impl Neighborhood for OneSubnet {
    fn place(&self, ip: IpAddr, _: Option<Mac>) -> PeerPlace {
        match ip.to_string().as_str() {
            "10.1.0.1" => PeerPlace::Gateway,
            "198.51.100.1" => PeerPlace::Host,
            ip if ip.starts_with("10.1.0.") => PeerPlace::Inside,
            _ => PeerPlace::Outside,
        }
    }

    fn is_internet(&self, ip: IpAddr) -> bool {
        LanSubnets(vec!["2001:db8:1a4::/64".parse().unwrap()]).is_internet(ip)
    }

    fn visit_tags(&self, _: IpAddr, _: Option<Mac>, _: impl FnMut(PeerTag)) {}

    fn backends(&self, _: IpAddr) -> impl Iterator<Item = IpAddr> {
        std::iter::empty()
    }
}

fn judge(policy: &EndpointPolicy, (ip, protocol, port): (&str, u8, u16), names: &[&str]) -> PolicyVerdict {
    let names: Vec<Arc<str>> = names.iter().map(|name| (*name).into()).collect();
    let attempt =
        Attempt { direction: Direction::Egress, peer: ip.parse().unwrap(), mac: None, protocol, port, names: &names };
    policy.judge(&attempt, &OneSubnet)
}

#[test]
fn the_first_allow_closes_all_else_and_deny_beats_allow() {
    let policy =
        EndpointPolicy::of(&["allow 203.0.113.0/24:80-90/tcp", "deny 203.0.113.9", "allow 2001:db8::/32/icmp"]);
    for to in [("203.0.113.7", TCP, 80), ("203.0.113.7", TCP, 90), ("2001:db8::1", ICMPV6, 0), ("10.1.0.1", UDP, 53)] {
        assert!(judge(&policy, to, &[]).passes(), "{to:?}");
    }
    for to in [("203.0.113.7", TCP, 91), ("203.0.113.7", UDP, 80), ("203.0.113.7", ICMP, 0), ("10.1.0.1", TCP, 22)] {
        assert_eq!(judge(&policy, to, &[]), PolicyVerdict::Refuse(RefusalCause::NotAllowed), "{to:?}");
    }
    let deny = "deny 203.0.113.9".parse::<Rule>().unwrap().id(&Subject::Label("a".into(), "b".into()).digest());
    assert_eq!(judge(&policy, ("203.0.113.9", TCP, 80), &[]), PolicyVerdict::Refuse(RefusalCause::Denied(deny)));
    assert!(!policy.governs(Direction::Ingress));
}

#[test]
fn private_is_the_lan_and_not_the_own_network() {
    let policy = EndpointPolicy::of(&["deny private"]);
    for ip in ["10.2.0.1", "172.31.0.1", "192.168.1.1", "100.100.1.1", "169.254.1.1", "fd00::1", "64:ff9b::a02:1"] {
        assert!(!judge(&policy, (ip, TCP, 80), &[]).passes(), "{ip}");
    }
    for ip in ["10.1.0.7", "172.32.0.1", "203.0.113.7", "2001:db8::1", "64:ff9b::cb00:7107"] {
        assert_eq!(judge(&policy, (ip, TCP, 80), &[]), PolicyVerdict::Allow(None), "{ip}");
    }
    assert_eq!(policy.judge_query("a.org"), PolicyVerdict::Allow(None));
}

#[test]
fn the_lan_by_ipv6_is_private_to_keywords_and_to_domains() {
    let nas = ("2001:db8:1a4::5", TCP, 80);
    for (rule, passes) in [
        ("allow private", true),
        ("deny internet", true),
        ("allow a.org@2001:db8:1a4::/64", true),
        ("allow internet", false),
        ("deny private", false),
        ("allow a.org", false),
    ] {
        assert_eq!(judge(&EndpointPolicy::of(&[rule]), nas, &["a.org"]).passes(), passes, "{rule}");
    }
}

#[test]
fn a_deny_of_an_ipv4_subnet_covers_its_nat64_addresses() {
    let translated = ("64:ff9b::203.0.113.66", TCP, 80);
    let policy = EndpointPolicy::of(&["deny 203.0.113.0/24:80", "deny 198.51.100.7 dry-run"]);
    assert_eq!(judge(&policy, translated, &[]), judge(&policy, ("203.0.113.66", TCP, 80), &[]));
    assert!(!judge(&policy, translated, &[]).passes());
    assert!(matches!(judge(&policy, ("64:ff9b::198.51.100.7", UDP, 80), &[]), PolicyVerdict::WouldRefuse(_)));
    for to in [("64:ff9b::203.0.113.66", TCP, 81), ("64:ff9b::203.0.114.66", TCP, 80), ("2001:db8::cb00:7142", TCP, 80)]
    {
        assert_eq!(judge(&policy, to, &[]), PolicyVerdict::Allow(None), "{to:?}");
    }

    let by_name = EndpointPolicy::of(&["allow old.example", "deny 203.0.113.66"]);
    assert!(!judge(&by_name, translated, &["old.example"]).passes(), "deny beats allow");
    assert!(
        !judge(&EndpointPolicy::of(&["allow 203.0.113.0/24"]), translated, &[]).passes(),
        "an allow is not widened"
    );
}

#[test]
fn a_container_that_is_denied_everything_sends_no_queries_outside() {
    assert!(!EndpointPolicy::of(&["deny any", "allow a.org"]).judge_query("a.org").passes());
    assert!(matches!(EndpointPolicy::of(&["deny any dry-run"]).judge_query("a.org"), PolicyVerdict::WouldRefuse(_)));
    assert!(!EndpointPolicy::of(&["deny any:25"]).restricts_queries());
}

#[test]
fn a_name_opens_the_public_addresses_of_its_own_answers() {
    let policy = EndpointPolicy::of(&["allow pypi.org", "allow *.github.com:443", "allow 198.51.100.0/25:1-1000"]);
    let by_name = |to, name| matches!(judge(&policy, to, &["other.org", name]), PolicyVerdict::AllowByName(_));
    let site = ("203.0.113.7", TCP, 443);
    for (name, opens) in [
        ("pypi.org", true),
        ("a.b.github.com", true),
        ("github.com", false),
        ("a.pypi.org", false),
        ("xgithub.com", false),
    ] {
        assert_eq!((by_name(site, name), policy.judge_query(name).passes()), (opens, opens), "{name}");
    }
    assert!(!by_name(("203.0.113.7", TCP, 80), "api.github.com"));
    for to in
        [("192.168.1.1", TCP, 443), ("10.1.0.7", TCP, 443), ("198.51.100.1", TCP, 4443), ("203.0.113.7", UDP, 443)]
    {
        assert!(!judge(&policy, to, &["pypi.org"]).passes(), "{to:?}");
    }
    assert!(!by_name(("203.0.113.7", TCP, 853), "pypi.org"));
    assert_eq!(judge(&policy, ("198.51.100.7", UDP, 53), &[]), PolicyVerdict::Refuse(RefusalCause::ForeignResolver));
    assert!(judge(&EndpointPolicy::of(&["allow 198.51.100.7:53"]), ("198.51.100.7", UDP, 53), &[]).passes());
}

#[test]
fn a_dry_run_neither_opens_nor_closes() {
    let (listed, other) = (("203.0.113.7", TCP, 80), ("203.0.113.8", TCP, 80));
    let trial = EndpointPolicy::of(&["allow 203.0.113.7 dry-run"]);
    assert_eq!(judge(&trial, listed, &[]).refusal(), None);
    assert_eq!(judge(&trial, other, &[]), PolicyVerdict::WouldRefuse(RefusalCause::NotAllowed));
    assert_eq!(trial.judge_query("a.org"), PolicyVerdict::WouldRefuse(RefusalCause::NotAllowed));
    let mixed = EndpointPolicy::of(&["allow 203.0.113.8", "allow 203.0.113.7 dry-run", "deny any:80 dry-run"]);
    assert_eq!(judge(&mixed, listed, &[]), PolicyVerdict::Refuse(RefusalCause::NotAllowed));
    assert!(matches!(judge(&mixed, other, &[]), PolicyVerdict::WouldRefuse(RefusalCause::Denied(_))));
}

#[test]
fn apt_opens_the_regional_mirrors_of_all_architectures() {
    let rules: Vec<String> = parse_targets("@apt").unwrap().iter().map(|target| format!("allow {target}")).collect();
    let policy = EndpointPolicy::of(&rules.iter().map(String::as_str).collect::<Vec<_>>());

    for mirror in ["us-east-1.ec2.archive.ubuntu.com", "us-east-1.ec2.ports.ubuntu.com"] {
        assert!(policy.judge_query(mirror).passes(), "{mirror}");
    }
    assert!(!policy.judge_query("paste.ubuntu.com").passes());
}
