//! Chooses the frames of a packet capture, as tcpdump's `host`, `port` and protocol names do.

use std::ops::RangeInclusive;

use ipnet::IpNet;

use super::connections::{NEIGHBOR_PROTOCOL, is_neighbor_message};
use crate::wire::frame::{Net, View};
use crate::wire::protocol::Protocol;

/// An empty list is no condition.
#[derive(Clone, Debug, Default)]
pub struct CaptureFilter {
    pub hosts: Vec<IpNet>,
    pub ports: Vec<RangeInclusive<u16>>,
    /// IP protocol numbers, and [`NEIGHBOR_PROTOCOL`] for ARP and neighbor discovery.
    pub protocols: Vec<u8>,
    pub snap_length: Option<usize>,
}

impl CaptureFilter {
    pub(crate) fn passes_all(&self) -> bool {
        self.hosts.is_empty() && self.ports.is_empty() && self.protocols.is_empty()
    }

    pub fn passes(&self, frame: &[u8]) -> bool {
        let Some(view) = View::parse(frame).ok().filter(|view| view.net != Net::Other) else {
            return self.passes_all();
        };
        self.passes_hosts(&view) && self.passes_ports(frame, &view) && self.passes_protocols(frame, &view)
    }

    fn passes_hosts(&self, view: &View) -> bool {
        self.hosts.is_empty()
            || self.hosts.iter().any(|net| net.contains(&view.source) || net.contains(&view.destination))
    }

    fn passes_ports(&self, frame: &[u8], view: &View) -> bool {
        if self.ports.is_empty() {
            return true;
        }
        let Some([source, destination]) = ports_of(frame, view) else { return false };
        self.ports.iter().any(|range| range.contains(&source) || range.contains(&destination))
    }

    fn passes_protocols(&self, frame: &[u8], view: &View) -> bool {
        self.protocols.is_empty()
            || self.protocols.iter().any(|protocol| match *protocol {
                NEIGHBOR_PROTOCOL => is_neighbor_message(frame, view),
                protocol => view.net != Net::Arp && view.protocol == protocol,
            })
    }

    /// Cuts a frame to the snap length. Returns its former length if it was longer.
    pub(crate) fn snap(&self, frame: &mut Vec<u8>) -> Option<usize> {
        let length = frame.len();
        frame.truncate(self.snap_length.filter(|max| *max < length)?);
        frame.shrink_to_fit();
        Some(length)
    }
}

/// Of a fragmented datagram, only the first fragment has ports.
fn ports_of(frame: &[u8], view: &View) -> Option<[u16; 2]> {
    Protocol::numbered(view.protocol).filter(|_| !view.is_later_fragment(frame))?;
    let [a, b, c, d] = *frame.get(view.l4..view.end)?.first_chunk()?;
    Some([[a, b], [c, d]].map(u16::from_be_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::testing::{Packet, Sum};

    #[test]
    #[expect(clippy::single_range_in_vec_init, reason = "the lists hold ranges of ports")]
    fn a_frame_must_meet_each_condition_at_either_end() {
        for (v6, peer) in [(false, "10.0.0.2/32"), (true, "fd00::2/128")] {
            let frame = Packet { v6, ports: (40_000, 53), ..Packet::udp(b"hello") }.build(Sum::Zero);
            let passes = |host: &str, port: u16, protocol| {
                let hosts = vec![host.parse().unwrap()];
                CaptureFilter { hosts, ports: vec![port..=port], protocols: vec![protocol], snap_length: None }
                    .passes(&frame)
            };
            assert!(passes(peer, 53, 17) && passes(peer, 40_000, 17));
            assert!(!passes("192.0.2.0/24", 53, 17) && !passes(peer, 54, 17) && !passes(peer, 53, 6));
        }
    }
}
