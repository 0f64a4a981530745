//! Resets the containers' side of TCP connections that were lost when the edge process exited.
//!
//! An RST is accepted only with exactly the sequence number that the container expects (RFC 5961 section 3). The switch
//! therefore first sends an ACK with any number. The container answers with the right one (RFC 9293 section 3.10.7.4),
//! and then gets the RST.

use super::state::Translator;
use crate::core::balance::{GeneratedFrame, reset};
use crate::core::drops::Reason;
use crate::core::edge::Flow;
use crate::core::plan::Target;
use crate::core::switch::arrival::{Arrival, Verdict};
use crate::wire::frame::{View, protocol, tcp};
use crate::wire::vnet::Offload;

/// Connections that one step handles. More would make other frames wait.
const STEP: usize = 256;

impl Translator<'_> {
    /// Probes the next lost connections for their sequence numbers.
    pub(crate) fn ask_lost(&mut self) {
        let left = self.outside.lost.len().saturating_sub(STEP);
        for flow in self.outside.lost.split_off(left) {
            self.ask(flow);
        }
    }

    fn ask(&mut self, flow: Flow) {
        let flows = &self.outside.flows;
        let Some(ends) = flows.ends(flow).filter(|_| flows.is_lost(flow)) else { return };
        let Translator { plan, now, .. } = *self;
        let Some(network) = plan.network(ends.vni) else { return };
        let Some(exit) = &network.exit else { return };
        // `enter` fills in the container's MAC.
        let macs = (network.router_mac, network.router_mac);
        let mut frame = Vec::new();
        reset::write(&mut frame, macs, (ends.outside, ends.inside), (0, 0, tcp::ACK));
        let Ok(view) = View::parse(&frame) else { return };
        let (from, offload) = (Target::Port(exit.port), &Offload::NONE);
        let arrival = Arrival { plan, network, now, from, view: &view, offload };
        let target = match self.enter(arrival, &mut frame) {
            Verdict::To(target) => target,
            Verdict::Tunnel(vtep) => Target::Vtep(vtep),
            _ => return,
        };
        self.inside.notices.push(GeneratedFrame { vni: ends.vni, target, frame });
    }

    /// Tells the balancer that a TCP connection is over.
    pub(super) fn close(&mut self, flow: Flow) {
        if let Some(ends) = self.outside.flows.ends(flow).filter(|e| e.protocol == protocol::TCP) {
            self.inside.balancer.close(ends.vni, (ends.outside, ends.inside));
        }
    }

    /// Resets a container's connection that the edge process has lost. The flow stays: the process's last data may
    /// have crossed this segment, and then only the reset for a later one counts.
    pub(super) fn reset_lost(&mut self, arrival: Arrival, frame: &[u8], flow: Flow) -> Verdict {
        self.close(flow);
        self.inside.replies.reset_always(arrival, frame, Reason::NoFlow)
    }
}
