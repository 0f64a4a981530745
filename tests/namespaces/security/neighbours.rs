//! A container's delays while another tenant of its host attacks. `vxmesh bench` has the same
//! attacks at full strength. Here, each attack is just strong enough to show a difference.

use std::net::Ipv4Addr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use serde_json::Value;
use socket2::{Domain, Socket, Type};
use vxmesh::api::Endpoint;
use vxmesh::host::sandbox::netns::Namespace;
use vxmesh::lab::noisy_neighbour::victim::Victim;
use vxmesh::lab::noisy_neighbour::{Attack, NoisyTenant, TenantContainer};

use support::lab::{Family, Pair};
use support::netns::Netns;
use support::{root, wait_until, wait_until_no_backoff};

/// An attacker needs about this long to fill the queues.
const FILLING: Duration = Duration::from_secs(1);
const MEASURED: Duration = Duration::from_millis(1500);
/// The largest median delay, and the largest share of lost packets. Both are far above what
/// an attack does to a busy machine. Where a container can stop others, one is exceeded.
const MAX_DELAY_AND_LOSS: (Duration, f64) = (Duration::from_millis(250), 0.8);

/// Prevents two attacks at once, which would leave no core for the victim. Under nextest, the group `attacks` does.
static ALONE: Mutex<()> = Mutex::new(());

struct PairWithNoisyTenant {
    pair: Pair,
    _containers: [Netns; 5],
    victim: Victim,
    tenant: NoisyTenant,
}

/// Creates a container with an echo server on the other host, and another tenant's containers.
fn lab(arguments: &[&str], client_options: &str) -> PairWithNoisyTenant {
    let pair = Pair::start(Family::V4, arguments, &[]);
    pair.create("quiet", 21, "--subnet 10.1.0.0/24");
    pair.create("loud", 22, "--subnet 10.2.0.0/24 --opt multicast");
    pair.a.ok("service create web --network loud");
    let service = pair.a.api("GET", "/v1/services/web", &Value::Null).body;
    let vip = service["networks"][0]["vips"][0].as_str().unwrap().parse().unwrap();
    let containers = ["client", "server", "sender", "receiver", "remote"].map(Netns::new);
    let [client, server, sender, receiver, remote] = &containers;
    pair.on_a("quiet", client, client_options);
    let ip = ipv4(&pair.on_b("quiet", server, "")).into();
    let attacker = |netns, endpoint| TenantContainer { namespace: open(netns), ip: ipv4(&endpoint) };
    let tenant = NoisyTenant {
        sender: attacker(sender, pair.on_a("loud", sender, "--ip 10.2.0.30")),
        receiver: attacker(receiver, pair.on_a("loud", receiver, "--ip 10.2.0.32")),
        remote: attacker(remote, pair.on_b("loud", remote, "--service web")),
        vip,
    };
    let victim = Victim::new(&open(client), &open(server), ip).unwrap();
    PairWithNoisyTenant { pair, _containers: containers, victim, tenant }
}

fn open(netns: &Netns) -> Namespace {
    Namespace::open(&netns.path()).unwrap()
}

fn ipv4(endpoint: &Endpoint) -> Ipv4Addr {
    endpoint.addresses[0].addr().to_string().parse().unwrap()
}

/// Attacks, and checks that most of the victim's packets are answered soon.
fn endures(attack: Attack) {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let mut lab = lab(&[], "");
    let mut running = attack.start(&lab.tenant).unwrap();
    lab.victim.measure(FILLING).unwrap();
    let seen = lab.victim.measure(MEASURED).unwrap();
    println!("{attack:?}, {} packets: {seen:?}", running.sent().unwrap());
    assert!(seen.p50.is_some_and(|p50| p50 < MAX_DELAY_AND_LOSS.0) && seen.loss < MAX_DELAY_AND_LOSS.1, "{seen:?}");
}

#[test]
fn packet_sockets_with_slow_filters() {
    need!(root());
    endures(Attack::PacketSockets { sockets: 500, rate: 200 });
}

#[test]
fn a_multicast_group_of_many_sockets() {
    need!(root());
    endures(Attack::Multicast { sockets: 3000, rate: 5000 });
}

#[test]
fn a_flooded_socket_with_a_slow_filter() {
    need!(root());
    endures(Attack::SlowFilter { segments: 64 });
}

#[test]
fn syns_to_a_virtual_ip() {
    need!(root());
    endures(Attack::SynFlood);
}

#[test]
fn many_raw_sockets_get_a_thread_before_their_first_frame() {
    need!(root());
    let pair = Pair::start(Family::V4, &[], &[]);
    pair.create("red", 21, "--subnet 10.1.0.0/24");
    let kinds = [(Domain::IPV4, Type::DGRAM, 0), (Domain::PACKET, Type::RAW, 0), (Domain::IPV6, Type::RAW, 17)];
    let containers = kinds.map(|(domain, kind, protocol)| {
        let netns = Netns::new("sockets");
        let open = |_| Socket::new(domain, kind, Some(protocol.into())).unwrap();
        let sockets = netns.enter(|| Vec::from_iter((0..100).map(open)));
        pair.on_a("red", &netns, "");
        (netns, sockets)
    });
    let threaded = || pair.a.log().lines().filter(|line| line.contains("threaded NAPI")).collect::<String>();
    wait_until("both are switched", || containers[1..].iter().all(|(netns, _)| threaded().contains(netns.name())));
    assert_eq!(threaded().matches("switched").count(), 2, "{}", threaded());
}

mod long {
    use super::*;

    /// Prints the silence at the first slow frame, before the kernel receives for the slow container in a thread.
    #[test]
    #[ignore = "tests/long runs it"]
    fn the_first_slow_frame_sends_other_groups_to_another_worker() {
        need!(root());
        // The slow container is in group 5, and the victim in group 6 or 7.
        let packet_sockets = Attack::PacketSockets { sockets: 3000, rate: 1 };
        for (place, workers, ip, attack) in [
            ("one worker", "1", 34, packet_sockets),
            ("one worker", "1", 34, Attack::FilteredMulticast),
            ("the other worker", "2", 34, Attack::FilteredMulticast),
            ("the same worker", "2", 35, Attack::FilteredMulticast),
        ] {
            let PairWithNoisyTenant { pair, mut victim, tenant, _containers } =
                lab(&["--workers", workers], &format!("--ip 10.1.0.{ip}"));
            let moved = || pair.a.status().counters["groups_moved"];
            let (before, mut silence) = (moved(), Duration::ZERO);
            std::thread::scope(|scope| {
                let running = scope.spawn(|| attack.start(&tenant).unwrap());
                wait_until_no_backoff("the container counts as slow", || {
                    let has_begun = running.is_finished();
                    silence = silence.max(victim.measure(MEASURED).unwrap().silence);
                    has_begun && pair.a.log().contains("slow receive path detected")
                });
            });
            println!("{attack:?}: a container on {place} hears nothing for {silence:.0?}");
            assert_eq!(moved() > before, workers == "2");
        }
    }
}
