//! `vxmesh explain`: does what a container's program does, and watches where the packets stop. It runs on the
//! container's node. The tables say what to call and where to watch, and give the cause of a failure; what was observed
//! outweighs them. A step that could not be checked is `untried`.
//!
//! | file | contents |
//! | --- | --- |
//! | `trace`, `ingress`, `outside_client` | lead an explanation: for a container, a published port, a client outside |
//! | `source`, `lookup`, `name` | the container; its lookup of the name; why a name has no address |
//! | `attempt`, `route`, `multicast`, `backends`, `publishers` | what to call, and which containers may get it |
//! | `survey`, `hosts`, `paths` | make the calls; each host's part; ping the hosts |
//! | `servers`, `interface`, `listener`, `policy`, `calls` | judge the observations, without I/O |
//! | `server_names` | refusals for a TLS server name or an HTTP host |
//! | `rule_fix`, `rule_peers`, `remedy` | the changes of rules that end a refusal; their targets; their command |
//! | `owners` | the dead host that still holds a name or a port |
//! | `rivals` | who gets a name or a port while its container is stopped |
//! | `steps` | collects the results |

mod attempt;
mod backends;
mod calls;
mod hosts;
mod ingress;
mod interface;
mod listener;
mod lookup;
mod multicast;
mod name;
mod outside_client;
mod owners;
mod paths;
mod policy;
mod publishers;
mod remedy;
mod rivals;
mod route;
mod rule_fix;
mod rule_peers;
mod server_names;
mod servers;
mod source;
mod steps;
mod survey;
mod trace;

use std::net::IpAddr;
use std::sync::Arc;

use vxmesh_controlplane::cluster::entry::NodeId;

use self::source::TraceSource;
use self::steps::{StepKind, StepLog};
use self::trace::PathTrace;
use super::names;
use crate::api::probe::ProbeQuery;
use crate::api::{self, Destination, Explanation, Step, StepResult};
use crate::daemon::Control;
use crate::daemon::shared::peer_query::PeerQuery;
use crate::host::error::Error;
use crate::host::thread_pools::blocking;

/// Where the container is from which an explanation starts.
enum SourceLocation {
    Here,
    OtherNode {
        container: String,
        node: NodeId,
    },
    /// Its node does not answer, which `problem` tells the user.
    SilentNode {
        container: String,
        problem: String,
    },
}

impl Control {
    /// Answers `explain`: traces, step by step, the path from the container or service `request.from` to `request.to`.
    pub(in crate::daemon) async fn explain(self: &Arc<Self>, request: api::Explain) -> Result<Explanation, Error> {
        // Reject a malformed destination before another node is asked.
        let to = request.to.parse::<Destination>().map_err(Error::invalid)?;

        let chosen = self.choose_endpoint(&request.from).ok();
        if chosen.is_none()
            && let Ok(client) = request.from.parse::<IpAddr>()
        {
            return outside_client::explain(self, client.to_canonical(), &to).await;
        }
        let Some((choice, from)) = chosen.and_then(|chosen| Some((chosen.choice()?, chosen.id))) else {
            return self.explain_from_container(request).await;
        };

        // By its id, since the backend's host might choose another one.
        let mut explanation = self.explain_from_container(api::Explain { from, ..request }).await?;
        let step = StepKind::Source.name().to_owned();
        let row = Step { step, node_name: self.options.name.clone(), result: StepResult::Ok, found: choice };
        explanation.steps.insert(0, row);
        Ok(explanation)
    }

    /// Answers an `explain` whose source is a container on any host. Only the container's own node can trace its path,
    /// so the request is forwarded if that is another one.
    async fn explain_from_container(self: &Arc<Self>, request: api::Explain) -> Result<Explanation, Error> {
        let (container, source_node) = match self.locate_source(&request.from)? {
            SourceLocation::Here => return self.explain_here(&request).await,
            SourceLocation::OtherNode { container, node } => (container, node),
            // A silent host is an answer to the user's question, so it gives an explanation, not an error.
            SourceLocation::SilentNode { container, problem } => return Ok(self.without_source(&container, problem)),
        };

        let answer = self.query_peer(&source_node, &PeerQuery::Explain(request)).await;
        Ok(answer.unwrap_or_else(|why| self.without_source(&container, why.to_string())))
    }

    /// Finds the node of the container that the user has named as `from`.
    fn locate_source(&self, from: &str) -> Result<SourceLocation, Error> {
        let state = self.lock();
        let node = &state.node;
        let refusal = match names::resolve(self, &state, from) {
            Ok(names::NamedEndpoint { endpoint, .. }) => {
                let Some(other_node) = node.other_node_of(endpoint) else { return Ok(SourceLocation::Here) };
                return Ok(SourceLocation::OtherNode { container: endpoint.name.clone(), node: other_node });
            }
            Err(refusal) => refusal,
        };

        // The tables omit the containers of nodes that do not answer.
        let mut on_silent_nodes = node.endpoints_of_silent_nodes(self.now());
        let named = on_silent_nodes.find(|(_, endpoint)| endpoint.name.eq_ignore_ascii_case(from));
        let (host, endpoint) = named.ok_or(refusal)?;
        let problem = format!("host {host} does not answer: start its daemon, or see `vxmesh status`");
        Ok(SourceLocation::SilentNode { container: endpoint.name.clone(), problem })
    }

    /// The explanation if the source container's node does not answer.
    fn without_source(&self, name: &str, why: String) -> Explanation {
        let mut steps = StepLog::new(&self.options.name);
        steps.fail(StepKind::Source, format!("cannot get an explanation from the host that runs {name}"), why);
        steps.up_to_failure()
    }

    /// Traces the path from a local container.
    pub(in crate::daemon) async fn explain_here(
        self: &Arc<Self>,
        request: &api::Explain,
    ) -> Result<Explanation, Error> {
        let to = request.to.parse().map_err(Error::invalid)?;
        let source = {
            let state = self.lock();
            TraceSource::of(&state.node, names::resolve(self, &state, &request.from)?.endpoint)
        };
        let source = source.ok_or_else(|| {
            Error::conflict(format!("endpoint {} is not on host {}: try again", request.from, self.options.name))
        })?;

        let steps = StepLog::new(&self.options.name);
        let mut trace = PathTrace { control: self, source, to, steps, is_resolved_by_vxmesh: false };
        // A failure is already among the steps.
        let _ = trace.run().await;
        remedy::add(self, &mut trace.steps).await;
        Ok(trace.steps.up_to_failure())
    }

    /// Answers a member that leads an explanation, in JSON.
    pub(in crate::daemon) async fn answer_probe_query(
        self: &Arc<Self>,
        peer: NodeId,
        query: ProbeQuery,
    ) -> Result<String, Error> {
        if let ProbeQuery::CallBack { port, protocol, addresses } = query {
            return hosts::json(self.call_back(peer, (port, protocol), addresses).await);
        }
        let control = self.clone();
        blocking(move || control.answer_local_probe_query(query)).await
    }
}
