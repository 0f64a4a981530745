//! A cache for each VTEP: whether UDP GSO (UDP_SEGMENT) works to it, and the path MTU.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crate::core::Now;
use crate::wire::vxlan;

/// The backoff after the kernel has refused an offload.
pub(super) const OFFLOAD_RETRY_BACKOFF: Duration = Duration::from_secs(60);
/// Most destinations that are remembered. Others are tried each time.
const MAX_GSO_PATHS: usize = 1024;

/// The last refusal of UDP_SEGMENT, as a message for `status`.
pub(super) type LastGsoError = Arc<Mutex<Option<String>>>;

/// One for each shard.
#[derive(Debug)]
pub(super) struct GsoPaths {
    /// UDP_SEGMENT is never used.
    never: bool,
    refused: BTreeMap<IpAddr, Now>,
    mtus: BTreeMap<IpAddr, (u16, Now)>,
    report: LastGsoError,
}

impl GsoPaths {
    pub(super) fn new(never: bool, report: LastGsoError) -> GsoPaths {
        GsoPaths { never, refused: BTreeMap::new(), mtus: BTreeMap::new(), report }
    }

    /// Whether messages to this VTEP may be segmented by the kernel.
    pub(super) fn segments(&mut self, to: IpAddr, now: Now) -> bool {
        if self.never || self.refused.is_empty() {
            return !self.never;
        }
        self.refused.retain(|_, until| *until > now);
        if self.refused.is_empty() {
            self.publish(None);
        }
        !self.refused.contains_key(&to)
    }

    /// Records that UDP_SEGMENT has failed for this VTEP, while single datagrams have passed.
    pub(super) fn refuse(&mut self, to: IpAddr, now: Now, error: &io::Error) {
        if self.refused.len() < MAX_GSO_PATHS {
            self.refused.insert(to, now + OFFLOAD_RETRY_BACKOFF);
        }
        self.publish(Some(format!(
            "the kernel cannot segment datagrams to {to} ({error}); sending them one by one, and retrying in {} s",
            OFFLOAD_RETRY_BACKOFF.as_secs()
        )));
    }

    fn publish(&self, reason: Option<String>) {
        *self.report.lock().unwrap_or_else(PoisonError::into_inner) = reason;
    }

    /// The largest inner IP packet that reaches the VTEP. `probe` returns the largest outer packet,
    /// and is called at most once a second.
    pub(super) fn inner_mtu(&mut self, to: IpAddr, now: Now, probe: impl FnOnce() -> io::Result<u16>) -> Option<u16> {
        if let Some((mtu, until)) = self.mtus.get(&to)
            && *until > now
        {
            return Some(*mtu);
        }
        let overhead = if to.is_ipv4() { vxlan::OVERHEAD_V4 } else { vxlan::OVERHEAD_V6 };
        let mtu = probe().ok()?.checked_sub(overhead)?;
        if self.mtus.len() >= MAX_GSO_PATHS {
            self.mtus.clear();
        }
        self.mtus.insert(to, (mtu, now + Duration::from_secs(1)));
        Some(mtu)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));
    const OTHER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 3));

    #[test]
    fn a_refusal_concerns_one_vtep_and_is_forgotten() {
        let report = LastGsoError::default();
        let mut paths = GsoPaths::new(false, report.clone());
        let start = Duration::from_secs(5);
        assert!(paths.segments(PEER, start));
        paths.refuse(PEER, start, &io::Error::from_raw_os_error(libc::EIO));
        assert!(!paths.segments(PEER, start + OFFLOAD_RETRY_BACKOFF / 2));
        assert!(paths.segments(OTHER, start));
        assert!(report.lock().unwrap().as_ref().unwrap().contains("10.0.0.2"));
        assert!(paths.segments(PEER, start + OFFLOAD_RETRY_BACKOFF));
        assert_eq!(*report.lock().unwrap(), None);
    }

    #[test]
    fn never_is_never() {
        assert!(!GsoPaths::new(true, LastGsoError::default()).segments(PEER, Duration::ZERO));
    }

    #[test]
    fn the_mtu_is_asked_once_a_second() {
        let mut paths = GsoPaths::new(false, LastGsoError::default());
        let at = Duration::from_secs;
        assert_eq!(paths.inner_mtu(PEER, at(1), || Ok(1500)), Some(1450));
        assert_eq!(paths.inner_mtu(PEER, at(1), || unreachable!()), Some(1450));
        assert_eq!(paths.inner_mtu(PEER, at(3), || Ok(1280)), Some(1230));
        let v6 = "fd00::1".parse().unwrap();
        assert_eq!(paths.inner_mtu(v6, at(3), || Ok(1500)), Some(1430));
        assert_eq!(paths.inner_mtu(OTHER, at(3), || Ok(20)), None);
    }
}
