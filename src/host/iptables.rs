//! Runs iptables and ip6tables, in the network namespace of the calling thread.
//!
//! The root helper runs them for a confined daemon: before version 1.8.6, iptables-legacy ignores XTABLES_LOCKFILE, and
//! only root can open its lock.

use std::path::Path;
use std::process::Command;

use super::error::{Error, failed};
use super::helper::protocol::{DnsRule, DnsRuleKind, IptablesCall, IptablesListing};
use super::helper::{self, NamespaceRequest};

const LOCK_DIRECTORY: &str = "/run/vxmesh";

/// Returns what the program prints.
pub(crate) fn run(call: IptablesCall) -> Result<String, Error> {
    if let Some(helper) = helper::client() {
        let reply = helper.in_namespace(NamespaceRequest::Iptables(call), &[]);
        let output = reply.and_then(|reply| Ok(serde_json::from_value(reply.value)?));
        return output.map_err(|e| Error::Failed(e.to_string()));
    }

    let (program, arguments) = (program(call), arguments(call));
    let mut command = Command::new(program);
    command.arg("--wait").args(arguments.split(' '));
    // The default lock file may be read-only for a systemd service. Ours needs a directory of the daemon.
    let directory = Path::new(LOCK_DIRECTORY);
    if directory.is_dir() {
        command.env("XTABLES_LOCKFILE", directory.join("xtables.lock"));
    }

    let output = command.output().map_err(failed(format!("cannot run {program}")))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let why = String::from_utf8_lossy(&output.stderr);
    Err(Error::Failed(format!("{program} {arguments}: {}", why.trim())))
}

pub(crate) fn program(call: IptablesCall) -> &'static str {
    match call {
        IptablesCall::List(
            IptablesListing::DockerUser { is_ipv6: true } | IptablesListing::FilterTable { is_ipv6: true },
        ) => "ip6tables",
        _ => "iptables",
    }
}

/// Separated by spaces.
fn arguments(call: IptablesCall) -> String {
    let table = |rule: DnsRule| if rule.kind == DnsRuleKind::CloseOthers { "filter" } else { "nat" };
    match call {
        IptablesCall::List(IptablesListing::NatOutput) => "--table nat -S OUTPUT".to_owned(),
        IptablesCall::List(IptablesListing::DockerOutput) => "--table nat -S DOCKER_OUTPUT".to_owned(),
        IptablesCall::List(IptablesListing::FilterInput) => "--table filter -S INPUT".to_owned(),
        IptablesCall::List(IptablesListing::DockerUser { .. }) => "--table filter -S DOCKER-USER".to_owned(),
        IptablesCall::List(IptablesListing::FilterTable { .. }) => "--table filter -S".to_owned(),
        IptablesCall::Insert(rule) => format!("--table {} -I {}", table(rule), rule_text(rule)),
        IptablesCall::Delete(rule) => format!("--table {} -D {}", table(rule), rule_text(rule)),
    }
}

/// The chain and the rule, as `iptables -S` prints them.
fn rule_text(DnsRule { kind, is_udp, port }: DnsRule) -> String {
    let protocol = if is_udp { "udp" } else { "tcp" };
    let to_resolver = format!("-d 127.0.0.11/32 -p {protocol} -m {protocol}");
    let dnat = format!("{to_resolver} --dport 53 -j DNAT --to-destination 127.0.0.11:{port}");
    match kind {
        DnsRuleKind::Dnat => format!("OUTPUT ! -s 127.0.0.11/32 {dnat}"),
        DnsRuleKind::DnatOfAllSources => format!("OUTPUT {dnat}"),
        DnsRuleKind::CloseOthers => format!("INPUT {to_resolver} ! --dport {port} -j DROP"),
    }
}

/// vxmesh's rules in a chain.
pub(crate) fn dns_rules(chain: IptablesListing) -> Result<Vec<DnsRule>, Error> {
    Ok(run(IptablesCall::List(chain))?.lines().filter_map(parse_dns_rule).collect())
}

/// `None` for a rule that differs from ours in any word. A container with CAP_NET_ADMIN can add its own.
fn parse_dns_rule(line: &str) -> Option<DnsRule> {
    let text = line.trim_end().strip_prefix("-A ")?;
    let port = text.rsplit([' ', ':']).find_map(|word| word.parse().ok())?;
    let is_udp = text.contains(" -p udp ");

    let kinds = [DnsRuleKind::Dnat, DnsRuleKind::DnatOfAllSources, DnsRuleKind::CloseOthers];
    kinds.into_iter().map(|kind| DnsRule { kind, is_udp, port }).find(|rule| rule_text(*rule) == text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_own_rules_are_recognized() {
        let dnat = "-d 127.0.0.11/32 -p udp -m udp --dport 53 -j DNAT --to-destination 127.0.0.11:4000";
        let close = "-A INPUT -d 127.0.0.11/32 -p tcp -m tcp ! --dport 4000 -j DROP";
        let rule = |kind, is_udp| Some(DnsRule { kind, is_udp, port: 4000 });
        assert_eq!(parse_dns_rule(&format!("-A OUTPUT ! -s 127.0.0.11/32 {dnat}")), rule(DnsRuleKind::Dnat, true));
        assert_eq!(parse_dns_rule(&format!("-A OUTPUT {dnat}")), rule(DnsRuleKind::DnatOfAllSources, true));
        assert_eq!(parse_dns_rule(close), rule(DnsRuleKind::CloseOthers, false));

        let with_comment = close.replace("-j", "-m comment --comment \"a --verbose b\" -j");
        for foreign in ["-P OUTPUT ACCEPT", &format!("-A DOCKER_OUTPUT {dnat}"), &with_comment] {
            assert_eq!(parse_dns_rule(foreign), None, "{foreign}");
        }
    }
}
