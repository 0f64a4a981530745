//! The noisy-neighbour workloads: each pairs a sender with a receiver.

use std::io;
use std::net::Ipv4Addr;

use super::threads::{AttackRate, AttackThreads};
use super::{NoisyTenant, floods, receivers};

/// A noisy-neighbour workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attack {
    /// The receiver has packet sockets with slow filters. Needs CAP_NET_RAW.
    PacketSockets {
        /// Number of sockets.
        sockets: usize,
        /// Packets per second to the receiver.
        rate: u32,
    },
    /// Many sockets of the receiver have joined one multicast group.
    Multicast {
        /// Number of sockets.
        sockets: usize,
        /// Datagrams per second to the group.
        rate: u32,
    },
    /// The receiver has one UDP socket with a slow filter, which the sender floods.
    SlowFilter {
        /// Datagrams in one frame (`UDP_SEGMENT`), at most 64. The filter runs for each.
        segments: usize,
    },
    /// TCP SYNs to the virtual IP, from random ports. Needs CAP_NET_RAW.
    SynFlood,
    /// Small UDP datagrams to the container on the other host.
    UdpFlood,
    /// Small UDP datagrams to the network's broadcast address.
    Broadcast,
    /// UDP datagrams to the virtual IP, each of a new flow. Needs CAP_NET_RAW.
    NewFlows,
    /// 3,000 sockets of the receiver with slow filters have joined a multicast group, which gets a datagram a second.
    FilteredMulticast,
}

impl Attack {
    /// Starts this noisy-neighbour workload among the containers of `tenant`, so that a test can measure how much
    /// another tenant on the same host suffers. `receivers` opens the receiving sockets, and `floods` starts the
    /// sending threads.
    pub fn start(self, tenant: &NoisyTenant) -> io::Result<RunningAttack> {
        let mut threads = AttackThreads::default();
        let sender = &tenant.sender;
        let receiver = &tenant.receiver;

        match self {
            // In these four, each packet costs the receiver's kernel much CPU time: it goes to many sockets, or through
            // a slow BPF socket filter. A `sink` is an open UDP port, which prevents ICMP errors.
            Attack::PacketSockets { sockets, rate } => {
                receivers::sink(&mut threads, receiver)?;
                receivers::packet_sockets(&mut threads, receiver, sockets)?;
                floods::udp(&mut threads, sender, receiver.ip, AttackRate::PerSecond(rate))
            }
            Attack::Multicast { sockets, rate } => {
                let filter = None;
                receivers::multicast(&mut threads, receiver, sockets, filter)?;
                floods::udp(&mut threads, sender, receivers::ATTACK_MULTICAST_GROUP, AttackRate::PerSecond(rate))
            }
            Attack::FilteredMulticast => {
                let sockets = 3000;
                receivers::multicast(&mut threads, receiver, sockets, Some(receivers::slow_program()))?;
                floods::udp(&mut threads, sender, receivers::ATTACK_MULTICAST_GROUP, AttackRate::PerSecond(1))
            }
            Attack::SlowFilter { segments } => {
                receivers::slow_filter(&mut threads, receiver)?;
                floods::gso_batches(&mut threads, sender, receiver.ip, segments)
            }

            // In these four, the load is the number of packets. `vip` is the virtual IP of the tenant's service, and
            // `remote` its container on another host.
            Attack::SynFlood => floods::syn(&mut threads, sender, tenant.vip),
            Attack::UdpFlood => {
                receivers::sink(&mut threads, &tenant.remote)?;
                floods::udp(&mut threads, sender, tenant.remote.ip, AttackRate::Unlimited)
            }
            Attack::Broadcast => floods::udp(&mut threads, sender, Ipv4Addr::BROADCAST, AttackRate::Unlimited),
            Attack::NewFlows => floods::new_flows(&mut threads, sender, tenant.vip),
        }?;
        Ok(RunningAttack(threads))
    }
}

/// A running attack, which stops when this value is dropped.
#[derive(Debug)]
pub struct RunningAttack(AttackThreads);

impl RunningAttack {
    /// Packets sent so far. An error if a sender had to give up.
    pub fn sent(&mut self) -> io::Result<u64> {
        self.0.sent()
    }

    /// Stops or restarts the packets. The receiver keeps its sockets.
    pub(crate) fn set_paused(&self, paused: bool) {
        self.0.set_paused(paused);
    }
}
