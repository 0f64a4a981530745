//! The daemon's use of links with hidden hosts: gossip, this host's addresses, and the relay's limit.

use std::net::{IpAddr, SocketAddr};

use tokio::sync::watch;

use super::Dataplane;
use crate::core::limits::bandwidth::BitRate;
use crate::core::shard::ShardId;
use crate::core::uplink::{UPLINK_REPORT_INTERVAL, UplinkReport};
use crate::workers::command::ShardCommand;
use crate::workers::shared::LinkGossip;
use crate::workers::uplink::{UplinkMessage, UplinkSettings};

impl Dataplane {
    /// Sends a gossip datagram or a path probe in the link with a VTEP, if either host is hidden. A probe also
    /// follows sealed frames that go to another address than the VTEP. `false` if the caller must send the datagram.
    /// [`Dataplane::probes`] brings those of other hosts.
    pub fn send_in_link(&self, vtep: IpAddr, datagram: &[u8], is_probe: bool) -> bool {
        let takes_link =
            self.shared.plan.load().has_nat_towards(vtep) || is_probe && self.shared.keyring.load().is_translated(vtep);
        if takes_link {
            // A datagram that finds the queue full is lost.
            let _ = self.shared.gossip.push(LinkGossip { vtep, datagram: datagram.to_vec(), is_probe });
            self.shared.mailbox(ShardId::COMMON).wake();
        }
        takes_link
    }

    /// Where public members see this hidden host. `None` until one has answered.
    pub fn seen_address(&self) -> watch::Receiver<Option<SocketAddr>> {
        self.shared.seen_address.subscribe()
    }

    /// Begins a handshake with a peer that may have restarted, within a second.
    pub fn reconnect(&self, vtep: IpAddr) {
        self.command(ShardCommand::Reconnect(vtep));
    }

    /// Sets the addresses at which hidden hosts in the same LAN may reach this one, the best first. A change checks all
    /// paths at once.
    pub fn set_local_addresses(&self, addresses: Vec<IpAddr>) {
        self.command(ShardCommand::LocalAddresses(addresses));
    }

    /// Bounds what this host relays between hidden hosts.
    pub fn set_relay_limit(&self, limit: BitRate) {
        self.shared.relay_budget.set_limit(limit.bits_per_second());
    }

    /// Says when frames to other hosts are queued.
    pub fn set_uplink(&self, settings: UplinkSettings) {
        self.shared.uplink.put(UplinkMessage::Settings(settings));
        self.shared.mailbox(ShardId::COMMON).wake();
    }

    /// Who has sent how much in the last second, if the uplink was full then.
    pub fn full_uplink(&self) -> Option<UplinkReport> {
        let report = self.shared.uplink.report.load_full()?;
        let is_recent = self.now() < report.ended + 2 * UPLINK_REPORT_INTERVAL;
        if is_recent { Some((*report).clone()) } else { None }
    }
}
