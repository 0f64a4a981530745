//! Divides the process's file descriptors between published ports and connections.

use crate::core::edge::message::EdgePortRoom;

/// Sockets of published ports that are among the process's reserved descriptors, so that they always fit.
const RESERVED_PORT_SOCKETS: usize = 128;

#[derive(Debug)]
pub(super) struct DescriptorBudget {
    /// RLIMIT_NOFILE.
    limit: usize,
    /// The descriptors that ports and connections share.
    shared: usize,
    /// The connections that the host's memory allows.
    max_connections: usize,
    /// As [`EdgePortRoom::first_lost`].
    pub(super) first_lost: Option<u32>,
    /// What the daemon knows.
    pub(super) reported: Option<EdgePortRoom>,
}

impl DescriptorBudget {
    pub(super) fn new(limit: usize, shared: usize, max_connections: usize) -> DescriptorBudget {
        DescriptorBudget { limit, shared, max_connections, first_lost: None, reported: None }
    }

    /// The connections that fit beside so many sockets of published ports.
    pub(super) fn connections(&self, sockets: usize) -> usize {
        (self.shared.saturating_sub(sockets.saturating_sub(RESERVED_PORT_SOCKETS)) / 2).min(self.max_connections)
    }

    /// The room for published ports. They leave a quarter to connections, and never so little that the open ones would
    /// fill their quota. Connections do not push out ports that are open.
    pub(super) fn port_room(&self, sockets: usize, connections: usize) -> EdgePortRoom {
        // Two descriptors for each connection, and half as many again, since one side may only have three quarters.
        let free = self.shared.saturating_sub(3 * connections + self.shared / 8);
        let room = free.max(sockets.saturating_sub(RESERVED_PORT_SOCKETS)).min(self.shared - self.shared / 4);
        let [sockets, files] = [room + RESERVED_PORT_SOCKETS, self.limit].map(|n| n.try_into().unwrap_or(u32::MAX));
        EdgePortRoom { sockets, files, first_lost: self.first_lost }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edge::quotas::{FlowInitiator, FlowQuotas};

    #[test]
    fn ports_that_fill_their_room_leave_every_container_its_egress() {
        let budget = DescriptorBudget::new(4096, 3392, 1 << 20);
        assert_eq!(budget.connections(RESERVED_PORT_SOCKETS), 1696);
        for open in [0, 100, 500, 950, 1200] {
            let sockets = budget.port_room(0, open).sockets as usize;
            assert!(sockets >= RESERVED_PORT_SOCKETS);
            assert!(sockets - RESERVED_PORT_SOCKETS + 2 * budget.connections(sockets) <= 3392);
            let mut quotas = FlowQuotas::new(budget.connections(sockets), 1);
            (0..open).for_each(|_| quotas.keep(FlowInitiator::Container([10, 1, 0, 2].into()), false));
            assert!(quotas.add(FlowInitiator::Container([10, 1, 0, 3].into())).is_ok(), "{open}");
        }
    }

    #[test]
    fn connections_close_no_port_but_ports_above_their_share_are_closed() {
        let budget = DescriptorBudget::new(4096, 3392, 1 << 20);
        assert_eq!(budget.port_room(2000, 700).sockets, 2000);
        assert_eq!(budget.port_room(4000, 0).sockets, 2672);
    }
}
