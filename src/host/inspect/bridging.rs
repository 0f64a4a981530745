//! Whether container engines can have bridge networks on this kernel: that takes veth, bridge and NAT.

use std::io;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::kernel::{self, KernelFinding, KernelPart};
use crate::host::helper::{self, HelperRequest};

const BRIDGING_PARTS: [KernelPart; 3] = [KernelPart::Bridge, KernelPart::Veth, KernelPart::Nat];
/// How long it is believed that a part does not work. The user may install modules, or choose another iptables.
const REPROBE_INTERVAL: Duration = Duration::from_secs(30);

static LAST_PROBE: Mutex<Option<(Instant, Vec<KernelFinding>)>> = Mutex::new(None);

/// The first part that the kernel certainly lacks. Blocks for a probe, unless there is a recent one.
pub(crate) fn missing_part() -> Option<KernelPart> {
    findings().iter().find(|finding| finding.works == Some(false)).map(|finding| finding.part)
}

/// Whether NAT was not seen to work: the kernel lacks it, the host lacks the programs, or the probe has failed. Blocks
/// as [`missing_part`] does.
pub(crate) fn may_lack_nat() -> bool {
    !findings().iter().any(|finding| finding.part == KernelPart::Nat && finding.works == Some(true))
}

/// Tries the parts, which takes root.
pub(crate) fn probe() -> io::Result<Vec<KernelFinding>> {
    match helper::client() {
        Some(helper) => helper.ask(&HelperRequest::ProbeBridging),
        None => Ok(kernel::examine(&BRIDGING_PARTS)),
    }
}

fn findings() -> Vec<KernelFinding> {
    let last_probe = || LAST_PROBE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((at, findings)) = &*last_probe()
        && (at.elapsed() < REPROBE_INTERVAL || findings.iter().all(|finding| finding.works == Some(true)))
    {
        return findings.clone();
    }

    // Without an answer of the root helper, nothing is known, and the next caller asks again.
    let Ok(findings) = probe() else { return Vec::new() };
    *last_probe() = Some((Instant::now(), findings.clone()));
    findings
}
