//! Runs iptables and ip6tables, in the network namespace of the calling thread.
//!
//! The root helper runs them for a confined daemon: before version 1.8.6, iptables-legacy ignores XTABLES_LOCKFILE, and
//! only root can open its lock.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use nix::fcntl::OFlag;
use serde::{Deserialize, Serialize};

use crate::host::error::{Error, failed};
use crate::host::helper::protocol::{DnsRule, DnsRuleKind, IptablesCall, IptablesListing};
use crate::host::helper::{self, NamespaceRequest};

/// iptables-legacy replaces a whole table for each change, so all its users must take the same lock.
const SYSTEM_LOCK: &str = "/run/xtables.lock";
const LOCK_DIRECTORY: &str = "/run/vxmesh";
const LOCK_TIMEOUT_SECONDS: &str = "10";

/// How iptables says that a chain, a table or the kernel's netfilter is not there. Its exit status does not tell these
/// from a lock that it cannot open, and its messages are not translated.
const ABSENCE_MESSAGES: [&str; 6] = [
    "No chain/target/match by that name",
    // iptables-nft 1.8.9 says this of a missing chain too.
    "is incompatible, use 'nft' tool",
    "Table does not exist",
    "Protocol not supported",
    "Address family not supported",
    // The kernel has netlink for netfilter, but no nf_tables.
    "Could not fetch rule set generation id: Invalid argument",
];

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum IptablesOutcome {
    Printed(String),
    /// The program, the chain or its table is not there. Has the sentence for a caller that needs them.
    Absent(String),
}

/// Returns what the program prints.
pub(crate) fn run(call: IptablesCall) -> Result<String, Error> {
    match try_run(call)? {
        IptablesOutcome::Printed(text) => Ok(text),
        IptablesOutcome::Absent(why) => Err(Error::Failed(why)),
    }
}

/// Runs iptables or ip6tables in the calling thread's network namespace, and returns what it prints. If the program,
/// the chain, the table or the kernel's netfilter is missing, that is the outcome `Absent`, and no error.
pub(crate) fn try_run(call: IptablesCall) -> Result<IptablesOutcome, Error> {
    // A daemon that has dropped its privileges has the root helper process run the command.
    if let Some(helper) = helper::client() {
        let reply = helper.in_namespace(NamespaceRequest::Iptables(call), &[]);
        let outcome = reply.and_then(|reply| Ok(serde_json::from_value(reply.value)?));
        return outcome.map_err(|e| Error::Failed(e.to_string()));
    }

    let program = program(is_for_ipv6(call));
    let arguments = arguments(call);
    let output = match command(program).args(arguments.split(' ')).output() {
        Ok(output) => output,
        Err(e) if e.kind() == ErrorKind::NotFound => {
            return Ok(IptablesOutcome::Absent(format!("cannot run {program}: {e}")));
        }
        Err(e) => return Err(failed(format!("cannot run {program}"))(e)),
    };
    if output.status.success() {
        return Ok(IptablesOutcome::Printed(String::from_utf8_lossy(&output.stdout).into_owned()));
    }

    let why = format!("{program} {arguments}: {}", String::from_utf8_lossy(&output.stderr).trim());
    if means_absence(&why) {
        return Ok(IptablesOutcome::Absent(why));
    }
    Err(Error::Failed(why))
}

/// Whether an error message of iptables says that a chain, a table or the kernel's netfilter is not there.
pub(in crate::host) fn means_absence(message: &str) -> bool {
    ABSENCE_MESSAGES.iter().any(|words| message.contains(words))
}

/// Applies all commands of `script` at once, and leaves other rules alone. A confined daemon cannot call this: the root
/// helper accepts no text.
pub(super) fn restore(is_ipv6: bool, script: &str) -> Result<(), Error> {
    let program = format!("{}-restore", program(is_ipv6));
    let mut command = command(&program);
    command.arg("--noflush").stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(failed(format!("cannot run {program}")))?;

    // The program stops reading at its first error, and its message says more than the broken pipe.
    let written = child.stdin.take().map_or(Ok(()), |mut input| input.write_all(script.as_bytes()));
    let output = child.wait_with_output().map_err(failed(format!("cannot run {program}")))?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(Error::Failed(format!("{program}: {}", Vec::from_iter(message.split_whitespace()).join(" "))));
    }
    written.map_err(failed(format!("cannot write to {program}")))
}

/// The command for iptables or one of its siblings, which waits for their lock.
pub(in crate::host) fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.args(["--wait", LOCK_TIMEOUT_SECONDS]);

    // /run is read-only for a systemd service, which can open the lock but not create it. Until another program has
    // done that, use one in the daemon's runtime directory, if that exists.
    let directory = Path::new(LOCK_DIRECTORY);
    if directory.is_dir() && !can_open_lock(Path::new(SYSTEM_LOCK)) {
        command.env("XTABLES_LOCKFILE", directory.join("xtables.lock"));
    }
    command
}

/// Opens or creates a lock file as iptables does.
fn can_open_lock(path: &Path) -> bool {
    File::options().read(true).custom_flags(OFlag::O_CREAT.bits()).mode(0o600).open(path).is_ok()
}

pub(crate) fn program(is_ipv6: bool) -> &'static str {
    if is_ipv6 { "ip6tables" } else { "iptables" }
}

fn is_for_ipv6(call: IptablesCall) -> bool {
    use IptablesListing::{DockerUser, FilterInput, FilterTable};
    let IptablesCall::List(listing) = call else { return false };
    matches!(listing, DockerUser { is_ipv6: true } | FilterInput { is_ipv6: true } | FilterTable { is_ipv6: true })
}

/// Separated by spaces.
fn arguments(call: IptablesCall) -> String {
    match call {
        IptablesCall::List(IptablesListing::NatOutput) => "--table nat -S OUTPUT".to_owned(),
        IptablesCall::List(IptablesListing::DockerOutput) => "--table nat -S DOCKER_OUTPUT".to_owned(),
        IptablesCall::List(IptablesListing::FilterInput { .. }) => "--table filter -S INPUT".to_owned(),
        IptablesCall::List(IptablesListing::DockerUser { .. }) => "--table filter -S DOCKER-USER".to_owned(),
        IptablesCall::List(IptablesListing::FilterTable { .. }) => "--table filter -S".to_owned(),
        IptablesCall::Insert(rule) => format!("--table {} -I {}", table_of(rule), rule_text(rule)),
        IptablesCall::Delete(rule) => format!("--table {} -D {}", table_of(rule), rule_text(rule)),
    }
}

fn table_of(rule: DnsRule) -> &'static str {
    if matches!(rule.kind, DnsRuleKind::CloseOthers | DnsRuleKind::AcceptApi) { "filter" } else { "nat" }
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
        DnsRuleKind::AcceptApi => format!("INPUT {to_resolver} --dport {port} -j ACCEPT"),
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

    let kinds = [DnsRuleKind::Dnat, DnsRuleKind::DnatOfAllSources, DnsRuleKind::CloseOthers, DnsRuleKind::AcceptApi];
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

    #[test]
    fn a_lock_is_usable_if_it_exists_or_can_be_created() {
        let dir = tempfile::tempdir().unwrap();
        let lock = dir.path().join("xtables.lock");
        assert!(can_open_lock(&lock) && lock.exists() && can_open_lock(&lock));
        assert!(!can_open_lock(&dir.path().join("missing/xtables.lock")));
    }
}
