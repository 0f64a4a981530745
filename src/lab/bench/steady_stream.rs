//! The CPU time that a tunnel takes for a steady 100 Mbit/s, as of a download or a camera.

use std::io;
use std::time::Duration;

use super::lanes::BenchLane;
use super::load::udp::{DatagramShape, UdpLoad};
use super::process;
use super::sample::BenchSample;
use crate::lab::host::LabHost;

const DATAGRAMS_PER_SECOND: f64 = 10_000.0;
const PAYLOAD_BYTES: usize = 1250;
/// The first packets resolve addresses, and wake up sleeping threads.
const WARM_UP: Duration = Duration::from_millis(20);

/// The CPU time of the receiving host's process, in per cent of one core. The details have the sending host's, and the
/// rate that has arrived: a tunnel that loses datagrams would otherwise look cheap.
pub(super) fn cpu_percent(lane: &BenchLane, time: Duration) -> io::Result<BenchSample> {
    let daemons = lane.daemons.iter().filter_map(LabHost::pid);
    let pids: Vec<u32> = daemons.chain(lane.tunnel_pids.iter().copied()).collect();
    let [sender, receiver] = pids[..] else { return Err(io::Error::other("the lane must have two processes")) };

    let load = UdpLoad::new(&lane.from, &lane.to, DatagramShape::Even(PAYLOAD_BYTES))?;
    load.probe(DATAGRAMS_PER_SECOND, WARM_UP)?;

    let sender_before = process::cpu_seconds_of(sender)?;
    let receiver_before = process::cpu_seconds_of(receiver)?;
    let probe = load.probe(DATAGRAMS_PER_SECOND, time)?;
    let sender_seconds = process::cpu_seconds_of(sender)? - sender_before;
    let receiver_seconds = process::cpu_seconds_of(receiver)? - receiver_before;
    load.finish()?;

    let percent = |cpu_seconds: f64| cpu_seconds / probe.seconds * 100.0;
    let mbit = (probe.received * PAYLOAD_BYTES as u64 * 8) as f64 / 1e6;
    let details =
        vec![("sender_cpu_percent", percent(sender_seconds)), ("goodput_mbit_per_second", mbit / probe.seconds)];
    Ok(BenchSample { value: percent(receiver_seconds), details })
}
