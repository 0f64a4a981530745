//! The data plane of a simulated host: the real switch, with the plan that the daemon would give it. Its clients'
//! packets show which server they get. The edge process and the servers are only played.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::balance::{SocketPair, reset};
use vxmesh_datapath::core::edge::message::{EdgeFlowOrigin, EdgeOrder, EdgeReport};
use vxmesh_datapath::core::edge::{EDGE_FLOW_PORT, EdgeFlowId, FIRST_INGRESS_FLOW};
use vxmesh_datapath::core::frames::envelope::{DEFAULT_HOP_LIMIT, FrameEnvelope};
use vxmesh_datapath::core::plan::{Egress, EgressDenyList, ForwardTarget, Plan, PortId};
use vxmesh_datapath::core::switch::{Encap, FrameVerdict, Switch};
use vxmesh_datapath::wire::frame::View;
use vxmesh_datapath::wire::frame::tcp::{ACK, SYN};
use vxmesh_datapath::wire::mac::Mac;
use vxmesh_datapath::wire::vnet::Offload;

use super::lab::{SERVER_PORT, Server, SharedOffersLab};
use crate::partial::open_interfaces;

const EDGE_MAC: Mac = Mac([2; 6]);
const OUTSIDE_CLIENT: [u8; 4] = [198, 51, 100, 9];

/// How a client reaches its server.
#[derive(Clone, Copy, Debug)]
pub(super) enum Route {
    /// From the container on a network, to a virtual IP there.
    Vip { network: usize, ip: IpAddr },
    /// From the container on the first network, to a port at the address of any host.
    Hairpin { host: usize, port: u16 },
    /// From outside, to a port of this host.
    Ingress { port: u16 },
}

/// What a client does with its socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Traffic {
    Tcp,
    Udp,
    /// As syslog: the server never replies.
    OneWayUdp,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ClientSocket {
    pub(super) route: Route,
    pub(super) traffic: Traffic,
    source_port: u16,
    is_connected: bool,
}

pub(super) struct SimulatedDataplane {
    host: usize,
    switch: Switch,
    plan: Plan,
    now: Now,
    last_source_port: u16,
    /// The flows that the edge process has.
    edge_flows: BTreeMap<EdgeFlowId, EdgeFlowOrigin>,
    /// The VTEPs that were sent frames since the last job, and whether each has returned any.
    peer_traffic: BTreeMap<IpAddr, bool>,
}

impl SimulatedDataplane {
    pub(super) fn new(lab: &mut SharedOffersLab, host: usize) -> SimulatedDataplane {
        let mut dataplane = SimulatedDataplane {
            host,
            switch: Switch::new(host as u64),
            plan: lab.node(host).tables.plan(),
            now: Now::ZERO,
            last_source_port: 10_000,
            edge_flows: BTreeMap::new(),
            peer_traffic: BTreeMap::new(),
        };
        dataplane.follow_tables(lab);
        dataplane
    }

    /// Restarts the daemon. The edge process stays, and the flows are saved only if the restart `is_clean`.
    pub(super) fn restart(&mut self, lab: &mut SharedOffersLab, is_clean: bool) {
        let saved = if is_clean { self.switch.save_flows(self.now) } else { Vec::new() };
        lab.world.kill(self.host);
        lab.world.start(self.host);
        self.switch = Switch::new(lab.world.dice.below(usize::MAX) as u64);
        self.switch.restore_flows(&saved, Now::ZERO, Now::ZERO);

        // The edge process may list its flows before all TAPs are open.
        self.follow_tables(lab);
        for (&flow, &origin) in &self.edge_flows {
            self.switch.hear(&self.plan, self.now, EdgeReport::Known { flow, origin });
        }
        self.switch.hear(&self.plan, self.now, EdgeReport::Complete);
        self.follow_tables(lab);

        open_interfaces(lab.node(self.host));
        self.follow_tables(lab);
    }

    /// Publishes a new plan, as the daemon does, and runs the switch's timers.
    pub(super) fn follow_tables(&mut self, lab: &mut SharedOffersLab) {
        self.now = lab.world.hosts[self.host].clock(lab.world.now);
        let (node_ids, hosts): (Vec<_>, Vec<_>) = lab.world.hosts.iter().map(|it| (it.id().0, it.address.ip())).unzip();
        let tables = &mut lab.node(self.host).tables;

        let ports = tables.published_port_states(&[]);
        let sockets = ports.iter().flat_map(|port| port.bindings.iter().flatten());
        let subnets = tables.subnets().to_vec();
        let egress = Egress {
            port: PortId::EDGE,
            host: None,
            mac: EDGE_MAC,
            rules: EgressDenyList { subnets, own: vec![hosts[self.host]], ..EgressDenyList::default() },
            entrances: sockets.map(|(socket, target)| (listener(socket.at.port(), socket.udp), *target)).collect(),
            bindings: tables.called(&ports, &[]),
            hosts,
            node_ids,
            udp_sources: Arc::default(),
            other_family: Arc::new(tables.other_family_limits()),
            lan: Default::default(),
        };
        tables.set_exit(Some(Arc::new(egress)));

        self.plan = tables.plan();
        self.switch.replan(&self.plan, self.now);
        self.switch.tick(&self.plan, self.now);
        self.switch.notices(&self.plan);
        self.obey_orders();
    }

    /// The daemon's job of each second: checks the paths that have returned no frames, and updates the peers' states.
    pub(super) fn run_job(&mut self, lab: &mut SharedOffersLab) {
        let traffic = std::mem::take(&mut self.peer_traffic).into_iter();
        let unheard = Vec::from_iter(traffic.filter(|(_, is_heard)| !is_heard).map(|(vtep, _)| vtep));
        lab.world.with_node(self.host, |node, now| {
            node.machine.check_paths(now, &unheard);
            node.update_reachability(now, &BTreeSet::new());
        });
    }

    pub(super) fn socket(&mut self, route: Route, traffic: Traffic) -> ClientSocket {
        self.last_source_port += 1;
        ClientSocket { route, traffic, source_port: self.last_source_port, is_connected: false }
    }

    /// Sends a packet, and returns the server to which the switch has sent it. That server replies if it is in reach.
    pub(super) fn send(&mut self, lab: &SharedOffersLab, socket: &mut ClientSocket) -> Option<Server> {
        let (port, mut frame) = self.request(lab, socket);
        let view = View::parse(&frame).unwrap();
        let verdict = self.switch.from_port(&self.plan, self.now, port, &mut frame, &view, &Offload::NONE);
        self.obey_orders();

        let target = match verdict {
            FrameVerdict::To(target) => target,
            FrameVerdict::Tunnel(vtep) => ForwardTarget::Vtep(vtep),
            _ => return None,
        };
        let sent = View::parse(&frame).unwrap();
        let server = *lab.server_by_address.get(&sent.destination)?;

        let replies = lab.reaches(self.host, server) && socket.traffic != Traffic::OneWayUdp;
        if let ForwardTarget::Vtep(vtep) = target {
            *self.peer_traffic.entry(vtep).or_default() |= replies;
        }
        if replies {
            self.reply(socket, &sent, target);
        }
        Some(server)
    }

    /// A socket's next frame, and the TAP at which it enters the switch.
    fn request(&mut self, lab: &SharedOffersLab, socket: &ClientSocket) -> (PortId, Vec<u8>) {
        let flags = if socket.is_connected { ACK } else { SYN };
        let (network, to) = match socket.route {
            Route::Vip { network, ip } => (network, SocketAddr::new(ip, SERVER_PORT)),
            Route::Hairpin { host, port } => (0, SocketAddr::new(lab.world.hosts[host].address.ip(), port)),
            Route::Ingress { port } => {
                let flow = self.accept(socket, port);
                let from = flow.edge(false, socket.traffic == Traffic::Tcp);
                let to = SocketAddr::new(flow.address(false), EDGE_FLOW_PORT);
                return (PortId::EDGE, frame(socket, (EDGE_MAC, EDGE_MAC), (from, to), flags));
            }
        };

        let tables = &lab.world.hosts[self.host].node.as_ref().unwrap().tables;
        let mut clients = tables.endpoints_here().filter(|endpoint| endpoint.service.is_none());
        let client = clients.find(|client| client.network == lab.networks[network]).unwrap();
        let port = tables.port(&client.id).unwrap();
        let router = self.plan.port(port).unwrap().0.router_mac;
        let from = SocketAddr::new(client.addresses[0], socket.source_port);
        (port, frame(socket, (client.mac, router), (from, to), flags))
    }

    /// Plays the edge process: a client that it does not know gets a new flow.
    fn accept(&mut self, socket: &ClientSocket, port: u16) -> EdgeFlowId {
        let flow = EdgeFlowId(FIRST_INGRESS_FLOW + u32::from(socket.source_port));
        let is_udp = socket.traffic != Traffic::Tcp;
        if (is_udp || !socket.is_connected) && !self.edge_flows.contains_key(&flow) {
            let client = SocketAddr::from((OUTSIDE_CLIENT, socket.source_port));
            let listener = listener(port, is_udp);
            self.edge_flows.insert(flow, EdgeFlowOrigin::Client { client, listener, placed: None, udp: is_udp });
            let report = EdgeReport::Incoming { flow, listener, client, called: self.plan.vtep };
            self.switch.hear(&self.plan, self.now, report);
        }
        flow
    }

    fn obey_orders(&mut self) {
        for order in self.switch.outside.take_orders() {
            if let EdgeOrder::End { flow } = order {
                self.edge_flows.remove(&flow);
            } else if let EdgeOrder::Placed { flow, at } = order
                && let Some(EdgeFlowOrigin::Client { placed, .. }) = self.edge_flows.get_mut(&flow)
            {
                *placed = Some(at);
            }
        }
    }

    /// Plays the server at `from`, which answers the packet `sent`.
    fn reply(&mut self, socket: &mut ClientSocket, sent: &View, from: ForwardTarget) {
        let ends = (SocketAddr::new(sent.destination, sent.ports.1), SocketAddr::new(sent.source, sent.ports.0));
        let flags = if socket.is_connected { ACK } else { SYN | ACK };
        let mut frame = frame(socket, (sent.dst, sent.src), ends, flags);
        let view = View::parse(&frame).unwrap();

        let verdict = match from {
            ForwardTarget::Port(port) => {
                self.switch.from_port(&self.plan, self.now, port, &mut frame, &view, &Offload::NONE)
            }
            ForwardTarget::Vtep(vtep) => {
                let vni = self.plan.network_at(sent.destination).unwrap().vni;
                let admission = Switch::admit(&self.plan, vtep, vni, Encap::Sealed).unwrap();
                self.switch.from_vtep(&self.plan, self.now, admission, &mut frame, &view)
            }
        };
        assert!(matches!(verdict, FrameVerdict::To(ForwardTarget::Port(_))), "the reply to {socket:?}: {verdict:?}");
        socket.is_connected = true;
    }
}

/// The number of a published port's socket in the edge process.
fn listener(port: u16, is_udp: bool) -> u32 {
    2 * u32::from(port) + u32::from(is_udp)
}

/// An empty datagram, or an empty segment with these flags.
fn frame(socket: &ClientSocket, macs: (Mac, Mac), (from, to): SocketPair, flags: u8) -> Vec<u8> {
    let mut frame = Vec::new();
    if socket.traffic == Traffic::Tcp {
        // Both sides begin at sequence number 0, and the SYN counts as a byte.
        let numbers = (u32::from(flags & SYN == 0), u32::from(flags & ACK != 0), flags);
        reset::write(&mut frame, macs, (from, to), numbers);
    } else {
        let envelope = FrameEnvelope { from: (macs.0, from.ip()), to: (macs.1, to.ip()), hop_limit: DEFAULT_HOP_LIMIT };
        envelope.write_datagram(&mut frame, (from.port(), to.port()), &[]);
    }
    frame
}
