//! Ping: ICMP echo requests from a namespace, over IPv4 and IPv6 (RFC 792, RFC 4443).

use std::fmt;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use crate::host::net::ping::{EchoOutcome, EchoSocket};
use crate::host::sandbox::netns::Namespace;

/// The results of some echo requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PingStats {
    /// Echo requests sent, or refused by the sender's own kernel.
    pub sent: usize,
    /// Round-trip times of requests that were answered with the same bytes.
    pub answered: Vec<Duration>,
    /// Requests that were answered with "destination unreachable".
    pub refused: usize,
}

impl PingStats {
    /// Whether every request was answered.
    pub fn all_answered(&self) -> bool {
        self.sent > 0 && self.answered.len() == self.sent
    }

    /// Smallest, mean and largest round-trip time; `None` without an answer.
    pub fn rtt(&self) -> Option<(Duration, Duration, Duration)> {
        let min = *self.answered.iter().min()?;
        let max = *self.answered.iter().max()?;
        let count = u32::try_from(self.answered.len()).ok()?;
        Some((min, self.answered.iter().sum::<Duration>() / count, max))
    }
}

/// `5/5 answered, 0.09/0.12/0.20 ms`, the times being min, mean and max.
impl fmt::Display for PingStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{} answered", self.answered.len(), self.sent)?;
        if let Some((min, mean, max)) = self.rtt() {
            let [min, mean, max] = [min, mean, max].map(|t| t.as_secs_f64() * 1e3);
            write!(f, ", {min:.2}/{mean:.2}/{max:.2} ms")?;
        }
        if self.refused > 0 {
            write!(f, ", {} refused as unreachable", self.refused)?;
        }
        Ok(())
    }
}

/// Sends `count` echo requests one after another, each when the last one was
/// answered, refused or `timeout` old.
pub fn ping(from: &Namespace, to: IpAddr, count: usize, timeout: Duration) -> io::Result<PingStats> {
    let mut echo = from.run_io(|| EchoSocket::open(to))?;
    let mut pings = PingStats::default();
    for sequence in 0..count {
        pings.sent += 1;
        match echo.one(sequence as u16, timeout)? {
            EchoOutcome::Answered(rtt) => pings.answered.push(rtt),
            EchoOutcome::Refused => pings.refused += 1,
            EchoOutcome::Silence => {}
        }
    }
    Ok(pings)
}
