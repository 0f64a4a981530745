//! `vxmesh explain`: traces the path from a container to a destination, step by step. It runs on the container's node,
//! which has the DNS view, the egress rules and the data paths that apply. Listening sockets are queried from the
//! destination's node.
//!
//! | file | contents |
//! | --- | --- |
//! | `source` | the container and its networks |
//! | `name`, `route`, `listener` | one step each, without I/O |
//! | `trace` | runs the steps in order, with pings, peer queries and a TCP connect |
//! | `steps` | collects the results |

mod listener;
mod name;
mod route;
mod source;
mod steps;
mod trace;

use std::sync::Arc;

use self::source::TraceSource;
use self::steps::StepLog;
use self::trace::PathTrace;
use super::Control;
use super::peer_query::PeerQuery;
use crate::api::{self, Destination, Explanation};
use crate::host::error::Error;

impl Control {
    /// Traces the path from a container on any node.
    pub(super) async fn explain(self: &Arc<Self>, request: api::Explain) -> Result<Explanation, Error> {
        request.to.parse::<Destination>().map_err(Error::invalid)?;
        let (name, node) = {
            let host = &self.lock().host;
            let mut away = host.away_endpoints(self.now());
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
        Ok(answer.unwrap_or_else(|why| self.without_source(&name, why.to_string())))
    }

    /// The explanation if the source container's node does not answer.
    fn without_source(&self, name: &str, why: String) -> Explanation {
        let mut steps = self.step_log();
        steps.fail("source", format!("the host of {name} gives no explanation"), why);
        steps.explanation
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
        let mut walk = PathTrace { control: self, source, to, steps: self.step_log() };
        // A failure is already recorded as the last step.
        let _ = walk.run().await;
        Ok(walk.steps.explanation)
    }

    fn step_log(&self) -> StepLog {
        StepLog { here: self.options.name.clone(), explanation: Explanation::default() }
    }
}
