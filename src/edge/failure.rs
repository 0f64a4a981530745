//! Maps errno values and ICMP errors to the protocol's [`Failure`].

use rustix::io::Errno;

use crate::core::edge::message::Failure;

/// Translates an errno of connect(2) or sendmsg(2).
pub(super) fn of_errno(error: Errno) -> Failure {
    match error {
        Errno::CONNREFUSED | Errno::CONNRESET => Failure::Refused,
        Errno::NETUNREACH => Failure::NoNetwork,
        Errno::HOSTUNREACH => Failure::NoHost,
        Errno::ACCESS | Errno::PERM => Failure::Prohibited,
        _ => Failure::Silence,
    }
}

/// Translates the type and code of an ICMP (RFC 792) or ICMPv6 (RFC 4443) error. `mtu` comes with "fragmentation
/// needed" and "packet too big". `None` for other messages.
pub(super) fn of_icmp(v6: bool, kind: u8, code: u8, mtu: u32) -> Option<Failure> {
    let too_big = Failure::TooBig(mtu.min(u32::from(u16::MAX)) as u16);
    Some(match (v6, kind, code) {
        (false, 3, 1 | 7 | 8 | 12) => Failure::NoHost,
        (false, 3, 2 | 3) | (true, 1, 4) => Failure::Refused,
        (false, 3, 4) | (true, 2, _) => too_big,
        (false, 3, 9 | 10 | 13) | (true, 1, 1 | 5 | 6) => Failure::Prohibited,
        (false, 3, _) | (true, 1, 0 | 2) => Failure::NoNetwork,
        (true, 1, _) => Failure::NoHost,
        (false, 11, 0) | (true, 3, 0) => Failure::HopLimit,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn icmp_errors_of_both_versions_mean_the_same() {
        let cases = [
            ((3, 0), (1, 0), Failure::NoNetwork),
            ((3, 1), (1, 3), Failure::NoHost),
            ((3, 3), (1, 4), Failure::Refused),
            ((3, 13), (1, 1), Failure::Prohibited),
            ((3, 4), (2, 0), Failure::TooBig(1400)),
            ((11, 0), (3, 0), Failure::HopLimit),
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
