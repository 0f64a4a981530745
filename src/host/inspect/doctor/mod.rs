//! `vxmesh doctor`: probes the kernel features and the ports that container networks need, without a daemon.
//!
//! | module | what it tries |
//! | --- | --- |
//! | this one | parts of the kernel, each as a container engine uses it |
//! | `esp` | IPsec's ESP |
//! | `fallbacks` | features that the daemon can do without |
//! | [`ports`] | the ports of the daemon |
//! | `rootless` | what a daemon without root needs |

mod esp;
pub(crate) mod fallbacks;
pub mod ports;
pub(crate) mod rootless;

use std::io::{self, ErrorKind};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;

use nix::sched::{CloneFlags, unshare};
use nix::unistd::geteuid;
use rtnetlink::packet_route::link::LinkMessage;
use rtnetlink::{LinkBridge, LinkVeth, LinkVxlan};
use serde::Serialize;
use vxmesh_datapath::wire::vxlan;

use crate::host::net::netlink::Netlink;

const OWN_NETNS_PATH: &str = "/proc/self/ns/net";
const TUN_PATH: &str = "/dev/net/tun";
const IP_VS_PROC_PATH: &str = "/proc/net/ip_vs";

/// A kernel feature that container networks need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum KernelPart {
    Namespaces,
    /// TUN/TAP devices.
    Tun,
    Veth,
    Bridge,
    /// NAT by iptables or nftables.
    Nat,
    Vxlan,
    IpVs,
    /// IPsec ESP.
    Esp,
}

impl KernelPart {
    /// All parts, in the order in which they are shown.
    pub const ALL: [KernelPart; 8] = [
        KernelPart::Namespaces,
        KernelPart::Tun,
        KernelPart::Veth,
        KernelPart::Bridge,
        KernelPart::Nat,
        KernelPart::Vxlan,
        KernelPart::IpVs,
        KernelPart::Esp,
    ];
}

/// The result of one probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct KernelFinding {
    pub part: KernelPart,
    /// Whether the part works; `None` if this process cannot find out.
    pub works: Option<bool>,
    /// Why the part does not work, or why that is unknown.
    pub why: Option<String>,
}

/// Tries all parts in a new network namespace, which is gone afterwards. The kernel may load
/// modules, as for a container engine.
pub(crate) fn examine() -> Vec<KernelFinding> {
    if !geteuid().is_root() {
        return KernelPart::ALL.map(without_root).into();
    }
    let trials = thread::scope(|scope| scope.spawn(in_new_namespace).join());
    trials.unwrap_or_else(|_| KernelPart::ALL.map(|part| unknown(part, "the check panicked")).into())
}

/// Leaves the calling thread in another namespace.
fn in_new_namespace() -> Vec<KernelFinding> {
    let entered = unshare(CloneFlags::CLONE_NEWNET);
    let findings = KernelPart::ALL.map(|part| match (part, entered) {
        (KernelPart::Namespaces, _) => finding(part, entered.map_err(io::Error::from)),
        (_, Ok(())) => finding(part, attempt(part)),
        (_, Err(_)) => unknown(part, "can only be checked in a new namespace"),
    });
    findings.into()
}

fn finding(part: KernelPart, result: io::Result<()>) -> KernelFinding {
    match result {
        Ok(()) => KernelFinding { part, works: Some(true), why: None },
        Err(e) if e.kind() == ErrorKind::NotFound && part == KernelPart::Nat => {
            unknown(part, "neither iptables nor nft is installed")
        }
        Err(e) => KernelFinding { part, works: Some(false), why: Some(e.to_string()) },
    }
}

fn unknown(part: KernelPart, why: &str) -> KernelFinding {
    KernelFinding { part, works: None, why: Some(why.to_owned()) }
}

/// Looks at files that every user can see.
fn without_root(part: KernelPart) -> KernelFinding {
    match part {
        KernelPart::Namespaces if Path::new(OWN_NETNS_PATH).exists() => finding(part, Ok(())),
        KernelPart::IpVs if Path::new(IP_VS_PROC_PATH).exists() => finding(part, Ok(())),
        KernelPart::Tun if !Path::new(TUN_PATH).exists() => finding(part, tun()),
        _ => unknown(part, "only root can check this"),
    }
}

fn attempt(part: KernelPart) -> io::Result<()> {
    match part {
        KernelPart::Namespaces => Ok(()),
        KernelPart::Tun => tun(),
        KernelPart::Veth => link(LinkVeth::new("veth0", "veth1").build()),
        KernelPart::Bridge => link(LinkBridge::new("bridge0").up().build()),
        KernelPart::Nat => nat(),
        KernelPart::Vxlan => link(LinkVxlan::new("vxlan0", 1).port(vxlan::PORT).build()),
        KernelPart::IpVs => ip_vs(),
        KernelPart::Esp => esp::add_state(),
    }
}

fn tun() -> io::Result<()> {
    if !Path::new(TUN_PATH).exists() {
        return Err(io::Error::other(format!("{TUN_PATH} does not exist")));
    }
    tun_tap::Iface::without_packet_info("tap0", tun_tap::Mode::Tap).map(drop)
}

fn link(message: LinkMessage) -> io::Result<()> {
    Netlink::open().map_err(io::Error::other)?.add_link(message)
}

/// Adds a MASQUERADE rule as container engines do. `NotFound` if neither iptables nor nft is installed.
fn nat() -> io::Result<()> {
    const IPTABLES: &str = "-w 5 -t nat -A POSTROUTING -s 192.0.2.0/24 -j MASQUERADE";
    const NFT: &str = "add table ip t; \
        add chain ip t c { type nat hook postrouting priority 100; }; \
        add rule ip t c masquerade";
    match run(Command::new("iptables").args(IPTABLES.split(' '))) {
        Err(e) if e.kind() == ErrorKind::NotFound => run(Command::new("nft").arg(NFT)),
        result => result,
    }
}

/// Looks for IPVS, and loads the module if need be, as dockerd does.
fn ip_vs() -> io::Result<()> {
    if Path::new(IP_VS_PROC_PATH).exists() {
        return Ok(());
    }
    // The file tells whether this has helped.
    let _ = run(Command::new("modprobe").arg("ip_vs"));
    match Path::new(IP_VS_PROC_PATH).exists() {
        true => Ok(()),
        false => Err(io::Error::other("`modprobe ip_vs` does not load it")),
    }
}

/// Runs a command. An error has the first line of its stderr.
fn run(command: &mut Command) -> io::Result<()> {
    let output = command.stdin(Stdio::null()).output()?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(stderr.lines().next().unwrap_or("it failed without an error message").to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_is_found_once_and_says_why_if_it_does_not_work() {
        let findings = examine();
        assert_eq!(findings.iter().map(|f| f.part).collect::<Vec<_>>(), KernelPart::ALL);
        for finding in findings {
            assert_eq!(finding.works == Some(true), finding.why.is_none(), "{finding:?}");
        }
    }

    #[test]
    fn users_learn_what_only_root_can_find_out() {
        assert_eq!(without_root(KernelPart::Namespaces).works, Some(true));
        assert_eq!(without_root(KernelPart::Esp), unknown(KernelPart::Esp, "only root can check this"));
    }

    #[test]
    fn a_program_that_fails_is_quoted() {
        let refused = run(Command::new("sh").args(["-c", "echo no >&2; echo more >&2; exit 1"]));
        assert_eq!(refused.unwrap_err().to_string(), "no");
        let missing = run(&mut Command::new("/nonexistent")).unwrap_err();
        assert_eq!(finding(KernelPart::Nat, Err(missing)).works, None);
    }
}
