//! Whether container engines can have bridge networks on this kernel: that takes veth, bridge and NAT.

use std::io;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::{KernelFinding, KernelPart, examine};
use crate::host::helper::{self, HelperRequest};

const BRIDGING_PARTS: [KernelPart; 3] = [KernelPart::Bridge, KernelPart::Veth, KernelPart::Nat];
/// How long it is believed that a part does not work. The user may install modules, or choose another iptables.
const REPROBE_INTERVAL: Duration = Duration::from_secs(30);
/// How soon a probe without a result is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

static LAST_PROBE: Mutex<Option<(Instant, Vec<KernelFinding>)>> = Mutex::new(None);

/// The first part that the kernel certainly lacks. Blocks for a probe, unless there is a recent one.
pub(crate) fn missing_part() -> Option<KernelPart> {
    missing_in(&findings()).next()
}

/// The parts that bridges need, and that were found not to work.
pub(crate) fn missing_in(findings: &[KernelFinding]) -> impl Iterator<Item = KernelPart> {
    let missing = findings.iter().filter(|finding| finding.works == Some(false));
    missing.map(|finding| finding.part).filter(|part| BRIDGING_PARTS.contains(part))
}

/// Whether the kernel has no NAT, or the daemon finds no program for it. A probe that has failed does not count. Blocks
/// as [`missing_part`] does.
pub(crate) fn may_lack_nat() -> bool {
    let mut of_nat = findings().into_iter().filter(|finding| finding.part == KernelPart::Nat);
    of_nat.any(|finding| finding.works == Some(false) || finding.lacks_programs())
}

/// Tries the parts, which takes root.
pub(crate) fn probe() -> io::Result<Vec<KernelFinding>> {
    match helper::client() {
        Some(helper) => helper.ask(&HelperRequest::ProbeBridging),
        None => Ok(examine(&BRIDGING_PARTS)),
    }
}

fn findings() -> Vec<KernelFinding> {
    let last_probe = || LAST_PROBE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((at, findings)) = &*last_probe()
        && findings.iter().all(|finding| at.elapsed() < lifetime(finding))
    {
        return findings.clone();
    }

    // Without an answer of the root helper, nothing is known, and the next caller asks again.
    let Ok(findings) = probe() else { return Vec::new() };
    *last_probe() = Some((Instant::now(), findings.clone()));
    findings
}

fn lifetime(finding: &KernelFinding) -> Duration {
    match finding.works {
        Some(true) => Duration::MAX,
        None if !finding.lacks_programs() => RETRY_INTERVAL,
        Some(false) | None => REPROBE_INTERVAL,
    }
}
