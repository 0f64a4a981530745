//! Decides which refusals fail a job under `--fail-on-refusal`.
//!
//! `--learn` asks the same questions about the list that it has written, and reports whatever would count. So a job
//! passes with that list, unless `--learn` has said why not.

use std::cell::OnceCell;
use std::net::IpAddr;
use std::sync::Arc;

use vxmesh_controlplane::dns::CLUSTER_DOMAIN;
use vxmesh_controlplane::dns::stub::StubConfig;
use vxmesh_datapath::core::policy::{Peer, Ports, Target};

use super::host_network::is_internet;
use super::hosts_file::{HostsFile, own_host_name};
use super::target_list::{covers_name, covers_ports, exact_name, is_own_host};
use crate::api::DnsQuery;
use crate::host::dns::sandbox_resolv_conf;

/// apt asks for these SRV records before each server's address, and does without them.
const OPTIONAL_SERVICES: [&str; 2] = ["_http._tcp.", "_https._tcp."];
/// The only part of .arpa with servers (RFC 8375).
const HOME_DOMAIN: &str = ".home.arpa";

/// What the command has tried to reach.
#[derive(Clone, Copy)]
pub(super) struct Call<'a> {
    /// A name or an address. The command has chosen it.
    pub(super) host: &'a str,
    pub(super) address: Option<IpAddr>,
    pub(super) ports: Ports,
    pub(super) is_own_host: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LookupVerdict {
    /// The command has missed no server, so the refusal is not even listed.
    Incidental,
    /// It is listed, but fails no job.
    Ignored,
    Counts,
}

pub(super) struct RefusalJudge {
    /// The targets of `--ignore-refusal`, and of the file's `ignore` lines.
    ignored: Vec<Target>,
    hosts: Arc<HostsFile>,
    resolv_conf: OnceCell<StubConfig>,
    search_domains: OnceCell<Vec<String>>,
}

impl RefusalJudge {
    pub(super) fn new(ignored: Vec<Target>, hosts: Arc<HostsFile>) -> RefusalJudge {
        RefusalJudge { ignored, hosts, resolv_conf: OnceCell::new(), search_domains: OnceCell::new() }
    }

    /// Judges the refusal of a lookup under the allowlist `allowed`. `queries` are all lookups of the command.
    ///
    /// The C library tries a name as it is written (the *stem*), and with each search domain (its *completions*). If
    /// one of these is allowed, the others are only steps on the way to it.
    pub(super) fn judge_lookup(&self, name: &str, allowed: &[Target], queries: &[DnsQuery]) -> LookupVerdict {
        let stem = self.stem_of(name, queries);
        if self.is_incidental(name) || self.is_incidental(stem) {
            return LookupVerdict::Incidental;
        }

        // A wildcard for a search domain covers a completion of every name, so it counts only if that one exists.
        let others = self.other_candidates(name, stem);
        let is_meant_by = |target: &Target| {
            let is_exact = others.iter().any(|other| exact_name(target) == Some(other.as_str()));
            is_exact || (stem != name && covers_name(target, stem))
        };
        let is_named = allowed.iter().any(is_meant_by);
        let is_found = others.iter().any(|other| allows_lookup(allowed, other) && has_address(other, queries));

        // With wildcard DNS in the search domain, even `other.example` is found there. Keep that in the log.
        let may_be_other_site = name == stem && name.contains('.') && !is_named;
        if is_found && !may_be_other_site {
            return LookupVerdict::Incidental;
        }

        let everything = Target { peer: Peer::Any, ports: Ports::ALL };
        let is_ignored = self.ignored.iter().any(|it| covers_name(it, name) || is_meant_by(it) || *it == everything);
        if is_found || is_named || is_ignored { LookupVerdict::Ignored } else { LookupVerdict::Counts }
    }

    /// Whether the C library may yet find an allowed name in the search of which this lookup is a step.
    pub(super) fn is_search_open(&self, name: &str, allowed: &[Target], queries: &[DnsQuery]) -> bool {
        let is_missing = |name: &str| queries.iter().any(|query| query.name == name && query.rcode == "NXDOMAIN");
        let others = self.other_candidates(name, self.stem_of(name, queries));
        others.iter().any(|other| allows_lookup(allowed, other) && !is_missing(other))
    }

    /// Whether the user has said that the refusal of this connection fails no job.
    pub(super) fn ignores(&self, call: Call) -> bool {
        let mut with_port = self.ignored.iter().filter(|target| covers_ports(target.ports, call.ports));
        with_port.any(|target| match &target.peer {
            _ if is_own_host(target) => call.is_own_host,
            Peer::Any => true,
            Peer::Internet => call.address.is_some_and(is_internet),
            Peer::Private => call.address.is_some_and(|address| !is_internet(address)),
            Peer::Prefix(net) => call.address.is_some_and(|address| net.contains(&address)),
            Peer::DomainIn(_, net) if call.address.is_some_and(|address| !net.contains(&address)) => false,
            _ => self.has_server(target, call.host),
        })
    }

    /// Whether a target has one of the names by which the command may have reached `host`, a name or an address.
    fn has_server(&self, target: &Target, host: &str) -> bool {
        match host.parse::<IpAddr>() {
            // Blocklists lead thousands of names to localhost. Ignoring one must not hide the calls to a database.
            Ok(address) if address.is_loopback() && target.ports.range.is_none() => false,
            Ok(address) => self.hosts.entries.iter().any(|it| it.address == address && covers_name(target, &it.name)),
            Err(_) => covers_name(target, host) || self.stems(host).any(|stem| covers_name(target, stem)),
        }
    }

    /// Whether a query is no attempt to reach a server outside. git and others look up their host's own name, and the C
    /// library asks for the address family that a short name lacks in /etc/hosts.
    fn is_incidental(&self, name: &str) -> bool {
        OPTIONAL_SERVICES.iter().any(|service| name.starts_with(service))
            || is_reverse_lookup(name)
            || name.rsplit('.').next() == Some("localhost")
            || without_search_domain(name, CLUSTER_DOMAIN).is_some()
            || name == own_host_name()
            || (!name.contains('.') && self.hosts.has(name))
    }

    fn resolv_conf(&self) -> &StubConfig {
        self.resolv_conf.get_or_init(|| StubConfig::parse(&sandbox_resolv_conf()))
    }

    /// Whether the command's resolver tries `name` in the search domains. Unlike glibc, musl ignores the domain in the
    /// host's name, so without a search line only the queries tell.
    pub(super) fn is_searched(&self, name: &str, queries: &[DnsQuery]) -> bool {
        !self.resolv_conf().search_domains().is_empty()
            || queries.iter().any(|query| self.stems(&query.name).any(|stem| stem == name))
    }

    /// The host's search domains, in lower case and without a final dot.
    pub(super) fn search_domains(&self) -> &[String] {
        self.search_domains.get_or_init(|| {
            let config = self.resolv_conf().clone().with_host_name(&own_host_name());
            let domains = config.search_domains().iter().map(|it| it.trim_end_matches('.').to_ascii_lowercase());
            domains.filter(|domain| !domain.is_empty() && domain != CLUSTER_DOMAIN).collect()
        })
    }

    /// The names that a search domain would complete to `name`.
    pub(super) fn stems<'a>(&self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.search_domains().iter().filter_map(move |domain| without_search_domain(name, domain))
    }

    /// The name as the command has written it. Before the host's search domains, glibc tries the stem itself, and musl
    /// tries it in the cluster's domain.
    pub(super) fn stem_of<'a>(&self, name: &'a str, queries: &[DnsQuery]) -> &'a str {
        let was_asked = |stem: &&str| {
            queries
                .iter()
                .any(|query| without_search_domain(&query.name, CLUSTER_DOMAIN).unwrap_or(&query.name) == *stem)
        };
        self.stems(name).filter(was_asked).min_by_key(|stem| stem.len()).unwrap_or(name)
    }

    /// The stem and its completions, without `name`.
    fn other_candidates(&self, name: &str, stem: &str) -> Vec<String> {
        let completions = self.search_domains().iter().map(|domain| format!("{stem}.{domain}"));
        completions.chain([stem.to_owned()]).filter(|candidate| candidate != name).collect()
    }
}

/// Whether the resolver answers for a name under this allowlist.
pub(super) fn allows_lookup(allowed: &[Target], name: &str) -> bool {
    allowed.iter().any(|target| matches!(target.peer, Peer::Any | Peer::Internet) || covers_name(target, name))
}

fn has_address(name: &str, queries: &[DnsQuery]) -> bool {
    queries.iter().any(|query| query.name == name && !query.addresses.is_empty())
}

/// The name to which the C library may have appended a search domain, to make `name`.
pub(super) fn without_search_domain<'a>(name: &'a str, domain: &str) -> Option<&'a str> {
    name.strip_suffix(domain)?.strip_suffix('.')
}

pub(super) fn is_reverse_lookup(name: &str) -> bool {
    name.ends_with(".arpa") && !name.ends_with(HOME_DOMAIN)
}

#[cfg(test)]
mod tests {
    use vxmesh_datapath::core::policy::parse_targets;

    use super::LookupVerdict::{Counts, Ignored, Incidental};
    use super::*;

    fn judge_ignoring(list: &str) -> RefusalJudge {
        RefusalJudge {
            ignored: parse_targets(list).unwrap(),
            hosts: Arc::new(HostsFile::parse("192.0.2.7 stats.test\n127.0.0.1 ads.test\n")),
            resolv_conf: OnceCell::new(),
            search_domains: ["ci.svc.test", "svc.test", "corp.test"].map(str::to_owned).to_vec().into(),
        }
    }

    /// A name with a `+` before it has an address.
    fn query(word: &str) -> DnsQuery {
        let (rcode, addresses) =
            if word.starts_with('+') { ("NOERROR", vec!["192.0.2.1"]) } else { ("NXDOMAIN", vec![]) };
        let query = serde_json::json!({
            "time": "", "node_name": "", "source": { "kind": "container", "name": "job" },
            "name": word.trim_start_matches('+'), "type": "A", "rcode": rcode, "addresses": addresses,
        });
        serde_json::from_value(query).unwrap()
    }

    #[test]
    fn a_refused_lookup_counts_unless_it_is_ignored_or_a_step_to_an_allowed_name() {
        let judge = judge_ignoring("*.stats.test:443,beacon,any:123/udp");
        for (name, allowed, asked, expected) in [
            ("db.ci.svc.test", "db.corp.test@10.0.0.0/8:80", "db +db.corp.test", Incidental),
            ("db.svc.test", "*.corp.test", "db.vxmesh.internal +db.corp.test", Incidental),
            ("api.prod", "api.prod.svc.test", "api.prod +api.prod.svc.test", Incidental),
            ("api.prod", "*.svc.test", "api.prod +api.prod.svc.test", Ignored),
            ("gone.org.corp.test", "gone.org", "gone.org", Ignored),
            ("other.org", "*.corp.test", "other.org other.org.corp.test", Counts),
            ("db.svc.test", "db.corp.test", "+db.corp.test", Counts),
            ("vault.svc.test", "db.corp.test", "vault db +db.corp.test", Counts),
            ("a.localhost", "a.org", "", Incidental),
            ("a.localhost.corp.test", "a.org", "a.localhost", Incidental),
            ("localhost.org", "a.org", "", Counts),
            ("eu.stats.test", "a.org", "", Ignored),
            ("beacon.corp.test", "a.org", "beacon", Ignored),
        ] {
            let queries: Vec<_> = asked.split_whitespace().map(query).collect();
            assert_eq!(
                judge.judge_lookup(name, &parse_targets(allowed).unwrap(), &queries),
                expected,
                "{name} {allowed}"
            );
        }
    }

    #[test]
    fn a_search_is_open_until_its_allowed_names_turn_out_missing() {
        let judge = judge_ignoring("a.org");
        let allowed = parse_targets("*.corp.test").unwrap();
        assert!(judge.is_search_open("db.svc.test", &allowed, &["db"].map(query)));
        assert!(!judge.is_search_open("db.svc.test", &allowed, &["db", "db.corp.test"].map(query)));
    }

    #[test]
    fn a_connection_is_ignored_by_its_name_or_address_and_its_port() {
        let judge = judge_ignoring("stats.test:443,ads.test,beacon,2001:db8::/32,any:123/udp");
        for (server, expected) in [
            ("stats.test:443", true),
            ("stats.test:443/udp", true),
            ("stats.test:80", false),
            ("192.0.2.7:443", true),
            ("beacon.corp.test/icmp", true),
            ("[2001:db8::1]:22", true),
            ("192.0.2.8:123/udp", true),
            ("192.0.2.8:123", false),
            ("127.0.0.1:5432", false),
        ] {
            let Target { peer, ports } = server.parse().unwrap();
            let host = &peer.to_string();
            assert_eq!(
                judge.ignores(Call { host, address: host.parse().ok(), ports, is_own_host: false }),
                expected,
                "{server}"
            );
        }
    }
}
