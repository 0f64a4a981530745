//! The loss rate of data paths, and the other details of nodes, as the API shows them.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::cluster::state::{ClusterState, ProbeDirection};
use vxmesh_controlplane::compact::CollectBTree;

use super::protection;
use super::verbs::find_node;
use crate::api;
use crate::daemon::Control;
use crate::host::error::Error;

const PING_LOSS_PROBES: usize = 25;

impl Control {
    pub(in crate::daemon) fn nodes_with_loss(&self) -> Vec<api::NodeDetails> {
        let nodes = self.cluster().nodes;
        self.with_loss(nodes)
    }

    pub(in crate::daemon) fn node_with_loss(&self, reference: &str) -> Result<api::NodeDetails, Error> {
        let node = self.node(reference)?;
        Ok(self.with_loss(vec![node]).remove(0))
    }

    fn with_loss(&self, nodes: Vec<api::Node>) -> Vec<api::NodeDetails> {
        let machine = &self.lock().node.machine;
        let lossy = machine.data_peers().filter_map(|id| Some((id, loss_of(machine, &id)?)));
        let lossy: Vec<(String, api::ProbeLoss)> = lossy.map(|(id, loss)| (id.to_string(), loss)).collect();
        let away: Vec<String> = machine.excused().map(|id| id.to_string()).collect();
        let protections = machine.protections().into_iter().map(|(id, it)| (id.to_string(), protection::view(it)));
        let mut protections: BTreeMap<String, api::FrameProtection> = protections.into_map();

        let mut details = Vec::new();
        for node in nodes {
            let loss = lossy.iter().find(|(id, _)| *id == node.id).map(|(_, loss)| *loss);
            let protection = protections.remove(&node.id);
            details.push(api::NodeDetails { away: away.contains(&node.id), node, loss, protection });
        }
        details
    }

    /// Sends probes of its own, since a path without a common network has no regular ones.
    pub(in crate::daemon) async fn ping_with_loss(&self, reference: &str) -> Result<api::PingDetails, Error> {
        let ping = self.ping(reference).await?;
        if ping.data_there.is_none() && ping.data_back.is_none() {
            return Ok(api::PingDetails { ping, loss: None });
        }

        let id = find_node(&self.lock(), reference)?;
        let answers = join_all((0..PING_LOSS_PROBES).map(|_| self.probe_once(&id, ProbeDirection::Echo, 0))).await;
        let lost = answers.iter().filter(|answer| answer.is_none()).count();

        // These probes are short and leave together, so they miss a loss in bursts or by size.
        let lasting = self.lock().node.machine.lasting_loss(&id);
        let percent = lasting.unwrap_or((100 * lost / PING_LOSS_PROBES) as u8);
        let loss = api::ProbeLoss { percent, lasting: lasting.is_some() };
        Ok(api::PingDetails { ping, loss: Some(loss) })
    }
}

fn loss_of(machine: &ClusterState, id: &NodeId) -> Option<api::ProbeLoss> {
    let percent = machine.data_path(id)?.loss.percent;
    if percent == 0 {
        return None;
    }
    Some(api::ProbeLoss { percent, lasting: machine.lasting_loss(id).is_some() })
}
