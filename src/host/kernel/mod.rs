//! Tries the parts of the kernel that container networks need, each as a container engine uses it.
//!
//! | module | what it does |
//! | --- | --- |
//! | `bridging` | tells the daemon whether engines can have bridge networks |
//! | `esp`, `nat` | try IPsec's ESP, and NAT |

pub(crate) mod bridging;
mod esp;
mod nat;

use std::io::{self, ErrorKind};
use std::path::Path;
use std::process::Command;
use std::thread;

use nix::sched::{CloneFlags, unshare};
use nix::unistd::geteuid;
use rtnetlink::packet_route::link::LinkMessage;
use rtnetlink::{LinkBridge, LinkVeth, LinkVxlan};
use serde::{Deserialize, Serialize};
use vxmesh_datapath::wire::vxlan;

use self::nat::NatInUse;
use crate::host::net::netlink::Netlink;

const OWN_NETNS_PATH: &str = "/proc/self/ns/net";
pub(in crate::host) const TUN_PATH: &str = "/dev/net/tun";
const IP_VS_PROC_PATH: &str = "/proc/net/ip_vs";

/// A kernel feature that container networks need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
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

    /// As users know it.
    pub fn name(self) -> &'static str {
        match self {
            KernelPart::Namespaces => "namespaces",
            KernelPart::Tun => "tun",
            KernelPart::Veth => "veth",
            KernelPart::Bridge => "bridge",
            KernelPart::Nat => "nat",
            KernelPart::Vxlan => "vxlan",
            KernelPart::IpVs => "ip_vs",
            KernelPart::Esp => "esp",
        }
    }
}

/// The result of one probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelFinding {
    pub part: KernelPart,
    /// Whether the part works; `None` if this process cannot find out.
    pub works: Option<bool>,
    /// Why the part does not work, or why that is unknown.
    pub why: Option<String>,
}

impl KernelFinding {
    /// Whether NAT could not be tried, for want of the programs that container engines need for it too.
    fn lacks_programs(&self) -> bool {
        self.why.as_deref() == Some(nat::NO_PROGRAMS)
    }
}

/// Tries `parts` in a new network namespace, which is gone afterwards. The kernel may load modules, as for a container
/// engine.
pub(crate) fn examine(parts: &[KernelPart]) -> Vec<KernelFinding> {
    if !geteuid().is_root() {
        return parts.iter().copied().map(without_root).collect();
    }

    let trials =
        thread::scope(|scope| thread::Builder::new().spawn_scoped(scope, || in_new_namespace(parts)).ok()?.join().ok());
    trials.unwrap_or_else(|| parts.iter().map(|part| unknown(*part, "the check's thread has failed")).collect())
}

/// Leaves the calling thread in another namespace.
fn in_new_namespace(parts: &[KernelPart]) -> Vec<KernelFinding> {
    let nat_in_use = NatInUse::here();
    let entered = unshare(CloneFlags::CLONE_NEWNET);
    let findings = parts.iter().copied().map(|part| match (part, entered) {
        (KernelPart::Namespaces, _) => finding(part, entered.map_err(io::Error::from)),
        (_, Ok(())) => finding(part, attempt(part, nat_in_use)),
        (_, Err(_)) => unknown(part, "can only be checked in a new namespace"),
    });
    findings.collect()
}

fn finding(part: KernelPart, result: io::Result<()>) -> KernelFinding {
    match result {
        Ok(()) => KernelFinding { part, works: Some(true), why: None },
        Err(e) if may_pass(part, &e) => unknown(part, &e.to_string()),
        Err(e) => KernelFinding { part, works: Some(false), why: Some(e.to_string()) },
    }
}

/// Whether an error may be over in a moment. The daemon acts on what bridges lack, so those parts need a refusal.
fn may_pass(part: KernelPart, error: &io::Error) -> bool {
    let is_refusal = matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::PermissionDenied);
    match part {
        KernelPart::Nat => error.kind() != ErrorKind::Unsupported,
        KernelPart::Veth | KernelPart::Bridge => !is_refusal,
        _ => false,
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

fn attempt(part: KernelPart, nat_in_use: NatInUse) -> io::Result<()> {
    match part {
        KernelPart::Namespaces => Ok(()),
        KernelPart::Tun => tun(),
        KernelPart::Veth => link(LinkVeth::new("veth0", "veth1").build()),
        KernelPart::Bridge => link(LinkBridge::new("bridge0").up().build()),
        KernelPart::Nat => nat::add_masquerade(nat_in_use),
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

/// Looks for IPVS, and loads the module if need be, as dockerd does.
fn ip_vs() -> io::Result<()> {
    if Path::new(IP_VS_PROC_PATH).exists() {
        return Ok(());
    }
    // The file tells whether this has helped.
    _ = Command::new("modprobe").arg("ip_vs").output();
    match Path::new(IP_VS_PROC_PATH).exists() {
        true => Ok(()),
        false => Err(io::Error::other("`modprobe ip_vs` does not load it")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_is_found_once_and_says_why_if_it_does_not_work() {
        let findings = examine(&KernelPart::ALL);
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
    fn what_bridges_need_is_missing_only_if_the_kernel_says_so() {
        for part in [KernelPart::Veth, KernelPart::Bridge, KernelPart::Nat] {
            let works = |errno| finding(part, Err(io::Error::from_raw_os_error(errno))).works;
            assert_eq!([libc::EOPNOTSUPP, libc::ENOMEM, libc::EMFILE].map(works), [Some(false), None, None]);
        }
    }
}
