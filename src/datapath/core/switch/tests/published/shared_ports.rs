//! Clients that a backend would see at one address and port: clients of the edge process that appear as the
//! gateway, processes of this host, and those of another host.

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};

use super::*;
use crate::core::conntrack::NAT_UDP_TIMEOUT;

/// The listener of the backend's own published port. `LISTENER` is that of its service.
const OWN_LISTENER: u32 = LISTENER + 1;
const CLIENT_PORT: u16 = 46340;
// ICMP types and codes.
const ECHO_REQUEST: (u8, u8) = (8, 0);
const ECHO_REPLY: (u8, u8) = (0, 0);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Caller {
    EdgeToService,
    EdgeToBackend,
    ProcessToService,
    ProcessToBackend,
    OtherHost,
    ThirdHost,
}

/// A flow of one caller.
#[derive(Clone, Copy, Debug)]
struct Call {
    caller: Caller,
    flow: EdgeFlowId,
    /// The caller's own source port.
    port: u16,
}

struct PortLab {
    lab: SwitchLab,
    backend: Host,
    protocol: u8,
}

impl PortLab {
    fn new(backend: Host, protocol: u8) -> PortLab {
        let mut spec = publishing(backend, protocol);
        let own_port = IngressTarget { vni: vni(VNI), to: backend_at(backend), udp: protocol == protocol::UDP };
        let egress = Arc::get_mut(spec.exit.as_mut().unwrap()).unwrap();
        egress.entrances.insert(OWN_LISTENER, own_port);

        let mut lab = SwitchLab::new(spec);
        lab.switch.replan(&lab.plan, lab.now);
        PortLab { lab, backend, protocol }
    }

    fn packet(&self, from: SocketAddr, to: SocketAddr, macs: (Mac, Mac), flags: u8) -> Vec<u8> {
        match self.protocol {
            protocol::TCP => segment(from, to, macs, flags),
            protocol::UDP => datagram(from, to, macs),
            // The client's port is the identifier.
            _ => {
                let (kind, client) = if macs.0 == self.backend.mac { (ECHO_REPLY, to) } else { (ECHO_REQUEST, from) };
                let [high, low] = client.port().to_be_bytes();
                icmp((macs.0, from.ip()), (macs.1, to.ip()), initial_ttl(macs.0), kind, [high, low, 0, 1], b"ping")
            }
        }
    }

    /// The source and destination of a caller's packets before NAT.
    fn own_ends(&self, Call { caller, flow, port }: Call) -> (SocketAddr, SocketAddr) {
        let process = SocketAddr::new(ip("192.0.0.10"), port);
        match caller {
            Caller::EdgeToService | Caller::EdgeToBackend => {
                let edge = flow.edge(false, self.protocol == protocol::TCP);
                (edge, SocketAddr::new(flow.address(false), EDGE_FLOW_PORT))
            }
            Caller::ProcessToService => (process, vip()),
            Caller::ProcessToBackend => (process, backend_at(self.backend)),
            Caller::OtherHost | Caller::ThirdHost => (SocketAddr::new(ip("10.0.1.1"), port), backend_at(self.backend)),
        }
    }

    /// As [`ends`]. Both ports of a ping are its identifier.
    fn ends(&self, frame: &[u8]) -> (SocketAddr, SocketAddr) {
        if self.protocol != protocol::ICMP {
            return ends(frame);
        }
        let view = View::parse(frame).unwrap();
        let identifier = u16::from_be_bytes([frame[view.l4 + 4], frame[view.l4 + 5]]);
        ((view.source, identifier).into(), (view.destination, identifier).into())
    }

    /// Sends a caller's packet, and returns its source as the backend sees it.
    fn send(&mut self, call: Call, flags: u8) -> SocketAddr {
        let (from, to) = self.own_ends(call);
        let router = self.lab.router_mac();
        let macs = match way_back(call.caller) {
            ForwardTarget::Port(EDGE) => (Mac([2; 6]), router),
            ForwardTarget::Port(_) => (HOST_MAC, router),
            ForwardTarget::Vtep(_) => (router, self.backend.mac),
        };

        let mut frame = self.packet(from, to, macs, flags);
        let verdict = match way_back(call.caller) {
            ForwardTarget::Port(port) => self.lab.port(port, &mut frame),
            ForwardTarget::Vtep(vtep) => self.lab.vtep(vtep, &mut frame),
        };
        assert!(matches!(verdict, FrameVerdict::To(_) | FrameVerdict::Tunnel(_)), "{call:?}: {verdict:?}");

        let (shown, reached) = self.ends(&frame);
        assert_eq!(reached.ip(), self.backend.v4);
        shown
    }

    /// Returns the client as the backend sees it.
    fn open(&mut self, call: Call) -> SocketAddr {
        if way_back(call.caller) == ForwardTarget::Port(EDGE) {
            let listener = if call.caller == Caller::EdgeToService { LISTENER } else { OWN_LISTENER };
            // The backend has no IPv6, so it sees this client as the gateway.
            let client = SocketAddr::new(ip("2001:db8::9"), call.port);
            let report = EdgeReport::Incoming { flow: call.flow, listener, client, called: own_vtep() };
            self.lab.switch.hear(&self.lab.plan, self.lab.now, report);
        }
        self.send(call, flag::SYN)
    }

    /// Ends a flow by a reset, or by a silence during which the `others` go on.
    fn close(&mut self, call: Call, others: &[(Call, SocketAddr)]) {
        if self.protocol == protocol::TCP {
            self.send(call, flag::RST);
        } else {
            for _ in 0..16 {
                self.lab.now += NAT_UDP_TIMEOUT / 8;
                for (other, _) in others {
                    self.send(*other, flag::ACK);
                }
            }
        }
        self.lab.switch.hear(&self.lab.plan, self.lab.now, EdgeReport::Ended { flow: call.flow });
    }

    /// Whether the backend's reply to `shown` reaches the caller, from the address that the caller has called.
    fn is_answered(&mut self, call: Call, shown: SocketAddr) -> bool {
        let macs = (self.backend.mac, self.lab.router_mac());
        let mut reply = self.packet(backend_at(self.backend), shown, macs, flag::SYN | flag::ACK);
        let verdict = match self.backend.mac == a().mac {
            true => self.lab.port(A, &mut reply),
            false => self.lab.vtep(member(), &mut reply),
        };

        let (client, called) = self.own_ends(call);
        let (source, destination) = self.ends(&reply);
        verdict == FrameVerdict::To(way_back(call.caller)) && source.ip() == called.ip() && destination == client
    }

    /// Other hosts send only to a backend that is here, and pings pass neither the edge nor a virtual IP.
    fn possible_callers(&self) -> Vec<Caller> {
        let mut callers = vec![Caller::ProcessToBackend];
        if self.protocol != protocol::ICMP {
            callers.extend([Caller::EdgeToService, Caller::EdgeToBackend, Caller::ProcessToService]);
        }
        if self.backend.mac == a().mac {
            callers.extend([Caller::OtherHost, Caller::ThirdHost]);
        }
        callers
    }
}

fn way_back(caller: Caller) -> ForwardTarget {
    match caller {
        Caller::EdgeToService | Caller::EdgeToBackend => ForwardTarget::Port(EDGE),
        Caller::ProcessToService | Caller::ProcessToBackend => ForwardTarget::Port(PROGRAMS),
        Caller::OtherHost => ForwardTarget::Vtep(member2()),
        Caller::ThirdHost => ForwardTarget::Vtep(member()),
    }
}

fn pick<T: Copy>(rng: &mut ChaCha8Rng, among: &[T]) -> T {
    among[rng.next_u32() as usize % among.len()]
}

/// Three clients open and close flows in any order. Their ports are the same, or the one that a translation takes
/// next. Returns the steps up to the first reply that misses its client.
fn run_seed(seed: u64) -> Result<(), String> {
    let rng = &mut ChaCha8Rng::seed_from_u64(seed);
    let protocol = pick(rng, &[protocol::TCP, protocol::TCP, protocol::UDP, protocol::UDP, protocol::ICMP]);
    let mut lab = PortLab::new(pick(rng, &[a(), a(), remote()]), protocol);
    let clients = [(); 3].map(|()| (pick(rng, &lab.possible_callers()), CLIENT_PORT + pick(rng, &[0, 0, 0, 1])));

    let mut steps = format!("seed {seed}, protocol {protocol}, backend {}", lab.backend.v4);
    let mut open: Vec<(Call, SocketAddr)> = Vec::new();
    for number in 0..10 {
        let (caller, port) = pick(rng, &clients);
        if let Some(index) = open.iter().position(|(call, _)| (call.caller, call.port) == (caller, port)) {
            let (call, _) = open.remove(index);
            lab.close(call, &open);
            steps += &format!("; {caller:?} closes {port}");
        } else {
            let call = Call { caller, flow: EdgeFlowId(FIRST_INGRESS_FLOW + number), port };
            let shown = lab.open(call);
            open.push((call, shown));
            steps += &format!("; {caller:?} opens {port} as {}", shown.port());
        }

        for &(call, shown) in &open {
            // A server may speak first, but a ping's reply follows its request.
            let hears_unasked = protocol == protocol::ICMP || lab.is_answered(call, shown);
            if !(hears_unasked && lab.send(call, flag::ACK) == shown && lab.is_answered(call, shown)) {
                return Err(format!("{steps}; {call:?} misses its reply"));
            }
        }
    }
    Ok(())
}

fn assert_seeds_hold(seeds: std::ops::Range<u64>) {
    let failures = Vec::from_iter(seeds.filter_map(|seed| run_seed(seed).err()));
    let shortest = failures.iter().min_by_key(|steps| steps.len());
    assert_eq!(shortest, None, "{} seeds fail", failures.len());
}

#[test]
fn each_reply_reaches_its_own_client_however_their_ports_collide() {
    assert_seeds_hold(0..200);
}

#[test]
#[ignore = "takes seconds"]
fn each_reply_reaches_its_own_client_in_more_orders() {
    assert_seeds_hold(200..2000);
}
