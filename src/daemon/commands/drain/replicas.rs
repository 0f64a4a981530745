//! Finds out which of the endpoints to drain have a ready replica. The tables lack a container's routes, and its health
//! unless it has a service, so the hosts on its networks are asked.

use std::collections::{BTreeMap, BTreeSet};

use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{EndpointRecord, Id};

use crate::api::drain::ContainerRole;
use crate::daemon::Control;
use crate::daemon::shared::peer_query::PeerQuery;
use crate::host::error::Error;

/// Of the endpoints that are to be drained.
#[derive(Default)]
pub(super) struct ReplicaSurvey {
    /// Those that serve clients now.
    pub(super) ready: BTreeSet<Id>,
    /// Those whose clients can go to a ready replica that stays.
    pub(super) replaced: BTreeSet<Id>,
    /// Those of which the readers of Docker's API know such a replica too.
    pub(super) replaced_for_readers: BTreeSet<Id>,
    /// Those with labels of Traefik.
    pub(super) routed: BTreeSet<Id>,
    /// The networks of Docker's own that their containers are on.
    pub(super) bridges: BTreeSet<String>,
    /// Why a host has not answered. Its containers then count as healthy, and as without labels.
    pub(super) failure: Option<String>,
}

/// An endpoint, with what Docker says of its container. Other engines and hosts with 0.10 say nothing.
#[derive(Clone, Copy)]
struct Candidate<'a> {
    endpoint: &'a EndpointRecord,
    role: Option<&'a ContainerRole>,
}

/// Something that replicas on one network have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Likeness {
    Service(Id),
    /// With the [`ContainerRole::replica_set`], if that is known.
    ServiceAndLabels(Id, Option<u64>),
    Labels(u64),
    /// In lower case.
    Name(String),
    /// The same, of a container whose labels are unknown.
    NameAlone(String),
}

impl Control {
    pub(super) async fn survey_replicas(&self, drained: &[EndpointRecord]) -> ReplicaSurvey {
        let networks = drained.iter().map(|endpoint| endpoint.network).into_set();
        let hosts = self.hosts_on(&networks).into_iter().filter(|host| self.has_rotation(host));
        let answers = self.query_cluster(hosts.map(|host| self.roles_of(host, networks.clone())).collect()).await;

        let failure = answers.iter().find_map(|answer| answer.as_ref().err()).map(Error::to_string);
        let roles: Vec<ContainerRole> = answers.into_iter().flatten().flatten().collect();
        ReplicaSurvey { failure, ..survey(&self.lock().node, drained, &roles) }
    }

    /// The hosts that are up and have endpoints on `networks`, this one included.
    pub(super) fn hosts_on(&self, networks: &BTreeSet<Id>) -> BTreeSet<NodeId> {
        let mut hosts = self.live_hosts();
        let machine = &self.lock().node.machine;
        hosts.retain(|host| machine.endpoints_at(*host).any(|(_, network, ..)| networks.contains(&network)));
        hosts
    }

    async fn roles_of(&self, host: NodeId, networks: BTreeSet<Id>) -> Result<Vec<ContainerRole>, Error> {
        match self.is_own_node(host) {
            true => self.roles_here(networks).await,
            false => self.query_peer(&host, &PeerQuery::ContainerRoles { networks }).await,
        }
    }
}

fn survey(node: &NodeState, drained: &[EndpointRecord], roles: &[ContainerRole]) -> ReplicaSurvey {
    let role_of: BTreeMap<&Id, &ContainerRole> =
        roles.iter().flat_map(|role| role.endpoints.iter().map(move |id| (id, role))).into_map();
    let candidate = |endpoint| Candidate { endpoint, role: role_of.get(&endpoint.id).copied() };

    let drained_ids = drained.iter().map(|endpoint| endpoint.id).into_set();
    let networks = drained.iter().map(|endpoint| &endpoint.network).into_set();
    let on_networks = networks.into_iter().flat_map(|network| node.tables.endpoints_of(network));
    let staying = on_networks.filter(|endpoint| !drained_ids.contains(&endpoint.id)).map(candidate);
    let mut offered = BTreeSet::new();
    for replica in staying.filter(|it| it.is_ready(node)) {
        offered.extend(replica.likenesses().into_iter().map(|likeness| (replica.endpoint.network, likeness)));
    }

    let mut survey = ReplicaSurvey::default();
    for old in drained.iter().map(candidate) {
        let id = old.endpoint.id;
        let is_offered = |likeness| offered.contains(&(old.endpoint.network, likeness));
        survey.ready.extend(old.is_ready(node).then_some(id));
        survey.replaced.extend(old.wanted_likenesses().into_iter().any(is_offered).then_some(id));

        if let Some(role) = old.role {
            survey.replaced_for_readers.extend(is_offered(Likeness::Labels(role.replica_set)).then_some(id));
            survey.routed.extend(role.has_routes.then_some(id));
            survey.bridges.extend(role.bridges.iter().cloned());
        }
    }
    survey
}

impl Candidate<'_> {
    fn is_ready(self, node: &NodeState) -> bool {
        let (tables, endpoint) = (&node.tables, self.endpoint);
        let service = self.service().and_then(|id| tables.get_service(&id));
        tables.takes_new_clients(endpoint)
            && tables.is_made(endpoint)
            && !tables.host_state(endpoint).is_down()
            && service.is_none_or(|service| endpoint.takes_flows(service))
            && self.role.is_none_or(|role| role.is_healthy)
    }

    /// All by which it can count as another's replica.
    fn likenesses(self) -> Vec<Likeness> {
        let replica_set = self.role.map(|role| role.replica_set);
        let mut all: Vec<Likeness> = self.names().map(Likeness::Name).collect();
        match replica_set {
            Some(set) => all.push(Likeness::Labels(set)),
            None => all.extend(self.names().map(Likeness::NameAlone)),
        }
        if let Some(service) = self.service() {
            all.extend([Likeness::Service(service), Likeness::ServiceAndLabels(service, replica_set)]);
        }
        all
    }

    /// A container with any one of these can take all of this one's clients, whichever way they come.
    fn wanted_likenesses(self) -> Vec<Likeness> {
        match (self.service(), self.role) {
            (Some(service), Some(role)) if role.has_routes => {
                [Some(role.replica_set), None].map(|set| Likeness::ServiceAndLabels(service, set)).into()
            }
            (Some(service), _) => vec![Likeness::Service(service)],
            // Two projects may each have an `app`, so a shared name proves nothing where the labels can tell.
            (None, Some(role)) if role.is_of_compose || role.has_routes => {
                self.names().map(Likeness::NameAlone).chain([Likeness::Labels(role.replica_set)]).collect()
            }
            (None, _) => self.names().map(Likeness::Name).collect(),
        }
    }

    fn service(self) -> Option<Id> {
        self.endpoint.service.as_ref().map(|membership| membership.service)
    }

    fn names(self) -> impl Iterator<Item = String> {
        self.endpoint.names().map(|name| name.to_ascii_lowercase())
    }
}
