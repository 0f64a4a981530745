//! The host's ports from which containers' UDP may leave (RFC 4787, section 4.2.1).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use crate::wire::vxlan::Vni;

/// Servers trust these ports, also where `ip_unprivileged_port_start` lets the edge process bind them.
const PRIVILEGED_PORTS_END: u16 = 1024;

/// The default leaves every port to the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UdpSourcePorts {
    /// `ip_local_port_range`. No program can rely on such a port being free, so a container takes nothing away by it.
    pub ephemeral: Option<RangeInclusive<u16>>,
    /// `ip_local_reserved_ports`.
    pub reserved: Vec<RangeInclusive<u16>>,
    /// The daemon's ports, and published ones, also those that are closed for now.
    pub taken: BTreeSet<u16>,
    /// Open published ports by their target's network and port: the container or virtual IP, and the listener. The
    /// preferred one is first.
    pub published: BTreeMap<(Vni, u16), Vec<(IpAddr, u32)>>,
}

impl UdpSourcePorts {
    /// Whether a container's port may have the same number on the host, if that is free.
    pub(crate) fn may_keep(&self, port: u16) -> bool {
        port >= PRIVILEGED_PORTS_END
            && self.ephemeral.as_ref().is_some_and(|range| range.contains(&port))
            && !self.taken.contains(&port)
            && !self.reserved.iter().any(|range| range.contains(&port))
    }

    /// The listeners that lead to a container's port. `serves` says whether the container is a backend of an address.
    pub(crate) fn listeners(
        &self,
        vni: Vni,
        from: SocketAddr,
        serves: impl Fn(IpAddr) -> bool,
    ) -> impl Iterator<Item = u32> {
        let all = self.published.get(&(vni, from.port())).into_iter().flatten();
        all.filter(move |(target, _)| *target == from.ip() || serves(*target)).map(|(_, listener)| *listener)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::single_range_in_vec_init, reason = "the lists hold ranges of ports")]
    fn a_container_keeps_only_a_port_that_the_kernel_could_have_given_it() {
        let ports = UdpSourcePorts {
            ephemeral: Some(500..=60_999),
            reserved: vec![51_820..=51_821],
            taken: [4789, 40_000].into(),
            ..UdpSourcePorts::default()
        };
        assert_eq!([1024, 40_001, 60_999].map(|port| ports.may_keep(port)), [true; 3]);
        assert_eq!([0, 1023, 4789, 40_000, 51_821, 61_000].map(|port| ports.may_keep(port)), [false; 6]);
        assert!(!UdpSourcePorts::default().may_keep(40_001));
    }
}
