//! Builds the response of `vxmesh status`.

use std::collections::BTreeMap;

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::TapKind;
use vxmesh_datapath::core::stats::drops::DropReason;
use vxmesh_datapath::workers::WorkerState;

use super::problem_scan;
use crate::api;
use crate::daemon::components::{privileges, seal};
use crate::daemon::shared::state::DaemonState;
use crate::daemon::{Control, cluster};
use crate::host::config::OffloadMode;

impl Control {
    /// Collects the daemon's state, counters and problems.
    pub fn status(&self) -> api::Status {
        self.status_and_problems().0
    }

    /// The response of `GET /v1/status`.
    pub(in crate::daemon) fn status_with_codes(&self) -> api::StatusWithCodes {
        let (status, problems) = self.status_and_problems();
        let config_file = self.lock().config_file.as_ref().map(|file| file.path.display().to_string());
        let docker_notes = self.lock().docker_notes.clone();
        let withheld_rule_notes = self.lock().node.withheld_rule_notes();
        let details = api::StatusDetails {
            status,
            uplink: Some(self.uplink_mode().to_string()),
            full_uplink: self.full_uplink(),
            notes: self
                .settings_notes()
                .into_iter()
                .chain(self.queueing_note())
                .chain(self.held_back(&|_| true))
                .chain(self.missing_ipv4_note())
                .chain(self.cpu_shortage.note())
                .chain(self.lost_bridge_notes())
                .chain(self.protection_notes())
                .chain(self.edge.other_family_notes())
                .chain(self.hidden_clients_note())
                .chain(self.degraded_services_note())
                .chain(docker_notes)
                .chain(withheld_rule_notes)
                .collect(),
            confinement: privileges::in_force(),
            settings: self.settings_in_force(),
            config_file,
        };
        api::StatusWithCodes { details, problems }
    }

    /// Builds the report that `status` shows. Its `problems` have no codes, so the same problems are also returned in
    /// detail, with their codes.
    fn status_and_problems(&self) -> (api::Status, Vec<api::ProblemDetails>) {
        // Asking for the encryption sessions waits for the worker threads, so do it before the state is locked.
        let sessions = self.dataplane.sessions();

        let state = &*self.lock();
        let (counters, drops) = self.counters_and_drops(state);
        let uptime = self.started.elapsed().as_secs();
        let endpoints = state.endpoints_here().count();
        let problems = problem_scan::present(self, state);

        let status = api::Status {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            name: self.options.name.clone(),
            pid: std::process::id(),
            uptime,
            uptime_seconds: Some(uptime),
            data_dir: self.options.data_dir.display().to_string(),
            docker: self.docker().map(|socket| socket.display().to_string()),
            underlay: self.underlay_status(state),
            offload: self.mark_needs_root(offload(self, state)),
            workers: self.dataplane.workers().into_iter().map(worker).collect(),
            cluster: cluster::view::state(state, self.now()),
            encrypted: seal::view::encrypted(&self.cipher_ranking, state, &sessions),
            networks: state.node.tables.networks().count(),
            services: state.node.tables.shown_services().count(),
            endpoints,
            remote_endpoints: state.node.tables.endpoints().count() - endpoints,
            counters,
            drops,
            problems: problems.iter().map(|details| details.problem.clone()).collect(),
        };
        (status, problems)
    }

    /// The daemon's counters by name, and the reasons for which frames were dropped, from one reading.
    fn counters_and_drops(&self, state: &DaemonState) -> (BTreeMap<String, u64>, Vec<api::Drop>) {
        let counters = self.dataplane.counters();
        let mut named = counters.traffic().iter().map(|(name, count)| ((*name).to_owned(), *count)).into_map();
        named.insert("endpoints_released".to_owned(), state.released);
        named.extend(self.dns.counters().map(|(name, count)| (name.to_owned(), count)));

        let mut drops = Vec::new();
        for reason in DropReason::ALL.iter() {
            let frames = counters.drops(*reason);
            if frames > 0 {
                let explanation = reason.explain().trim().to_owned();
                drops.push(api::Drop { reason: reason.name().to_owned(), frames, explanation });
            }
        }
        (named, drops)
    }

    fn underlay_status(&self, state: &DaemonState) -> api::Underlay {
        api::Underlay {
            vtep: state.vtep(),
            local_address: Some(state.underlay.vtep).filter(|local| *local != state.vtep()),
            behind_nat: cluster::nat::status(self, state),
            interface: state.underlay.interface.clone(),
            mtu: state.underlay.mtu,
            port: self.options.data_port,
        }
    }
}

fn worker(WorkerState { number, busy, containers }: WorkerState) -> api::Worker {
    api::Worker {
        name: number.map_or("common".to_owned(), |number| number.to_string()),
        busy_percent: (busy.as_millis() / 10).min(100) as u8,
        endpoints: containers,
    }
}

/// Which offloads are active: that of the TAPs, then those of the data plane.
fn offload(control: &Control, state: &DaemonState) -> Vec<api::OffloadState> {
    let mut all = vec![tap_offload(control, state)];
    for offload in control.dataplane.offload() {
        all.push(api::OffloadState { name: offload.name.to_owned(), active: offload.active, reason: offload.reason });
    }
    all
}

/// Active unless it is switched off or a TAP is plain. While it is active, the reason may name what a TAP lacks.
fn tap_offload(control: &Control, state: &DaemonState) -> api::OffloadState {
    let attachments = &state.node.attachments;
    let is_off = control.options.offload == OffloadMode::Off;
    let plain = attachments.values().find(|attachment| attachment.kind == TapKind::Plain);

    let reason = if is_off {
        "disabled by --offload off".to_owned()
    } else if let Some(plain) = plain {
        plain.reason.clone().unwrap_or_default()
    } else {
        attachments.values().find_map(|attachment| attachment.reason.clone()).unwrap_or_default()
    };
    api::OffloadState { name: "tap".to_owned(), active: !is_off && plain.is_none(), reason }
}
