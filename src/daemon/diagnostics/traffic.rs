//! `vxmesh top` and `vxmesh flows`: queries all nodes concurrently, and merges their responses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::de::DeserializeOwned;
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::compact::{CollectBTree, OrderBy};

use super::stand_ins::name_real_clients;
use crate::api;
use crate::api::conditions::FlowConditions;
use crate::daemon::Control;
use crate::daemon::components::observer::{
    HostList, LinkFolding, TrafficObserver, explain_unknown, join_refused_flows, join_refused_links,
};
use crate::daemon::shared::peer_query::PeerQuery;
use crate::host::error::Error;
use crate::host::thread_pools::blocking;

/// The limit on the links of a response.
const MAX_CLUSTER_LINKS: usize = 4000;
/// The links that all hosts together are asked for, and the fewest that one is.
const MAX_GATHERED_LINKS: usize = 20_000;
const MIN_HOST_LINKS: usize = 200;

struct NodeResponse<T> {
    node: NodeId,
    name: String,
    answer: T,
}

/// The number of the last item that a client has seen from each node; `None` in its first request.
struct ListCursors(Option<BTreeMap<String, u64>>);

impl ListCursors {
    /// Takes the cursors out of a client's query.
    fn take_from(query: &mut api::FlowQuery) -> Result<ListCursors, Error> {
        match query.after.take() {
            Some(text) => Ok(ListCursors(Some(read_cursors(&text)?))),
            None => Ok(ListCursors(None)),
        }
    }

    /// A node without a cursor has joined since the last request: fetch all that it has.
    fn after(&self, node: &NodeId) -> Option<u64> {
        self.0.as_ref().map(|all| all.get(&cursor_key(node)).map_or(0, |at| *at))
    }
}

impl Control {
    /// The traffic of all hosts.
    pub(in crate::daemon) async fn traffic(
        self: &Arc<Self>,
        query: api::TrafficQuery,
    ) -> Result<api::TrafficReport, Error> {
        let hosts = self.lock().node.machine.replica().others().count() + 1;
        let max_links = (MAX_GATHERED_LINKS / hosts).max(MIN_HOST_LINKS);

        let local_query = query.clone();
        let (responses, missing) =
            self.ask_all(move |observer| Ok(observer.traffic(&local_query, max_links)), &|_| {
                PeerQuery::TrafficReport { query: query.clone(), max_links }
            })
            .await?;

        let away = self.away_among(&missing);
        blocking(move || Ok(api::TrafficReport { missing, away, ..merge_traffic(&query, responses) })).await
    }

    /// Lists the connections that match `query`, gathered from all hosts. A client that polls sends a cursor for each
    /// host, and gets only the newer connections. The result's `coverage` says what the list lacks.
    pub(in crate::daemon) async fn flows(self: &Arc<Self>, mut query: api::FlowQuery) -> Result<api::FlowList, Error> {
        let cursors = ListCursors::take_from(&mut query)?;
        let conditions = FlowConditions::new(&query).map_err(Error::invalid)?;

        let me = self.lock().node.machine.me();
        let local_query = query.clone();
        let local_cursor = cursors.after(&me);
        let (mut responses, missing) = self
            .ask_all(move |observer| observer.flows(&local_query, local_cursor), &|peer| PeerQuery::FlowList {
                query: query.clone(),
                after: cursors.after(peer),
            })
            .await?;

        for NodeResponse { name, answer, .. } in &mut responses {
            for item in &mut answer.items {
                item.flow.node_name.clone_from(name);
            }
        }

        let (mut flows, coverage) =
            self.merge_lists(conditions, cursors, responses, missing, |item| &item.flow.time).await?;
        // A connection that an ingress rule has refused is reported by the hosts of both ends: make one line of the
        // two.
        join_refused_flows(&mut flows);

        let control = self.clone();
        blocking(move || {
            name_real_clients(&control.shared.dataplane, &mut flows);
            Ok(api::FlowList { flows, coverage })
        })
        .await
    }

    /// Lists the containers' DNS queries that match `query`, gathered from all hosts. A client that polls sends a
    /// cursor for each host, and gets only the newer queries. The result's `coverage` says what the list lacks.
    pub(in crate::daemon) async fn dns_queries(
        self: &Arc<Self>,
        mut query: api::FlowQuery,
    ) -> Result<api::DnsQueryList, Error> {
        let cursors = ListCursors::take_from(&mut query)?;
        let conditions = FlowConditions::new(&query).map_err(Error::invalid)?;
        if conditions.has_transport() {
            return Err(Error::invalid(
                "DNS queries cannot be filtered by port or protocol: specify names only".to_owned(),
            ));
        }

        let me = self.lock().node.machine.me();
        let local_query = query.clone();
        let local_cursor = cursors.after(&me);
        let (mut responses, missing) =
            self.ask_all(move |observer| observer.dns_queries(&local_query, local_cursor), &|peer| {
                PeerQuery::DnsQueries { query: query.clone(), after: cursors.after(peer) }
            })
            .await?;

        for NodeResponse { name, answer, .. } in &mut responses {
            for item in &mut answer.items {
                item.node_name.clone_from(name);
            }
        }

        let (queries, mut coverage) =
            self.merge_lists(conditions, cursors, responses, missing, |item| &item.time).await?;
        // The client takes `unknown_names` for mistakes in its filter. But the filters `to` and `endpoint` also match
        // the domain that was looked up, which can be any name, so these become warnings.
        if query.to.is_some() || query.endpoint.is_some() {
            coverage.warnings.append(&mut coverage.unknown_names);
        }
        Ok(api::DnsQueryList { queries, coverage })
    }

    /// What the containers that `client` selects by name, network or label have called so far, on all hosts.
    pub(in crate::daemon) async fn calls(self: &Arc<Self>, client: api::FlowQuery) -> Result<api::Calls, Error> {
        let local_query = client.clone();
        let (responses, missing) =
            self.ask_all(move |observer| observer.calls(&local_query), &|_| PeerQuery::Calls(client.clone())).await?;

        let is_complete = responses.iter().all(|response| response.answer.is_complete);
        let calls: BTreeSet<api::Call> = responses.into_iter().flat_map(|response| response.answer.calls).into_set();
        Ok(api::Calls { calls: calls.into_iter().collect(), is_complete, missing })
    }

    /// Merges the hosts' lists of connections or DNS queries into one, ordered by `time`, and keeps the latest
    /// `conditions.max` items. `missing` are the hosts that have not answered.
    ///
    /// Also returns the list's coverage: what it lacks, and the cursors for the client's next request. A cursor is the
    /// number of the last item that the client has from one host.
    async fn merge_lists<T>(
        &self,
        conditions: FlowConditions,
        ListCursors(previous_cursors): ListCursors,
        responses: Vec<NodeResponse<HostList<T>>>,
        missing: Vec<api::MissingNode>,
        time: fn(&T) -> &String,
    ) -> Result<(Vec<T>, api::ListCoverage), Error> {
        let is_first_request = previous_cursors.is_none();
        let mut cursors = previous_cursors.unwrap_or_default();
        // `away` are those missing hosts that are known to be online only at times, which is no fault.
        let away = self.away_among(&missing);
        let mut coverage = api::ListCoverage { missing, away, ..Default::default() };

        let seen = filter_terms_seen(&conditions, &responses);
        let mut items = Vec::new();
        for NodeResponse { node, answer, .. } in responses {
            items.extend(answer.items);
            coverage.left_out = coverage.left_out.saturating_add(answer.left_out);
            coverage.warnings.extend(answer.warnings);
            cursors.insert(cursor_key(&node), answer.next);
        }
        coverage.next = write_cursors(&cursors);

        items.order_by(|a, b| time(a).cmp(time(b)));
        let excess = items.len().saturating_sub(conditions.max);
        items.drain(..excess);
        coverage.left_out = coverage.left_out.saturating_add(excess as u64);

        // A name in the user's filter that no host has seen in traffic may be a typo. Say so, but not at each poll.
        if is_first_request && seen.contains(&false) {
            coverage = self.add_unknown_names(coverage, conditions, seen).await?;
        }
        Ok((items, coverage))
    }

    /// Adds a sentence to `coverage` for each selector of `conditions` that the cluster does not have, and that no host
    /// has `seen` in traffic.
    async fn add_unknown_names(
        &self,
        mut coverage: api::ListCoverage,
        conditions: FlowConditions,
        seen: Vec<bool>,
    ) -> Result<api::ListCoverage, Error> {
        let observer = self.observer.clone();
        blocking(move || {
            observer.with_directory(|directory| explain_unknown(directory, &conditions, &seen, &mut coverage));
            Ok(coverage)
        })
        .await
    }

    /// The names of the missing hosts that are intermittent and away.
    fn away_among(&self, missing: &[api::MissingNode]) -> Vec<String> {
        let machine = &self.lock().node.machine;
        let names = machine.excused().map(|id| machine.name_of(&id));
        names.filter(|name| missing.iter().any(|node| node.node_name == *name)).collect()
    }

    /// Asks all hosts at once about the traffic that they have recorded. `ask_here` reads this host's records, and
    /// `query_for` builds the request for each other member. Returns the responses, and the nodes that have failed or
    /// not answered in time.
    async fn ask_all<T: DeserializeOwned + Send + 'static>(
        &self,
        ask_here: impl FnOnce(&TrafficObserver) -> Result<T, Error> + Send + 'static,
        query_for: &(dyn Fn(&NodeId) -> PeerQuery + Sync),
    ) -> Result<(Vec<NodeResponse<T>>, Vec<api::MissingNode>), Error> {
        let (me, peers): (NodeId, Vec<(NodeId, String)>) = {
            let machine = &self.lock().node.machine;
            (machine.me(), machine.replica().others().map(|node| (node, machine.name_of(&node))).collect())
        };
        let mut calls = Vec::new();
        for (peer, _) in &peers {
            calls.push(async move { self.query_peer(peer, &query_for(peer)).await });
        }

        let observer = self.observer.clone();
        let (own_answer, answers) = tokio::join!(blocking(move || ask_here(&observer)), self.query_cluster(calls));

        let own_name = self.options.name.clone();
        let mut responses = vec![NodeResponse { node: me, name: own_name, answer: own_answer? }];
        let mut missing = Vec::new();
        for ((node, name), answer) in peers.into_iter().zip(answers) {
            match answer {
                Ok(answer) => responses.push(NodeResponse { node, name, answer }),
                Err(why) => missing.push(api::MissingNode { node_name: name, reason: why.to_string() }),
            }
        }
        missing.order_by(|a, b| a.node_name.cmp(&b.node_name));
        Ok((responses, missing))
    }
}

/// For each name, subnet or label in the user's filter, whether any host has seen it in traffic. All hosts list them in
/// the order of `conditions.selectors()`.
fn filter_terms_seen<T>(conditions: &FlowConditions, responses: &[NodeResponse<HostList<T>>]) -> Vec<bool> {
    let mut seen: Vec<bool> = conditions.selectors().map(|_| false).collect();
    for response in responses {
        for (seen_anywhere, seen_there) in seen.iter_mut().zip(&response.answer.seen) {
            *seen_anywhere |= *seen_there;
        }
    }
    seen
}

/// Joins the hosts' traffic reports into one, with at most [`MAX_CLUSTER_LINKS`] links. A link is a row with the
/// traffic between two parties. Blocks.
fn merge_traffic(query: &api::TrafficQuery, responses: Vec<NodeResponse<api::TrafficReport>>) -> api::TrafficReport {
    let mut all = api::TrafficReport::default();
    for NodeResponse { name, mut answer, .. } in responses {
        // Believe a host only about its own containers, and about links with an end on it.
        confine_to_node(&mut answer, &name);
        if query.no_links {
            answer.links.clear();
        }

        all.containers.extend(answer.containers);
        all.links.extend(answer.links);
        all.warnings.extend(answer.warnings);
        all.folded_links = all.folded_links.saturating_add(answer.folded_links);
    }

    all.containers.order_by(|a, b| a.traffic.order().cmp(&b.traffic.order()));

    // The hosts of both ends report what an ingress rule has refused: make one row of the two.
    join_refused_links(&mut all.links);

    // If there are too many rows, merge (fold) some into rows with less detail.
    let focus = query.focus.as_deref().unwrap_or_default();
    let folded = LinkFolding { max_links: MAX_CLUSTER_LINKS, focus, host: None }.apply(&mut all.links);
    api::TrafficReport { folded_links: all.folded_links.saturating_add(folded), ..all }
}

/// A node may report only its own containers, and only links with an end on that node.
fn confine_to_node(report: &mut api::TrafficReport, name: &str) {
    for container in &mut report.containers {
        container.traffic.container.node_name = Some(name.to_owned());
    }
    report.links.retain(|details| {
        let ends = [&details.link.source, &details.link.destination];
        ends.iter().any(|party| party.node_name.as_deref() == Some(name))
    });
}

/// A node's key in the cursor [`api::ListCoverage::next`].
fn cursor_key(node: &NodeId) -> String {
    format!("{:.12}", node.to_string())
}

fn write_cursors(cursors: &BTreeMap<String, u64>) -> String {
    let parts: Vec<String> = cursors.iter().map(|(node, at)| format!("{node}-{at}")).collect();
    parts.join(".")
}

/// Parses a cursor into the number of the last connection seen from each node.
fn read_cursors(text: &str) -> Result<BTreeMap<String, u64>, Error> {
    let cursors: Option<_> = text.split('.').map(read_cursor).collect();
    cursors.ok_or_else(|| {
        Error::invalid(format!("{text:?} is not a valid cursor: use the `next` field of a previous response"))
    })
}

fn read_cursor(part: &str) -> Option<(String, u64)> {
    let (node, at) = part.split_once('-')?;
    Some((node.to_owned(), at.parse().ok()?))
}
