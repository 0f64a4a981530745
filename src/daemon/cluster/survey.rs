//! Looks for other clusters with this one's token, at the hosts of `join` and at those that have called. An empty
//! cluster then joins the other. See `controlplane::cluster::state::other_clusters`.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::join_all;
use vxmesh_controlplane::cluster::rpc::RpcResponse;

use super::bootstrap;
use crate::api;
use crate::daemon::Control;
use crate::daemon::monitor::supervisor::Job;
use crate::host::error::Error;
use crate::host::net::peer_rpc;
use crate::host::thread_pools::blocking;

/// How many lost public members a hidden host looks for.
const MAX_SURVEYED_MEMBERS: usize = 8;

/// Runs until the runtime ends.
pub(in crate::daemon) async fn run(control: Arc<Control>) {
    let mut job = control.supervisor.runner(Job::SURVEY);
    let mut last_survey = control.now();
    loop {
        job.pause().await;
        job.run(async {
            let now = control.now();
            let interval = control.lock().node.machine.survey_interval(now);
            if interval.is_some_and(|interval| now >= last_survey + interval) {
                survey(&control).await;
                last_survey = control.now();
            }

            if control.lock().node.machine.is_report_due(control.now()) {
                control.with_machine(|machine, now| machine.report_other_cluster(now));
            }
            bootstrap::resume(&control).await
        })
        .await;
    }
}

async fn survey(control: &Arc<Control>) {
    let hosts = control.options.fleet.as_ref().map_or(&[][..], |fleet| &fleet.join);
    let mut listed = bootstrap::resolve_all(control, hosts).await.concat();
    let addresses = {
        let machine = &control.lock().node.machine;
        // The other family's addresses of a name are those of the same hosts.
        listed.retain(|at| at.is_ipv4() == machine.own().vtep.is_ipv4());
        // A hidden host needs no list to find its server again.
        let members = machine.public_members().filter_map(|id| machine.contact(&id));
        listed.extend(members.map(|(_, at)| at).take(MAX_SURVEYED_MEMBERS));
        machine.survey_addresses(control.now(), &listed)
    };

    let calls = addresses.into_iter().map(|at| async move {
        if let Err(e) = survey_host(control, at).await {
            tracing::debug!(%at, "no answer to a survey: {e}");
        }
    });
    join_all(calls).await;
}

async fn survey_host(control: &Arc<Control>, at: SocketAddr) -> Result<(), Error> {
    let Some(token) = control.token() else { return Ok(()) };
    let request = control.lock().node.machine.join_request();
    control.stored().await?;
    let response = peer_rpc::join(&control.identity(), &token, at, &request).await;
    let response = response.map_err(|e| Error::Failed(e.to_string()))?;

    let must_invite = control.with_machine(|machine, now| {
        machine.surveyed(now, at, &response);
        let is_outside = matches!(response, RpcResponse::Waiting(_)) || machine.is_from_other_cluster(&response);
        // That host cannot call a member. It accepts only if joining loses nothing.
        is_outside && machine.is_hidden(&machine.me()) && machine.is_cut_off()
    });
    if must_invite {
        let inviter = control.clone();
        blocking(move || inviter.cluster_invite(&api::ClusterInvite::new(at.to_string()))).await?;
        tracing::info!(%at, "invited a host with this cluster's token");
    }
    Ok(())
}
