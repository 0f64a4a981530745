//! Optional kernel features, their fallbacks, and those that this process has found missing.
//!
//! Each feature is probed, never derived from the kernel's version: distributions backport features, and sandboxes
//! refuse them. `status --all` and `doctor` show the list. docs/kernels.md has the same table.

use std::fmt::Display;
use std::sync::OnceLock;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Feature {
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
static ERRORS: [OnceLock<String>; Feature::ALL.len()] = [const { OnceLock::new() }; Feature::ALL.len()];

impl Feature {
    pub(crate) const ALL: [Feature; 11] = [
        Feature::ReuseportSteering,
        Feature::SocketDrops,
        Feature::UdpGso,
        Feature::UdpGro,
        Feature::BpfQueueLimit,
        Feature::BpfSkLookup,
        Feature::ThreadedNapi,
        Feature::TapUso,
        Feature::IoUring,
        Feature::BigTcpIpv4,
        Feature::BigTcpIpv6,
    ];

    /// The name in `status` and `doctor`. Scripts read it.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Feature::ReuseportSteering => "reuseport-cbpf",
            Feature::SocketDrops => "socket-drops",
            Feature::UdpGso => "udp-gso",
            Feature::UdpGro => "udp-gro",
            Feature::BpfQueueLimit => "bpf-queue-limit",
            Feature::BpfSkLookup => "bpf-sk-lookup",
            Feature::ThreadedNapi => "threaded-napi",
            Feature::TapUso => "tap-uso",
            Feature::IoUring => "io-uring",
            Feature::BigTcpIpv4 => "big-tcp-ipv4",
            Feature::BigTcpIpv6 => "big-tcp-ipv6",
        }
    }

    /// The first version of Linux that has all that vxmesh needs of the feature.
    pub(crate) fn since(self) -> &'static str {
        match self {
            Feature::ReuseportSteering => "4.5",
            Feature::SocketDrops => "4.12",
            Feature::UdpGso => "4.18",
            Feature::UdpGro => "5.0",
            Feature::BpfQueueLimit => "5.5",
            Feature::BpfSkLookup => "5.9",
            Feature::ThreadedNapi => "5.12",
            Feature::TapUso => "6.2",
            Feature::IoUring => "6.4",
            Feature::BigTcpIpv4 => "6.6",
            Feature::BigTcpIpv6 => "7.0",
        }
    }

    /// What happens without the feature.
    pub(crate) fn fallback(self) -> &'static str {
        match self {
            Feature::ReuseportSteering => "workers pass received datagrams to each other",
            Feature::SocketDrops => "drops at a full VXLAN socket are not counted",
            Feature::UdpGso => "datagrams are sent one by one",
            Feature::UdpGro => "datagrams are received one by one",
            Feature::BpfQueueLimit => "a TAP queues 400 frames instead of 24 MB",
            Feature::BpfSkLookup => "containers cannot listen at 0.0.0.0:53",
            Feature::ThreadedNapi => "a container that receives slowly delays others",
            Feature::TapUso => "UDP passes TAPs one datagram at a time",
            Feature::IoUring => "frames are read from TAPs one by one",
            Feature::BigTcpIpv4 => "TCP over IPv4 is written 64 KiB at a time",
            Feature::BigTcpIpv6 => "TCP over IPv6 is written 64 KiB at a time",
        }
    }

    /// Records that the fallback is in use, for at least one container or socket, until the process ends.
    pub(crate) fn note_missing(self, error: &dyn Display) {
        ERRORS[self as usize].get_or_init(|| error.to_string());
    }
}

/// The features that this process does without, each with its first error.
pub(crate) fn missing() -> impl Iterator<Item = (Feature, &'static str)> {
    let error = |feature| Some((feature, ERRORS[feature as usize].get()?.as_str()));
    Feature::ALL.into_iter().filter_map(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_about_kernels_has_each_feature() {
        let page = include_str!("../../docs/kernels.md");
        for feature in Feature::ALL {
            let (name, since, fallback) = (feature.name(), feature.since(), feature.fallback());
            assert!(page.contains(&format!("| `{name}` | {since} | {fallback} |")), "{name}");
        }
    }
}
