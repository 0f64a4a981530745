//! Tries NAT as container engines use it.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::process::Command;

use vxmesh_datapath::core::family::IpFamily;

use crate::host::net::iptables;
use crate::host::net::nftables::Nftables;
use crate::host::net::nftables::message::NftTable;

/// A running kernel has this file if it has the tables of iptables-legacy.
const LEGACY_TABLES_PATH: &str = "/proc/thread-self/net/ip_tables_names";

pub(super) const NO_PROGRAMS: &str = "neither iptables nor nft is installed";

const IPTABLES_ARGUMENTS: &str = "-t nat -A POSTROUTING -s 192.0.2.0/24 -j MASQUERADE";
const NFT_SCRIPT: &str = "add table ip t; \
    add chain ip t c { type nat hook postrouting priority 100; }; \
    add rule ip t c masquerade";

/// How nft and iptables-nft say that the kernel lacks a module, besides what [`iptables::means_absence`] knows.
const MISSING_MODULE_MESSAGES: [&str; 4] = [
    "missing kernel module",
    "Operation not supported",
    "failed (No such file or directory)",
    "Could not process rule: No such file or directory",
];

/// The host's tables that show NAT at work. An engine may have other programs than we find, as in a snap.
#[derive(Clone, Copy, Default)]
pub(super) struct NatInUse {
    /// By Docker's nftables backend, which needs no iptables.
    by_docker: bool,
    by_iptables_nft: bool,
}

impl NatInUse {
    /// Looks at the calling thread's namespace. A table that cannot be seen proves nothing.
    pub(super) fn here() -> NatInUse {
        let Ok(Some(nftables)) = Nftables::open_if_in_kernel() else { return NatInUse::default() };
        let has_table = |name| nftables.has_table(NftTable { family: IpFamily::V4, name }).is_ok_and(|has| has);
        NatInUse { by_docker: has_table("docker-bridges"), by_iptables_nft: has_table("nat") }
    }
}

/// Adds a MASQUERADE rule, unless the host's tables have the answer. Call this in a namespace that is thrown away.
///
/// The error is `Unsupported` if the kernel certainly lacks NAT, and has another kind if the attempt says nothing about
/// the kernel: a lock may be taken, or the programs may be missing.
pub(super) fn add_masquerade(in_use: NatInUse) -> io::Result<()> {
    if in_use.by_docker {
        return Ok(());
    }

    let output = match iptables::command("iptables").args(IPTABLES_ARGUMENTS.split(' ')).output() {
        Err(e) if e.kind() == ErrorKind::NotFound => Command::new("nft").arg(NFT_SCRIPT).output(),
        output => output,
    };
    let output = match output {
        Err(e) if e.kind() == ErrorKind::NotFound && in_use.by_iptables_nft => return Ok(()),
        Err(e) if e.kind() == ErrorKind::NotFound => return Err(without_programs()),
        output => output?,
    };
    if output.status.success() {
        return Ok(());
    }

    let stderr = String::from_utf8_lossy(&output.stderr);
    match stderr.lines().find(|line| means_absence(line)) {
        Some(line) => Err(io::Error::new(ErrorKind::Unsupported, line)),
        None => Err(io::Error::other(stderr.lines().next().unwrap_or("it failed without an error message"))),
    }
}

/// What can be said on a host that has neither iptables nor nft.
fn without_programs() -> io::Error {
    if !Path::new(LEGACY_TABLES_PATH).exists() && matches!(Nftables::open_if_in_kernel(), Ok(None)) {
        return io::Error::new(ErrorKind::Unsupported, "the kernel has neither nf_tables nor ip_tables");
    }
    io::Error::other(NO_PROGRAMS)
}

fn means_absence(message: &str) -> bool {
    iptables::means_absence(message) || MISSING_MODULE_MESSAGES.iter().any(|words| message.contains(words))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_of_the_moment_is_no_kernel_without_nat() {
        for lasting in [
            "iptables: Failed to initialize nft: Protocol not supported",
            "can't initialize iptables table `nat': Table does not exist (do you need to insmod?)",
            "Warning: Extension MASQUERADE revision 0 not supported, missing kernel module?",
            "Error: Could not process rule: No such file or directory",
        ] {
            assert!(means_absence(lasting), "{lasting}");
        }
        for passing in [
            "Another app is currently holding the xtables lock. Stopped waiting after 10s.",
            "Fatal: can't open lock file /run/xtables.lock: No such file or directory",
            "iptables: Memory allocation problem.",
            "Resource temporarily unavailable (os error 11)",
        ] {
            assert!(!means_absence(passing), "{passing}");
        }
    }
}
