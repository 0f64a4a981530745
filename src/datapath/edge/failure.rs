//! Maps errno values to the protocol's [`EgressFailure`].

use rustix::io::Errno;

use crate::core::edge::message::EgressFailure;

/// Translates an errno of connect(2) or sendmsg(2).
pub(super) fn of_errno(error: Errno) -> EgressFailure {
    match error {
        // ENOPROTOOPT is ICMP's "protocol unreachable".
        Errno::CONNREFUSED | Errno::CONNRESET | Errno::NOPROTOOPT => EgressFailure::Refused,
        Errno::NETUNREACH => EgressFailure::NoNetwork,
        // The others are ICMP's "host unknown", "host isolated", "source route failed" and "parameter problem".
        Errno::HOSTUNREACH | Errno::HOSTDOWN | Errno::NONET | Errno::OPNOTSUPP | Errno::PROTO => EgressFailure::NoHost,
        Errno::ACCESS | Errno::PERM => EgressFailure::Prohibited,
        _ => EgressFailure::Silence,
    }
}

pub(super) fn too_big(mtu: u32) -> EgressFailure {
    EgressFailure::TooBig(mtu.try_into().unwrap_or(u16::MAX))
}
