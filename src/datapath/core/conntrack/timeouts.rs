//! The idle timeouts of all flow tables.

use std::time::Duration;

use super::tcp::TcpState;

/// 2 hours and 4 minutes (RFC 5382, REQ-5), so that TCP's default keepalive of 2 hours refreshes the entry.
const TCP_ESTABLISHED_TIMEOUT: Duration = Duration::from_secs(2 * 3600 + 4 * 60);
/// RFC 5382, REQ-5.
const TCP_TRANSITORY_TIMEOUT: Duration = Duration::from_secs(4 * 60);
/// RFC 4787, REQ-5. Also for SCTP, whose heartbeats come every 30 s.
pub(crate) const NAT_UDP_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// How long egress and ingress NAT still translate a closed connection, whose last segments may be retransmitted.
pub(crate) const NAT_CLOSED_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the SYN of an external client is remembered if no container answers it.
pub(crate) const INGRESS_SYN_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a table keeps an idle flow, by the flow's state.
pub(crate) struct ConntrackTimeouts {
    half_open: Duration,
    /// `None` if a FIN of only one side leaves the timeout as it is.
    half_closed: Option<Duration>,
    pub(crate) closed: Duration,
    /// For every protocol but TCP.
    datagram: Duration,
}

impl ConntrackTimeouts {
    pub(crate) const BALANCER: ConntrackTimeouts = ConntrackTimeouts {
        half_open: TCP_TRANSITORY_TIMEOUT,
        half_closed: None,
        // The side that closes first stays in TIME-WAIT for one minute (Linux, FreeBSD) or two (Windows), and may
        // refuse another connection with the same ports.
        closed: Duration::from_secs(2 * 60),
        datagram: NAT_UDP_TIMEOUT,
    };

    pub(crate) const RETURN_PATHS: ConntrackTimeouts =
        ConntrackTimeouts { closed: NAT_CLOSED_TIMEOUT, ..ConntrackTimeouts::BALANCER };

    pub(crate) const ACCOUNTING: ConntrackTimeouts = ConntrackTimeouts {
        // Linux retransmits a SYN after 1 to 16 seconds at first.
        half_open: Duration::from_secs(30),
        half_closed: Some(Duration::from_secs(2 * 60)),
        // Only waits for the last packets.
        closed: Duration::from_millis(500),
        datagram: Duration::from_secs(30),
    };

    /// For containers with rules, where a connection without a record may be refused.
    pub(crate) const POLICY: ConntrackTimeouts = ConntrackTimeouts {
        half_closed: Some(Duration::from_secs(10 * 60)),
        // Linux's `nf_conntrack_udp_timeout_stream`.
        datagram: Duration::from_secs(2 * 60),
        ..ConntrackTimeouts::ACCOUNTING
    };

    #[inline]
    pub(crate) fn of(&self, is_tcp: bool, state: TcpState) -> Duration {
        match self.half_closed {
            _ if !is_tcp => self.datagram,
            _ if state.is_closed() => self.closed,
            Some(half_closed) if state.is_closing() => half_closed,
            _ if state.is_half_open() => self.half_open,
            _ => TCP_ESTABLISHED_TIMEOUT,
        }
    }
}
