//! Tells whether the published ports are as the last reconciliation has left them. With thousands of ports, that takes
//! tens of milliseconds, which an unrelated attach must not pay.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use ipnet::IpNet;

use super::docker_user::families_with_docker_egress;
use crate::daemon::shared::state::DaemonShared;

/// Just below the interval of the edge's job, so that each of its rounds retries and checks everything.
const SETTLED_TIME: Duration = Duration::from_millis(900);

/// What the ports, the host's routes and the rules of DOCKER-USER must follow at once, besides the host's addresses.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PortInputs {
    published_version: u64,
    host_subnets: BTreeSet<IpNet>,
    has_docker_egress: [bool; 2],
}

impl PortInputs {
    pub(super) fn read(shared: &DaemonShared) -> PortInputs {
        let state = shared.lock();
        PortInputs {
            published_version: state.node.tables.published_version(),
            host_subnets: state.node.tables.host_subnets(),
            has_docker_egress: families_with_docker_egress(&state),
        }
    }
}

/// A complete reconciliation: when it began, and with which inputs.
#[derive(Debug)]
pub(super) struct SettledPorts {
    pub(super) began: Instant,
    pub(super) inputs: PortInputs,
}

impl SettledPorts {
    pub(super) fn holds_for(&self, inputs: &PortInputs) -> bool {
        self.inputs == *inputs && self.began.elapsed() < SETTLED_TIME
    }
}
