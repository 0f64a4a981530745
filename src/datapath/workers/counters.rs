//! Traffic and drop counters, the source of the data plane's metrics.
//!
//! Each shard has its own counters, so counting needs no atomic read-modify-write. Any thread may sum them at any time.
//! Bytes divided by system calls show whether the offloads work: tens of KiB with GSO and GRO, one frame's length
//! without.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};

use crate::core::edge::message::EdgeShortage;
use crate::core::plan::PortId;
use crate::core::stats::drops::DropReason;
use crate::core::switch::FlowTally;

/// A counter with a single writer and any number of readers.
#[derive(Debug, Default)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    /// Only the shard's worker may call this.
    pub(super) fn add(&self, n: usize) {
        self.0.store(self.0.load(Relaxed).wrapping_add(n as u64), Relaxed);
    }

    /// Only the shard's worker may call this.
    pub(super) fn set(&self, n: u64) {
        self.0.store(n, Relaxed);
    }

    pub(super) fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// Dropped frames by reason.
#[derive(Debug)]
struct Drops {
    frames: [Counter; DropReason::ALL.len()],
    ports: [LatestPort; DropReason::ALL.len()],
}

/// The last TAP that a worker has recorded, until the daemon takes it. Holds the port's number plus one; 0 is none.
#[derive(Debug, Default)]
pub(super) struct LatestPort(AtomicU32);

impl LatestPort {
    pub(super) fn set(&self, port: PortId) {
        self.0.store(port.0.wrapping_add(1), Relaxed);
    }

    pub(super) fn take(&self) -> Option<PortId> {
        self.0.swap(0, Relaxed).checked_sub(1).map(PortId)
    }
}

impl Default for Drops {
    fn default() -> Drops {
        Drops {
            frames: std::array::from_fn(|_| Counter::default()),
            ports: std::array::from_fn(|_| LatestPort::default()),
        }
    }
}

/// Counted by the kernel (SO_MEMINFO).
const SOCKET_OVERFLOW: &str = "socket_overflow";

/// Declares the counters. A counter's doc comment becomes the help text of its metric.
macro_rules! counters {
    ($($(#[doc = $doc:literal])+ $name:ident,)+) => {
        /// The counters of one shard. Aligned to 128 bytes against false sharing, since CPUs prefetch cache lines in
        /// pairs.
        #[derive(Debug, Default)]
        #[repr(align(128))]
        pub(super) struct Counters {
            $($(#[doc = $doc])+ pub(super) $name: Counter,)+
            drops: Drops,
            /// TAPs in which a batch has left frames: the edge's, the host's, and a container's.
            backlogged: [LatestPort; 3],
            /// The fields of a [`FlowTally`], which are no metrics.
            flow_tally: [Counter; 2],
        }

        /// The name and the help text of each traffic counter.
        pub const TRAFFIC: &[(&str, &str)] = &[
            $((stringify!($name), concat!($($doc),+)),)+
            (SOCKET_OVERFLOW, "Datagrams that the kernel dropped because the receive socket was full."),
        ];

        impl Counters {
            fn traffic(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name.get()),)+]
            }
        }
    };
}

counters! {
    /// Frames read from TAPs.
    tap_reads,
    /// Frames read from TAPs in io_uring batches.
    tap_reads_ahead,
    /// Bytes of frames read from TAPs.
    tap_read_bytes,
    /// Super-frames read from TAPs.
    tap_super_reads,
    /// Bytes of super-frames read from TAPs.
    tap_super_read_bytes,
    /// Frames written to TAPs, with one system call each.
    tap_writes,
    /// Bytes of frames written to TAPs.
    tap_write_bytes,
    /// Super-frames written to TAPs.
    tap_super_writes,
    /// Bytes of super-frames written to TAPs.
    tap_super_write_bytes,
    /// Super-frames that the kernel refused on a TAP.
    tap_gso_refused,
    /// Super-frames of more than 64 KiB written to TAPs (BIG TCP).
    tap_big_writes,
    /// Bytes of super-frames of more than 64 KiB written to TAPs.
    tap_big_write_bytes,
    /// Super-frames of more than 64 KiB that were segmented, because the kernel had no contiguous memory for them.
    tap_big_refused,
    /// Frames forwarded between two local TAPs.
    local_frames,
    /// Bytes of frames forwarded between two local TAPs.
    local_bytes,
    /// Datagrams that this host relayed between hosts behind NAT.
    relayed_datagrams,
    /// Bytes of relayed datagrams.
    relayed_bytes,
    /// Frames passed between shards, on a host with several workers.
    handed_frames,
    /// Bytes of frames passed between shards.
    handed_bytes,
    /// Addresses that a DNS answer had allowed for a container, evicted early because the table was full.
    policy_addresses_evicted,
    /// Number of times a shard was moved to another worker.
    groups_moved,
    /// Messages sent to the underlay, segmented or not.
    udp_sends,
    /// Bytes of messages sent to the underlay.
    udp_send_bytes,
    /// Datagrams sent to the underlay.
    udp_datagrams_out,
    /// Messages to the underlay that the kernel segmented (UDP_SEGMENT).
    udp_gso_sends,
    /// Bytes of messages to the underlay that the kernel segmented.
    udp_gso_send_bytes,
    /// Messages to the underlay that the kernel would not segment.
    udp_gso_refused,
    /// Messages received from the underlay, coalesced or not.
    udp_receives,
    /// Bytes of messages received from the underlay.
    udp_receive_bytes,
    /// Datagrams received from the underlay.
    udp_datagrams_in,
    /// Messages from the underlay that the kernel had coalesced (UDP_GRO), or that a kernel VTEP sent as a super-frame.
    udp_gro_receives,
    /// Bytes of coalesced messages from the underlay.
    udp_gro_receive_bytes,
    /// Open flows through virtual IPs.
    flows_active,
    /// Flows opened through virtual IPs.
    flows_made,
    /// Flows through virtual IPs that timed out.
    flows_expired,
    /// Flows through virtual IPs that were evicted early to make room for new ones.
    flows_evicted,
    /// Flows through virtual IPs that were reset because their backend is gone.
    flows_reset,
    /// Flows through virtual IPs that were moved to another backend, because the first one refused them.
    flows_moved,
    /// Connections from other hosts or local programs whose return path was not recorded because the table was full.
    flows_without_return_path,
    /// UDP flows that a full table of NAT or of the firewall evicted while they were still in use.
    flows_evicted_in_use,
    /// MACs and addresses behind foreign VTEPs that were not learned, because the VTEP has too many FDB entries.
    fdb_refused,
    /// DNS queries to a gateway that were dropped, because too many were waiting for the daemon.
    names_queue_overflow,
    /// Egress TCP connections that containers opened.
    outside_out_tcp,
    /// Egress UDP flows that containers opened.
    outside_out_udp,
    /// New egress connections that were refused because they were forbidden or over the container's quota.
    outside_out_refused,
    /// TCP connections from external clients to published ports.
    outside_in_tcp,
    /// UDP flows from external clients to published ports.
    outside_in_udp,
    /// New ingress connections that were refused because they could not be told apart from existing ones.
    outside_in_refused,
    /// Open connections between containers and external hosts.
    outside_open,
    /// Messages to the edge process that were dropped, because too many were queued.
    outside_orders_lost,
    /// Seconds in which the edge process ran out of file descriptors.
    outside_short_of_files,
    /// Seconds in which the edge process had no free source port or address.
    outside_short_of_ports,
    /// Seconds in which the edge process had no free source port below 1024 for `--allow-privileged-ports`.
    outside_short_of_privileged_ports,
    /// Seconds in which the edge process ran out of kernel memory.
    outside_short_of_memory,
    /// Seconds in which the edge process had no raw socket for pings.
    outside_short_of_raw_socket,
    /// Seconds in which a receive buffer of the edge process lost many datagrams.
    outside_short_of_buffer,
    /// Seconds in which the edge process lost many datagrams to a full send buffer or qdisc.
    outside_short_of_send_buffer,
    /// Seconds in which the host's firewall dropped datagrams from the edge process.
    outside_firewalled,
    /// Datagrams dropped because a receive buffer of the edge process was full. A UDP_GRO batch may count as one.
    outside_udp_receive_drops,
    /// Datagrams that the edge process dropped because a send buffer or qdisc was full.
    outside_udp_send_drops,
}

impl Counters {
    pub(super) fn dropped(&self, reason: DropReason) {
        self.dropped_many(reason, 1);
    }

    /// Counts a dropped frame from or to this TAP, so that a problem can name the container.
    pub(super) fn dropped_at(&self, reason: DropReason, port: PortId) {
        self.drops.ports[reason as usize].set(port);
        self.dropped(reason);
    }

    /// The latest TAP of [`Counters::dropped_at`] since the last call.
    pub(super) fn take_dropping_port(&self, reason: DropReason) -> Option<PortId> {
        self.drops.ports[reason as usize].take()
    }

    pub(super) fn of_shortage(&self, shortage: EdgeShortage) -> &Counter {
        match shortage {
            EdgeShortage::Files => &self.outside_short_of_files,
            EdgeShortage::Ports => &self.outside_short_of_ports,
            EdgeShortage::PrivilegedPorts => &self.outside_short_of_privileged_ports,
            EdgeShortage::Memory => &self.outside_short_of_memory,
            EdgeShortage::ReceiveBuffer => &self.outside_short_of_buffer,
            EdgeShortage::SendBuffer => &self.outside_short_of_send_buffer,
            EdgeShortage::Firewall => &self.outside_firewalled,
            EdgeShortage::RawSocket => &self.outside_short_of_raw_socket,
        }
    }

    pub(super) fn dropped_many(&self, reason: DropReason, frames: usize) {
        self.drops.frames[reason as usize].add(frames);
    }

    pub(super) fn record_backlog(&self, port: PortId) {
        self.backlogged[port.min(PortId::FIRST).0 as usize].set(port);
    }

    pub(super) fn take_backlogged(&self) -> impl Iterator<Item = PortId> {
        self.backlogged.iter().filter_map(LatestPort::take)
    }

    /// Only the shard's worker may call this.
    pub(super) fn set_flow_tally(&self, tally: FlowTally) {
        let [flow_serial, return_path_serial] = &self.flow_tally;
        flow_serial.set(tally.flow_serial);
        return_path_serial.set(tally.return_path_serial);
    }

    /// Adds this shard's tally to that of others.
    pub(super) fn add_flow_tally(&self, sum: FlowTally) -> FlowTally {
        let [flow_serial, return_path_serial] = &self.flow_tally;
        FlowTally {
            flow_serial: sum.flow_serial + flow_serial.get(),
            return_path_serial: sum.return_path_serial + return_path_serial.get(),
        }
    }

    /// The numbers as they are now. `socket_overflow` is the kernel's own count.
    pub(super) fn snapshot(&self, socket_overflow: u64) -> CounterSnapshot {
        let mut traffic = self.traffic();
        traffic.push((SOCKET_OVERFLOW, socket_overflow));
        CounterSnapshot { traffic, drops: self.drops.frames.each_ref().map(Counter::get) }
    }
}

/// All counters at one moment; they start from 0 with the data plane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CounterSnapshot {
    traffic: Vec<(&'static str, u64)>,
    drops: [u64; DropReason::ALL.len()],
}

impl CounterSnapshot {
    /// Adds the numbers of another shard.
    pub(super) fn plus(mut self, other: CounterSnapshot) -> CounterSnapshot {
        let sums = self.traffic.iter_mut().map(|(_, count)| count).chain(&mut self.drops);
        let addends = other.traffic.iter().map(|(_, count)| count).chain(&other.drops);
        for (sum, addend) in sums.zip(addends) {
            *sum = sum.wrapping_add(*addend);
        }
        self
    }

    /// Every traffic counter with its name, in a fixed order. The last one,
    /// `socket_overflow`, counts datagrams that the kernel dropped because the
    /// receive socket was full.
    pub fn traffic(&self) -> &[(&'static str, u64)] {
        &self.traffic
    }

    /// One traffic counter; 0 for a name that does not exist.
    pub fn get(&self, name: &str) -> u64 {
        self.traffic.iter().find(|(n, _)| *n == name).map_or(0, |(_, value)| *value)
    }

    /// Frames dropped for a reason.
    pub fn drops(&self, reason: DropReason) -> u64 {
        self.drops[reason as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_has_every_number_under_its_name() {
        let counters = Counters::default();
        counters.tap_reads.add(2);
        counters.tap_reads.add(3);
        counters.dropped(DropReason::Stranger);
        counters.dropped_many(DropReason::TooBig, 7);
        let snapshot = counters.snapshot(9);
        assert_eq!(snapshot.get("tap_reads"), 5);
        assert_eq!(snapshot.traffic().last(), Some(&("socket_overflow", 9)));
        assert_eq!(snapshot.drops(DropReason::Stranger), 1);
        assert_eq!(snapshot.drops(DropReason::TooBig), 7);
        assert_eq!(snapshot.drops(DropReason::Malformed), 0);
    }
}
