//! Messages in links: relays datagrams between hidden hosts, and opens those that a relay has brought.

use std::io::IoSlice;
use std::net::IpAddr;
use std::ops::Range;

use super::ShardForwarder;
use crate::core::Now;
use crate::core::seal::{LinkPath, MessageVerdict, OpenedFrame, message_vni, opener};
use crate::core::shard::ShardId;
use crate::core::stats::drops::DropReason;
use crate::core::switch::Encap;
use crate::wire::ecn::Ecn;
use crate::wire::sealed;
use crate::workers::encap::TunnelKey;
use crate::workers::mailbox::HandoffAction;

/// A frame's tunnel and its place in the inbox's memory. `None` if the datagram has no frame for this shard.
pub(super) type Decapsulated = Result<Option<(TunnelKey, Range<usize>)>, DropReason>;

impl ShardForwarder {
    /// Decrypts in place the datagram at `range` of the inbox, which is neither VXLAN nor empty. Returns its tunnel and
    /// the range of its frame. `None` if there is no frame to forward here: the datagram is a handshake, a probe or a
    /// control message, or was handed to the shard that has its lane.
    #[inline(always)]
    pub(super) fn open_sealed(
        &mut self,
        now: Now,
        (source, ecn): (LinkPath, Ecn),
        range: Range<usize>,
    ) -> Decapsulated {
        let datagram = &mut self.inbox.memory[range.clone()];
        let shard = self.shard;

        // Only the shard that has a datagram's lane can decrypt it, and `opener` names that shard. A datagram without
        // the header of a sealed frame, such as a handshake, belongs to the common shard.
        if self.shared.is_sharded()
            && let owner = sealed::Header::parse(datagram).as_ref().map_or(ShardId::COMMON, opener)
            && owner != shard
        {
            self.ports.handoff.put(owner, HandoffAction::Sealed(source, ecn), &[IoSlice::new(datagram)]);
            return Ok(None);
        }

        if let [sealed::PROBE, probe @ ..] = &*datagram {
            self.probes.push(probe.to_vec());
            return Ok(None);
        }

        let Some(OpenedFrame { vtep, vni }) = self.outbox.datagrams.sessions.open(now, source, datagram)? else {
            return Ok(None);
        };
        // VNI 0 marks a control message between the two hosts.
        if vni == message_vni() {
            return self.take_link_message(now, vtep, (source, ecn), range);
        }
        let frame = range.start + sealed::HEADROOM..range.end - sealed::TAG;
        Ok(Some((TunnelKey { vtep, vni, encap: Encap::Sealed, shard }, frame)))
    }

    /// Handles an opened datagram that carries a message between hosts instead of a frame. This host may be its
    /// relay, or the receiver of a datagram that a relay has passed on.
    #[inline(never)] // keeps the path of public hosts short
    fn take_link_message(
        &mut self,
        now: Now,
        from: IpAddr,
        (source, ecn): (LinkPath, Ecn),
        range: Range<usize>,
    ) -> Decapsulated {
        let sessions = &mut self.outbox.datagrams.sessions;
        let datagram = &mut self.inbox.memory[range.clone()];
        match sessions.take_message(now, (from, source), datagram, &mut self.relay.limiter)? {
            MessageVerdict::Consumed => Ok(None),
            // This host is the relay. If the line to the receiver is full or rate-limited, the datagram waits in the
            // uplink's fair queues. Otherwise it leaves at the end of this batch.
            MessageVerdict::Forward(to) => {
                self.counters.relayed_datagrams.add(1);
                self.counters.relayed_bytes.add(range.len());
                if self.outbox.uplink.takes(to.ip()) {
                    self.outbox.uplink.packets.push(self.relay.queued(from, to, ecn, datagram));
                } else {
                    self.relay.push(to, ecn, range);
                }
                Ok(None)
            }
            // This host is the receiver. The relay's message contains the peer's own datagram, which is still sealed.
            MessageVerdict::Relayed(path, inner) => {
                self.open_sealed(now, (path, ecn), range.start + inner.start..range.start + inner.end)
            }
        }
    }
}
