//! Maps errno values and ICMP errors to the protocol's [`EgressFailure`].

use rustix::io::Errno;

use crate::core::edge::message::{EchoMessage, EdgeReport, EgressFailure, RelayedIcmpError};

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

/// The report that a daemon of version 0.1 or 0.2 gets instead of this one, if any.
pub(super) fn report_before_0_3(report: &EdgeReport) -> Option<EdgeReport> {
    match *report {
        EdgeReport::EchoReply { flow, reply: EchoMessage { sequence, ref payload, .. } } => {
            Some(EdgeReport::Echoed { flow, sequence, payload: payload.clone() })
        }
        EdgeReport::IcmpError { flow, error: RelayedIcmpError { from, kind, code, info, .. } } => {
            let failure = of_icmp(from.is_ipv6(), kind, code, info).unwrap_or(EgressFailure::Silence);
            Some(EdgeReport::Error { flow, from, failure })
        }
        _ => None,
    }
}

/// Translates the type and code of an ICMP (RFC 792) or ICMPv6 (RFC 4443) error. `mtu` comes with "fragmentation
/// needed" and "packet too big". `None` for other messages.
fn of_icmp(v6: bool, kind: u8, code: u8, mtu: u32) -> Option<EgressFailure> {
    Some(match (v6, kind, code) {
        (false, 3, 1 | 7 | 8 | 12) => EgressFailure::NoHost,
        (false, 3, 2 | 3) | (true, 1, 4) => EgressFailure::Refused,
        (false, 3, 4) | (true, 2, _) => too_big(mtu),
        (false, 3, 9 | 10 | 13) | (true, 1, 1 | 5 | 6) => EgressFailure::Prohibited,
        (false, 3, _) | (true, 1, 0 | 2) => EgressFailure::NoNetwork,
        (true, 1, _) => EgressFailure::NoHost,
        (false, 11, 0) | (true, 3, 0) => EgressFailure::HopLimit,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn icmp_errors_of_both_versions_mean_the_same() {
        let cases = [
            ((3, 0), (1, 0), EgressFailure::NoNetwork),
            ((3, 1), (1, 3), EgressFailure::NoHost),
            ((3, 3), (1, 4), EgressFailure::Refused),
            ((3, 13), (1, 1), EgressFailure::Prohibited),
            ((3, 4), (2, 0), EgressFailure::TooBig(1400)),
            ((11, 0), (3, 0), EgressFailure::HopLimit),
        ];
        for (v4, v6, failure) in cases {
            assert_eq!(of_icmp(false, v4.0, v4.1, 1400), Some(failure));
            assert_eq!(of_icmp(true, v6.0, v6.1, 1400), Some(failure));
        }
        // Answers are no errors, and neither is a fragment that came too late.
        for (v6, kind, code) in [(false, 0, 0), (true, 129, 0), (false, 11, 1), (true, 3, 1)] {
            assert_eq!(of_icmp(v6, kind, code, 0), None);
        }
    }
}
