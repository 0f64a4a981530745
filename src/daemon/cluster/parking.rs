//! A hidden host accepts no connection, so it keeps some open to its relays, on which other members' requests arrive.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::cluster::rpc::RpcRequest;
use vxmesh_datapath::core::hidden::RELAYS_PER_HOST;

use super::driver::RpcAcceptor;
use super::relay::keep_alive;
use crate::daemon::Control;
use crate::daemon::monitor::supervisor::{Backoff, Job};
use crate::daemon::shared::state::{PARKED_PER_START, locked};

/// Shorter than the time after which any router forgets a TCP connection.
const PARKED_KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
/// Short, because a relay that has restarted cannot reach this host before it parks again.
const MAX_PARKING_BACKOFF: Duration = Duration::from_secs(2);

/// All that parked connections depend on. After a change they may lead nowhere, and only a keepalive would tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ParkingPlace {
    relay: NodeId,
    relay_control: SocketAddr,
    own_control: SocketAddr,
    local: IpAddr,
}

/// The tasks of each relay, one for each parked connection. Dropping a `JoinSet` closes their connections.
type ParkedByRelay = BTreeMap<NodeId, (ParkingPlace, JoinSet<()>)>;

/// Keeps this host reachable for other members' requests if it is behind NAT. Such a host accepts no connection, so it
/// *parks* some: it opens idle TCP connections to its relays, which are members with a public address, and requests
/// arrive on those. Runs until the runtime ends.
pub(in crate::daemon) async fn run(control: Arc<Control>) {
    let acceptor = Arc::new(Mutex::new(RpcAcceptor::new()));
    let mut connections = ParkedByRelay::new();
    let mut public_address = control.dataplane.seen_address();
    let mut job = control.supervisor.runner(Job::PARKING);
    let mut had_public_address = false;

    loop {
        // Find the relays that this host should use now. A host that is not behind NAT gets none. That cannot
        // fail, and runs as a job only so that the supervisor sees each round.
        let mut wanted = Vec::new();
        job.run(async {
            wanted = wanted_places(&control);
            io::Result::Ok(())
        })
        .await;
        reconcile_connections(&mut connections, wanted, &control, &acceptor);

        tokio::select! {
            () = job.pause() => {}
            () = control.relays_changed.notified() => {}
            Ok(()) = public_address.changed() => {
                if public_address.borrow_and_update().is_none() {
                    continue;
                }
                // Other members now see this host at another address or port, so the NAT router has lost its mappings,
                // and all parked connections are dead. The first address that is learned is no such change.
                if had_public_address {
                    connections.clear();
                }
                had_public_address = true;
            }
        }
    }
}

/// Closes the connections whose relay is no longer wanted or whose addresses have changed, and opens the missing ones.
fn reconcile_connections(
    connections: &mut ParkedByRelay,
    wanted: Vec<ParkingPlace>,
    control: &Arc<Control>,
    acceptor: &Arc<Mutex<RpcAcceptor>>,
) {
    connections.retain(|_, (place, _)| wanted.contains(place));
    for place in wanted {
        connections.entry(place.relay).or_insert_with(|| {
            let tasks = (0..PARKED_PER_START).map(|_| keep_parked(control.clone(), place, acceptor.clone()));
            (place, tasks.collect())
        });
    }
}

/// Where this host should park. On a public host, sweeps the connections of others instead.
fn wanted_places(control: &Control) -> Vec<ParkingPlace> {
    let state = &mut *control.lock();
    let machine = &state.node.machine;
    control.parked.sweep(|node| machine.replica().is_member(node));
    if !control.options.behind_nat || machine.removed_by().is_some() {
        return Vec::new();
    }

    let own_control = machine.own().control;
    let mut places = Vec::new();
    for relay in machine.relays_for(control.now(), own_control.ip()).into_iter().take(RELAYS_PER_HOST) {
        if let Some((_, relay_control)) = machine.contact(&relay) {
            places.push(ParkingPlace { relay, relay_control, own_control, local: state.underlay.vtep });
        }
    }
    state.cluster.diagnoses.relays.retain(|relay, _| places.iter().any(|place| place.relay == *relay));
    places
}

/// Keeps one idle TCP connection open (parked) at a relay, over which a member can call this hidden host. Opens the
/// next one when a caller has taken it, or with a backoff after a failure. Never returns.
async fn keep_parked(control: Arc<Control>, place: ParkingPlace, acceptor: Arc<Mutex<RpcAcceptor>>) {
    let mut backoff = Backoff::new(Duration::from_millis(50), MAX_PARKING_BACKOFF);
    let mut was_lost = false;
    loop {
        let begun = Instant::now();
        let parked = park(&control, &place).await;
        record_outcome(&control, &place.relay, parked.as_ref().map(drop));
        if let Ok(stream) = parked {
            if was_lost {
                // The relay may have restarted, and would then know no path to this host for frames either.
                control.dataplane.reconnect(place.relay_control.ip());
            }
            // The first byte is a caller's handshake.
            if let Ok(1..) = stream.peek(&mut [0]).await {
                locked(&acceptor).begin_handshake(&control, stream, place.relay_control);
                backoff.reset();
                was_lost = false;
                continue;
            }
            // The connection has lasted long, so its end is no repeated failure.
            if begun.elapsed() > MAX_PARKING_BACKOFF {
                backoff.reset();
            }
        }
        was_lost = true;
        sleep(backoff.fail()).await;
    }
}

async fn park(control: &Control, place: &ParkingPlace) -> io::Result<TcpStream> {
    let request = RpcRequest::Park { port: place.own_control.port() };
    let stream = control.ask_relay(&place.relay, &request, Duration::ZERO).await?;
    keep_alive(&stream, PARKED_KEEPALIVE_IDLE)?;
    Ok(stream)
}

/// Keeps the outcome of an attempt for `status`.
fn record_outcome(control: &Control, relay: &NodeId, outcome: Result<(), &io::Error>) {
    let outcome = outcome.map_err(|error| match error.kind() {
        ErrorKind::TimedOut => "the TCP connection timed out".to_owned(),
        _ => error.to_string(),
    });
    control.lock().cluster.diagnoses.relays.insert(*relay, outcome);
}
