//! Optional kernel features, their fallbacks, and those that this process has found missing.
//!
//! Each feature is probed, never derived from the kernel's version: distributions backport features, and sandboxes
//! refuse them. `status --all` and `doctor` show the list. docs/reference/kernels.md has the same table.

use std::fmt::Display;
use std::sync::OnceLock;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KernelFeature {
    ReuseportSteering,
    SocketDrops,
    UdpGso,
    UdpGro,
    BpfQueueLimit,
    BpfSkLookup,
    ThreadedNapi,
    TapUso,
    IoUring,
    BigTcpIpv4,
    BigTcpIpv6,
}

/// The first error of each feature. Workers write here too, so there is no lock.
static FEATURE_ERRORS: [OnceLock<String>; KernelFeature::ALL.len()] =
    [const { OnceLock::new() }; KernelFeature::ALL.len()];

impl KernelFeature {
    pub const ALL: [KernelFeature; 11] = [
        KernelFeature::ReuseportSteering,
        KernelFeature::SocketDrops,
        KernelFeature::UdpGso,
        KernelFeature::UdpGro,
        KernelFeature::BpfQueueLimit,
        KernelFeature::BpfSkLookup,
        KernelFeature::ThreadedNapi,
        KernelFeature::TapUso,
        KernelFeature::IoUring,
        KernelFeature::BigTcpIpv4,
        KernelFeature::BigTcpIpv6,
    ];

    /// The name in `status` and `doctor`. Scripts read it.
    pub fn name(self) -> &'static str {
        match self {
            KernelFeature::ReuseportSteering => "reuseport-cbpf",
            KernelFeature::SocketDrops => "socket-drops",
            KernelFeature::UdpGso => "udp-gso",
            KernelFeature::UdpGro => "udp-gro",
            KernelFeature::BpfQueueLimit => "bpf-queue-limit",
            KernelFeature::BpfSkLookup => "bpf-sk-lookup",
            KernelFeature::ThreadedNapi => "threaded-napi",
            KernelFeature::TapUso => "tap-uso",
            KernelFeature::IoUring => "io-uring",
            KernelFeature::BigTcpIpv4 => "big-tcp-ipv4",
            KernelFeature::BigTcpIpv6 => "big-tcp-ipv6",
        }
    }

    /// The first version of Linux that has all that vxmesh needs of the feature.
    pub fn since(self) -> &'static str {
        match self {
            KernelFeature::ReuseportSteering => "4.5",
            KernelFeature::SocketDrops => "4.12",
            KernelFeature::UdpGso => "4.18",
            KernelFeature::UdpGro => "5.0",
            KernelFeature::BpfQueueLimit => "5.5",
            KernelFeature::BpfSkLookup => "5.9",
            KernelFeature::ThreadedNapi => "5.12",
            KernelFeature::TapUso => "6.2",
            KernelFeature::IoUring => "6.4",
            KernelFeature::BigTcpIpv4 => "6.6",
            KernelFeature::BigTcpIpv6 => "7.0",
        }
    }

    /// What happens without the feature.
    pub fn fallback(self) -> &'static str {
        match self {
            KernelFeature::ReuseportSteering => "workers pass received datagrams to each other",
            KernelFeature::SocketDrops => "VXLAN socket overflows are not counted",
            KernelFeature::UdpGso => "datagrams are sent one by one",
            KernelFeature::UdpGro => "datagrams are received one by one",
            KernelFeature::BpfQueueLimit => "a TAP queues 400 frames instead of 24 MB",
            KernelFeature::BpfSkLookup => "containers cannot listen on 0.0.0.0:53",
            KernelFeature::ThreadedNapi => "a container that receives slowly delays others",
            KernelFeature::TapUso => "UDP passes through TAPs one datagram at a time",
            KernelFeature::IoUring => "frames are read from TAPs one by one",
            KernelFeature::BigTcpIpv4 => "TCP over IPv4 is written 64 KiB at a time",
            KernelFeature::BigTcpIpv6 => "TCP over IPv6 is written 64 KiB at a time",
        }
    }

    /// Records that the fallback is in use, for at least one container or socket, until the process ends.
    pub fn record_missing(self, error: &dyn Display) {
        FEATURE_ERRORS[self as usize].get_or_init(|| error.to_string());
    }
}

/// The first three numbers of a release, as `uname -r` prints it.
pub(super) fn kernel_version(release: &str) -> [u32; 3] {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit());
    [(); 3].map(|()| numbers.next().and_then(|number| number.parse().ok()).unwrap_or(0))
}

/// Whether the running kernel is older than `version`. Where a feature can be tried, use this only for messages: on a
/// later kernel, it may be missing for another reason.
pub fn is_kernel_before(version: &str) -> bool {
    nix::sys::utsname::uname().is_ok_and(|it| kernel_version(&it.release().to_string_lossy()) < kernel_version(version))
}

/// The features that this process does without, each with its first error.
pub fn missing() -> impl Iterator<Item = (KernelFeature, &'static str)> {
    KernelFeature::ALL.into_iter().filter_map(|feature| {
        let error = FEATURE_ERRORS[feature as usize].get()?;
        Some((feature, error.as_str()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_about_kernels_has_each_feature() {
        let page = include_str!("../../../docs/reference/kernels.md");
        for feature in KernelFeature::ALL {
            let (name, since, fallback) = (feature.name(), feature.since(), feature.fallback());
            assert!(page.contains(&format!("| `{name}` | {since} | {fallback} |")), "{name}");
        }
    }
}
