//! Follows dynamic DNS: while no public member answers, calls the hosts that this one has joined by.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;
use vxmesh_controlplane::cluster::entry::EntryKey;
use vxmesh_controlplane::cluster::rpc::{RpcRequest, RpcResponse};

use super::join::resolve;
use crate::daemon::Control;
use crate::daemon::monitor::supervisor::Job;
use crate::host::error::Error;
use crate::host::net::peer_rpc;
use crate::host::thread_pools::blocking;

const REJOIN_INTERVAL: Duration = Duration::from_secs(5);
/// Each lookup blocks a thread while the resolver does not answer.
const MAX_REJOIN_HOSTS: usize = 8;
/// The most addresses of one name that are called, and the most members that each may turn out to be.
const MAX_GUESSES: usize = 4;

/// Runs until the runtime ends.
pub(in crate::daemon) async fn run(control: Arc<Control>) {
    let mut job = control.supervisor.runner(Job::REJOIN);
    let mut next = Instant::now();
    loop {
        job.pause().await;
        job.run(async {
            if Instant::now() >= next && control.lock().node.machine.is_cut_off() {
                let reader = control.clone();
                let mut hosts = blocking(move || reader.join_hosts()).await?;
                hosts.extend(control.options.fleet.iter().flat_map(|fleet| fleet.join.clone()));
                // A longer list takes several rounds.
                let first = (control.now().as_secs() as usize) % hosts.len().max(1);
                hosts.rotate_left(first);
                join_all(hosts.into_iter().take(MAX_REJOIN_HOSTS).map(|host| call_by_name(&control, host))).await;
                next = Instant::now() + REJOIN_INTERVAL;
            }
            Ok::<(), Error>(())
        })
        .await;
    }
}

async fn call_by_name(control: &Control, host: String) {
    let port = control.options.gossip_port;
    let found = blocking(move || resolve(&host, port).map_err(Error::Failed)).await;
    let mut addresses = found
        .inspect_err(|e| tracing::debug!("cannot rejoin through a host listed in `join`: {e}"))
        .unwrap_or_default();
    // The state machine calls the addresses that it knows.
    addresses.retain(|at| control.lock().nodes().all(|node| node.control != *at));
    for at in addresses.into_iter().take(MAX_GUESSES) {
        if let Some(entries @ RpcResponse::Entries(_)) = ask_for_members(control, at).await {
            // Entries are never refused.
            let _ = control.with_machine(|machine, now| machine.merge_entries(now, machine.me(), entries));
            return;
        }
    }
}

/// Asks by the token, which also a new member knows. If that was rotated meanwhile, a member still has its own key.
async fn ask_for_members(control: &Control, at: SocketAddr) -> Option<RpcResponse> {
    let request = control.lock().node.machine.join_request();
    control.stored().await.ok()?;
    match peer_rpc::join(&control.identity(), &control.token()?, at, &request).await {
        Err(e) if peer_rpc::is_wrong_token(&e) => {}
        answer => return answer.ok(),
    }
    let members: Vec<_> = {
        let machine = &control.lock().node.machine;
        let others = machine.public_members().filter(|id| *id != machine.me());
        others.filter_map(|id| Some((id, machine.contact(&id)?.0))).take(MAX_GUESSES).collect()
    };
    for (id, exchange) in members {
        let request = RpcRequest::Exchange { entries: Vec::new(), want: vec![EntryKey::Node(id)] };
        if let Ok(answer) = control.ask(&exchange, at, &request).await {
            return Some(answer);
        }
    }
    None
}
