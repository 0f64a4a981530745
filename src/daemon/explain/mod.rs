//! `vxmesh explain`: does what a container's program does, and watches where the packets stop. It runs on the
//! container's node. The tables say what to call and where to watch, and give the cause of a failure; what was observed
//! outweighs them. A step that could not be checked is `untried`.
//!
//! | file | contents |
//! | --- | --- |
//! | `trace`, `ingress` | lead an explanation: from a container, and from outside |
//! | `source`, `lookup`, `name` | the container; its lookup of the name; why a name has no address |
//! | `attempt`, `route`, `backends`, `publishers` | what to call, and which containers may get it |
//! | `survey`, `hosts`, `paths` | make the calls; each host's part; ping the hosts |
//! | `servers`, `interface`, `listener`, `policy`, `calls` | judge the observations, without I/O |
//! | `steps` | collects the results |

mod attempt;
mod backends;
mod calls;
mod hosts;
mod ingress;
mod interface;
mod listener;
mod lookup;
mod name;
mod paths;
mod policy;
mod publishers;
mod route;
mod servers;
mod source;
mod steps;
mod survey;
mod trace;

use std::sync::Arc;

use self::source::TraceSource;
use self::steps::StepLog;
use self::trace::PathTrace;
use super::Control;
use super::peer_query::PeerQuery;
use crate::api::probe::ProbeQuery;
use crate::api::{self, Destination, Explanation, Step, StepResult};
use crate::core::cluster::entry::NodeId;
use crate::host::error::{Error, blocking};

impl Control {
    /// Traces the path from a container on any node.
    pub(super) async fn explain(self: &Arc<Self>, request: api::Explain) -> Result<Explanation, Error> {
        request.to.parse::<Destination>().map_err(Error::invalid)?;
        let (name, node) = {
            let host = &self.lock().host;
            let mut away = host.endpoints_of_silent_nodes(self.now());
            match source::find(host, self.now(), &request.from) {
                Ok(endpoint) => (endpoint.name.clone(), host.other_node_of(endpoint)),
                Err(refusal) => {
                    let found = away.find(|(_, e)| e.name.eq_ignore_ascii_case(&request.from));
                    let (node, endpoint) = found.ok_or(refusal)?;
                    let why = format!("host {node} does not answer: start its daemon, or see `vxmesh status`");
                    return Ok(self.without_source(&endpoint.name, why));
                }
            }
        };
        let Some(node) = node else { return self.explain_here(&request).await };
        let answer = self.query_peer(&node, &PeerQuery::Explain(request)).await;
        let mut told: Explanation = match answer {
            Ok(told) => told,
            Err(why) => return Ok(self.without_source(&name, why.to_string())),
        };
        if let Some(old) = self.too_old_for_probes(&node) {
            let node_name = self.lock().host.machine.name_of(&node);
            let found = format!("{old}, which does not look into {name}, and calls one address only");
            told.steps.insert(0, Step { step: "source".to_owned(), node_name, result: StepResult::Untried, found });
        }
        Ok(told)
    }

    /// The explanation if the source container's node does not answer.
    fn without_source(&self, name: &str, why: String) -> Explanation {
        let mut steps = StepLog::new(&self.options.name);
        steps.fail("source", format!("the host of {name} gives no explanation"), why);
        steps.up_to_failure()
    }

    /// Traces the path from a local container.
    pub(super) async fn explain_here(self: &Arc<Self>, request: &api::Explain) -> Result<Explanation, Error> {
        let to = request.to.parse().map_err(Error::invalid)?;
        let source = {
            let host = &self.lock().host;
            TraceSource::of(host, source::find(host, self.now(), &request.from)?)
        };
        let source = source.ok_or_else(|| {
            Error::conflict(format!("endpoint {} is not on host {}: try again", request.from, self.options.name))
        })?;
        let mut walk = PathTrace { control: self, source, to, steps: StepLog::new(&self.options.name) };
        // A failure is already among the steps.
        let _ = walk.run().await;
        Ok(walk.steps.up_to_failure())
    }

    /// Answers a member that leads an explanation, in JSON.
    pub(super) async fn answer_probe_query(self: &Arc<Self>, peer: NodeId, query: ProbeQuery) -> Result<String, Error> {
        if let ProbeQuery::CallBack { port, protocol, addresses } = query {
            return hosts::json(self.call_back(peer, (port, protocol), addresses).await);
        }
        let control = self.clone();
        blocking(move || control.tell_about_probes(query)).await
    }
}
