//! NAT between containers and everything outside their network: egress and ingress through the edge process (see
//! [`crate::core::edge`]), DNAT for published ports, remote clients that entered at another host, and SNAT for
//! processes of this host.
//!
//! [`NatState`] has the state, and only this module sees its fields. Packets and reports come in by a
//! [`Nat`], which lives for one call. It uses `OverlayState`, which never calls back.
//!
//! | what arrives | method | file |
//! | --- | --- | --- |
//! | a packet from the TAP of the edge process or of the host | `take_from_edge_or_host` | ingress, host |
//! | a container's packet to an address outside its network | `egress` | egress |
//! | the same, to a port of this host that a rule opens | `may_leave` | host_ports |
//! | a container's packet to the gateway, or from another host to the router | `answer` | reverse |
//! | another host's packet from an address that no endpoint has | `admit_remote_client` | remote_clients |
//! | a backend's refusal of an external client | `tell_other_host`, `on_backend_retry` | reverse, ingress |
//! | a report of the edge process | `on_edge_report` | reports |
//! | a new client whose source port another one has | `is_client_port_taken` | client_ports |
//! | an echo reply or an ICMP error, in either direction | `echoed`, `pass_error_in`, `pass_error_out` | icmp |
//! | a container's keepalive, or a segment that gives up a connection | `withhold`, `end_abandoned` | liveness |
//! | a SYN to port 443, or its TLS server name | `needs_server_name`, `on_server_name` | server_names |
//! | a tick after the exit of the edge process | `probe_lost_flows` | lost_flows |
//! | a reply whose return path is older than this daemon | `probe_host_process` | restart |

mod client_ports;
mod egress;
mod host;
mod host_ports;
mod icmp;
mod ingress;
mod liveness;
mod lost_flows;
mod packet;
mod remote_clients;
mod reports;
mod restart;
mod reverse;
mod server_names;
mod state;
mod udp_sources;

use std::net::IpAddr;

use super::arrival::FrameVerdict;
use crate::core::balance::{GeneratedFrame, TransportPacket};
use crate::core::plan::{ForwardTarget, Plan, PortId};
use crate::core::stats::drops::DropReason;
use crate::wire::frame::View;
use crate::wire::vnet::Offload;
use packet::{outbound_key, translate_reply_for_edge};
pub(super) use state::Nat;
pub use state::NatState;

impl Nat<'_> {
    /// Handles a frame from a TAP that belongs to no network: the edge's, or the host's.
    #[cold]
    #[inline(never)] // out of the way of containers' frames
    pub(super) fn take_from_edge_or_host(
        &mut self,
        port: PortId,
        frame: &mut [u8],
        view: &View,
        offload: &Offload,
    ) -> FrameVerdict {
        let plan = self.plan;
        let early = [PortId::EDGE, PortId::HOST].contains(&port) && !plan.has_port(port);
        if early || view.dst.is_multicast() {
            // Kernels send router solicitations and multicast reports, even before a network has egress.
            FrameVerdict::Consumed
        } else if plan.is_edge(port) {
            self.take_from_edge(port, frame, view, offload)
        } else if plan.host() == Some(port) {
            self.take_from_host(port, frame, view, offload)
        } else {
            FrameVerdict::Drop(DropReason::NoEndpoint)
        }
    }
}

impl NatState {
    /// Applies NAT to the balancer's own frames for external clients, for other networks' containers, and for host
    /// processes.
    pub(super) fn translate_notices(&mut self, plan: &Plan, notices: &mut [GeneratedFrame]) {
        for notice in notices.iter_mut() {
            if self.host.is_some_and(|host| notice.target == ForwardTarget::Port(host)) {
                self.undo_host_snat(&mut notice.frame, notice.vni);
            }
        }

        let Some(port) = self.port else { return };
        for notice in notices.iter_mut().filter(|notice| notice.target == ForwardTarget::Port(port)) {
            let Ok(view) = View::parse(&notice.frame) else { continue };
            let TransportPacket::Headed { ports, .. } = TransportPacket::read(&notice.frame, &view) else { continue };
            let flow_key = outbound_key(notice.vni, &view, ports);
            match self.flows.find(&flow_key) {
                Some(flow) => translate_reply_for_edge(&mut notice.frame, &flow_key, flow),
                None => redirect_to_client_network(plan, view.destination, notice),
            }
        }
    }
}

/// Redirects a notice to a container of another network, which is the client of a published port.
fn redirect_to_client_network(plan: &Plan, caller: IpAddr, notice: &mut GeneratedFrame) {
    let home = plan.network_at(caller).and_then(|home| Some((home.vni, home.neighbor(caller)?)));
    if let Some((vni, caller)) = home {
        notice.frame[..6].copy_from_slice(&caller.mac.0);
        notice.vni = vni;
        notice.target = caller.target;
    }
}
