//! What the daemon and the edge process tell each other. After an upgrade, one of the two is older.

use std::time::Duration;

use vxmesh_datapath::core::edge::EdgeFlowId;
use vxmesh_datapath::core::edge::handover::{
    self, HandoverConnection, HandoverDirection, HandoverItem as Item, ProxyStage as Stage, UdpSocketOwner as Owner,
    UnsentBytes,
};
use vxmesh_datapath::core::edge::inspector::NameInspector;
use vxmesh_datapath::core::edge::message::{
    ContainerSocket, EchoMessage, EdgeBacklog, EdgeFlowOrigin as Origin, EdgeOrder as Order, EdgePortRoom,
    EdgeQuotaOwner as Sharer, EdgeQuotaReached, EdgeReport as Report, EdgeShortage as Shortage,
    EgressFailure as Failure, IngressMapping, RelayedIcmpError,
};

use super::{Sample, at, each, v4, v6};

pub(super) fn samples() -> Vec<Sample> {
    let (flow, from, to) = (EdgeFlowId(300), ContainerSocket { vni: 4096, at: at(9, 5000) }, at(200, 443));
    let placement = IngressMapping { client: to, service: from, backend: v4(7) };
    let echo = EchoMessage { ttl: 64, traffic_class: 184, sequence: 500, payload: vec![1, 2] };
    let error = RelayedIcmpError { from: v4(254), kind: 3, code: 4, info: 1400, quote: vec![1, 2] };
    let mut all = each!(Order {
        Connect: Order::Connect { flow, from, to },
        Relay: Order::Relay { flow, from, to },
        Ping: Order::Ping { flow, to: v6(9), ttl: 64, sequence: 500, payload: vec![1, 2] },
        End: Order::End { flow },
        Listen: Order::Listen { listener: 3, udp: true, v6: false },
        Unlisten: Order::Unlisten { listener: 3 },
        Placed: Order::Placed { flow, at: placement },
        Stop: Order::Stop,
        HandOver: Order::HandOver,
        UdpGso: Order::UdpGso { enabled: true },
        ProbePeer: Order::ProbePeer { flow },
        ConnectPrivileged: Order::ConnectPrivileged { flow, from, to },
        HostAddresses: Order::HostAddresses { addresses: vec![v4(1), v6(1)], first: true, last: false },
        RelayFrom: Order::RelayFrom { flow, from, to, listeners: vec![3, 300], keep_port: true },
        Vacate: Order::Vacate { ports: vec![53, 40_000] },
        Echo: Order::Echo { flow, to: v6(9), dont_fragment: true, request: echo.clone() },
        PortUnreachable: Order::PortUnreachable { flow, quote: vec![1, 2] },
        ConnectTls: Order::ConnectTls { flow, from, to },
        Release: Order::Release { flow },
        ConnectHttp: Order::ConnectHttp { flow, from, to },
        ReleaseName: Order::ReleaseName { flow, name: Some("a.org".to_owned()) },
        Flush: Order::Flush { vni: 4096, addresses: vec![v4(9), v6(9)] },
    });
    all.push(Sample::postcard("Backlogs", vec![EdgeBacklog { peer: to, bytes: 300 }]));
    let failure = Failure::Refused;
    all.extend(each!(Report {
        Hello: Report::Hello,
        Connected: Report::Connected { flow },
        Failed: Report::Failed { flow, failure },
        Incoming: Report::Incoming { flow, listener: 3, client: to, called: v4(1) },
        Error: Report::Error { flow, from: v4(254), failure },
        Echoed: Report::Echoed { flow, sequence: 500, payload: vec![1, 2] },
        Ended: Report::Ended { flow },
        Listening: Report::Listening { listener: 3, udp: true, at: at(1, 8080) },
        Known: Report::Known { flow, origin: Origin::Container { from, to, udp: false } },
        Complete: Report::Complete,
        Program: Report::Program { version: "0.2.0".to_owned() },
        Room: Report::Room { flows: 70_000 },
        Full: Report::Full(EdgeQuotaReached { by: Sharer::Listener(3), most: 70_000, udp: true }),
        Shortage: Report::Shortage(Shortage::Ports),
        PeerLiveness: Report::PeerLiveness { flows: vec![flow], answers: true },
        EchoReply: Report::EchoReply { flow, reply: echo },
        IcmpError: Report::IcmpError { flow, error },
        PortRoom: Report::PortRoom(EdgePortRoom { sockets: 2672, files: 4096, first_lost: Some(3) }),
        UdpDrops: Report::UdpDrops { receive: 400, send: 7 },
        ServerName: Report::ServerName { flow, name: Some("a.org".to_owned()) },
    }));
    all.extend(each!(Shortage {
        Files: Shortage::Files,
        Ports: Shortage::Ports,
        Memory: Shortage::Memory,
        RawSocket: Shortage::RawSocket,
        ReceiveBuffer: Shortage::ReceiveBuffer,
        SendBuffer: Shortage::SendBuffer,
        Firewall: Shortage::Firewall,
        PrivilegedPorts: Shortage::PrivilegedPorts,
    }));
    all.extend(each!(Sharer { Container: Sharer::Container(v4(9)), Listener: Sharer::Listener(3) }));
    let placed = Some(placement);
    all.extend(each!(Origin {
        Container: Origin::Container { from, to, udp: true },
        Client: Origin::Client { client: to, listener: 3, placed, udp: false },
    }));
    all.extend(each!(Failure {
        Refused: Failure::Refused,
        NoNetwork: Failure::NoNetwork,
        NoHost: Failure::NoHost,
        Prohibited: Failure::Prohibited,
        TooBig: Failure::TooBig(1400),
        HopLimit: Failure::HopLimit,
        Silence: Failure::Silence,
    }));
    all.extend(handed_over(from));
    all
}

/// The messages from an old edge process to a new one.
fn handed_over(from: ContainerSocket) -> Vec<Sample> {
    let (flow, to, second) = (EdgeFlowId(300), at(200, 443), Duration::from_secs(1));
    let origin = Origin::Container { from, to, udp: true };
    let datagrams =
        handover::HandoverUdpFlow { flow, origin, port: 5, to, source: Some(v4(1)), idle: second, answered: true };
    let connection = HandoverConnection {
        flow,
        origin,
        stage: Stage::Open,
        age: second,
        inner: true,
        ways: [
            HandoverDirection { over: false, rest: UnsentBytes::Bytes(vec![1, 2]) },
            HandoverDirection { over: true, rest: UnsentBytes::Pipe(500) },
        ],
    };
    let mut inspector = NameInspector::http();
    inspector.allow(Some("a.org".to_owned()));
    let mut all = each!(Item {
        Process: Item::Process { next: 500 },
        Listener: Item::Listener { listener: 3, v6: true },
        Port: Item::Port { port: 5, owner: Owner::Listener(3), v6: true },
        Datagrams: Item::Datagrams(vec![datagrams]),
        Connection: Item::Connection(Box::new(connection.clone())),
        End: Item::End,
        HeldConnection: Item::HeldConnection(Box::new(connection.clone())),
        InspectedConnection: Item::InspectedConnection { connection: Box::new(connection), inspector, allowance: 500 },
    });
    all.extend(each!(Owner { Container: Owner::Container(from), Listener: Owner::Listener(3) }));
    all.extend(each!(Stage {
        Reaching: Stage::Reaching,
        Awaiting: Stage::Awaiting,
        Calling: Stage::Calling,
        Open: Stage::Open,
    }));
    all
}
