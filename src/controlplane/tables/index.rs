//! The endpoint records, with indexes. What runs for each change, or each second, must not visit all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;
use std::net::IpAddr;
use std::sync::Arc;

use foldhash::fast::FixedState;
use vxmesh_datapath::core::collections::ranked_map::RankedMap;
use vxmesh_datapath::core::collections::sorted_list::SortedList;
use vxmesh_datapath::core::collections::work;

use super::{EndpointLocation, EndpointRecord, Id};

/// The endpoints of one network by address. A clone is a cheap snapshot.
pub type EndpointsByAddress = RankedMap<IpAddr, Arc<EndpointRecord>>;

/// All endpoints, also those of silent hosts. Each list is ordered by id.
#[derive(Debug)]
pub(super) struct EndpointIndex {
    seed: u64,
    by_id: SortedList<Arc<EndpointRecord>>,
    /// Service ids, paired with their endpoints' ids. The service may be unknown.
    backends: BTreeSet<(Id, Id)>,
    here: BTreeMap<Id, Arc<EndpointRecord>>,
    /// Endpoints that publish ports.
    publishers: BTreeSet<Id>,
    /// Only networks that have endpoints. The network may be unknown.
    networks: BTreeMap<Id, NetworkEndpoints>,
    /// Networks, paired with a hash that the names of several endpoints have.
    name_conflicts: BTreeSet<(Id, u32)>,
}

#[derive(Debug)]
struct NetworkEndpoints {
    by_id: SortedList<Arc<EndpointRecord>>,
    /// By the hash of the name in lower case. A copy of the name would take several times the memory.
    by_name: SortedList<(u32, Arc<EndpointRecord>)>,
    by_address: EndpointsByAddress,
    /// The number of endpoints by VTEP, and by whether they are silent.
    vteps: BTreeMap<(IpAddr, bool), u32>,
}

impl NetworkEndpoints {
    fn new(seed: u64) -> NetworkEndpoints {
        NetworkEndpoints {
            by_id: SortedList::default(),
            by_name: SortedList::default(),
            by_address: RankedMap::new(seed),
            vteps: BTreeMap::new(),
        }
    }

    /// `hash` is that of the endpoint's name.
    fn insert(&mut self, endpoint: &Arc<EndpointRecord>, hash: u32) {
        let id = endpoint.id;
        self.by_id.insert(endpoint.clone(), |other| other.id.cmp(&id));
        self.by_name.insert((hash, endpoint.clone()), |(its_hash, other)| (*its_hash, other.id).cmp(&(hash, id)));

        for ip in &endpoint.addresses {
            self.by_address.claim(*ip, rank(endpoint), endpoint.clone());
        }
        if let EndpointLocation::Vtep(vtep) = endpoint.holder {
            *self.vteps.entry((vtep, endpoint.silent)).or_default() += 1;
        }
    }

    /// Undoes [`NetworkEndpoints::insert`].
    fn remove(&mut self, endpoint: &Arc<EndpointRecord>, hash: u32) {
        let id = endpoint.id;
        self.by_id.remove(|other| other.id.cmp(&id));
        self.by_name.remove(|(its_hash, other)| (*its_hash, other.id).cmp(&(hash, id)));

        for ip in &endpoint.addresses {
            self.by_address.withdraw(*ip, rank(endpoint), endpoint.clone());
        }
        if let EndpointLocation::Vtep(vtep) = endpoint.holder
            && let Some(count @ 2..) = self.vteps.remove(&(vtep, endpoint.silent))
        {
            self.vteps.insert((vtep, endpoint.silent), count - 1);
        }
    }

    /// Whether a VTEP has endpoints here, silent or not.
    fn has_vtep(&self, vtep: IpAddr) -> bool {
        self.vteps.range((vtep, false)..=(vtep, true)).next().is_some()
    }

    fn with_hash(&self, hash: u32) -> impl Iterator<Item = &EndpointRecord> {
        self.by_name.equal_range(move |(other, _)| other.cmp(&hash)).map(|(_, endpoint)| visit(endpoint))
    }
}

fn visit(endpoint: &Arc<EndpointRecord>) -> &EndpointRecord {
    work::count(1);
    endpoint
}

/// Decides between endpoints that claim one address or MAC. The lowest wins: a local endpoint, then one of a host that
/// answers, then the lower id.
pub(super) fn rank(endpoint: &EndpointRecord) -> u32 {
    let class = if endpoint.holder == EndpointLocation::Here { 0 } else { 1 + u32::from(endpoint.silent) };
    let [a, b, c, d, ..] = endpoint.id.0;
    class << 30 | u32::from_be_bytes([a, b, c, d]) >> 2
}

impl EndpointIndex {
    pub(super) fn new(seed: u64) -> EndpointIndex {
        EndpointIndex {
            seed,
            by_id: SortedList::default(),
            backends: BTreeSet::new(),
            here: BTreeMap::new(),
            publishers: BTreeSet::new(),
            networks: BTreeMap::new(),
            name_conflicts: BTreeSet::new(),
        }
    }

    pub(super) fn get(&self, id: &Id) -> Option<&EndpointRecord> {
        work::count(1);
        self.by_id.get(|endpoint| endpoint.id.cmp(id)).map(|endpoint| &**endpoint)
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &EndpointRecord> {
        self.by_id.iter().map(visit)
    }

    pub(super) fn of_service(&self, service: &Id) -> impl Iterator<Item = &EndpointRecord> {
        let pairs = self.backends.range((*service, Id::FIRST)..=(*service, Id::LAST));
        pairs.filter_map(|(_, id)| self.get(id))
    }

    pub(super) fn of_network(&self, network: Id) -> impl Iterator<Item = &EndpointRecord> {
        self.networks.get(&network).into_iter().flat_map(|on| on.by_id.iter()).map(visit)
    }

    pub(super) fn here(&self) -> impl Iterator<Item = &Arc<EndpointRecord>> {
        self.here.values().inspect(|_| work::count(1))
    }

    pub(super) fn publishers(&self) -> impl Iterator<Item = &EndpointRecord> {
        self.publishers.iter().filter_map(|id| self.get(id))
    }

    /// The endpoints of a network with this name, in any case.
    pub(super) fn named(&self, network: Id, name: &str) -> Vec<&EndpointRecord> {
        let alike = self.with_hash(network, self.hash_of(name));
        alike.filter(|endpoint| endpoint.name.eq_ignore_ascii_case(name)).collect()
    }

    /// Includes all endpoints that have the name of another one on their network, in any case.
    pub(super) fn possible_name_conflicts(&self) -> impl Iterator<Item = &EndpointRecord> {
        self.name_conflicts.iter().flat_map(|(network, hash)| self.with_hash(*network, *hash))
    }

    pub(super) fn by_address(&self, network: &Id) -> Option<&EndpointsByAddress> {
        self.networks.get(network).map(|on| &on.by_address)
    }

    /// The VTEPs with endpoints of a network, each with whether these are silent.
    pub(super) fn vteps(&self, network: Id) -> impl Iterator<Item = (IpAddr, bool)> {
        self.networks.get(&network).into_iter().flat_map(|on| on.vteps.keys().copied())
    }

    pub(super) fn has_vtep(&self, network: Id, vtep: IpAddr) -> bool {
        self.networks.get(&network).is_some_and(|on| on.has_vtep(vtep))
    }

    pub(super) fn networks_at(&self, vtep: IpAddr) -> impl Iterator<Item = &Id> {
        self.networks.iter().filter(move |(_, network)| network.has_vtep(vtep)).map(|(id, _)| id)
    }

    fn with_hash(&self, network: Id, hash: u32) -> impl Iterator<Item = &EndpointRecord> {
        self.networks.get(&network).into_iter().flat_map(move |on| on.with_hash(hash))
    }

    fn hash_of(&self, name: &str) -> u32 {
        FixedState::with_seed(self.seed).hash_one(name.to_ascii_lowercase()) as u32
    }

    /// Adds an endpoint, or replaces its record.
    pub(super) fn insert(&mut self, endpoint: EndpointRecord) {
        self.remove(&endpoint.id);
        let id = endpoint.id;
        let hash = self.hash_of(&endpoint.name);
        let endpoint = Arc::new(endpoint);

        if let Some(membership) = &endpoint.service {
            self.backends.insert((membership.service, id));
        }
        if !endpoint.published.is_empty() {
            self.publishers.insert(id);
        }
        if endpoint.holder == EndpointLocation::Here {
            self.here.insert(id, endpoint.clone());
        }

        let network = self.networks.entry(endpoint.network).or_insert_with(|| NetworkEndpoints::new(self.seed));
        if network.with_hash(hash).next().is_some() {
            self.name_conflicts.insert((endpoint.network, hash));
        }
        network.insert(&endpoint, hash);
        self.by_id.insert(endpoint, |other| other.id.cmp(&id));
    }

    /// Removes an endpoint from all indexes. Returns whether there was a record.
    pub(super) fn remove(&mut self, id: &Id) -> bool {
        let Some(endpoint) = self.by_id.remove(|other| other.id.cmp(id)) else { return false };
        let hash = self.hash_of(&endpoint.name);

        if let Some(membership) = &endpoint.service {
            self.backends.remove(&(membership.service, *id));
        }
        self.here.remove(id);
        self.publishers.remove(id);

        let Some(network) = self.networks.get_mut(&endpoint.network) else { return true };
        network.remove(&endpoint, hash);
        // A conflict takes two names.
        if network.with_hash(hash).nth(1).is_none() {
            self.name_conflicts.remove(&(endpoint.network, hash));
        }
        if network.by_id.is_empty() {
            self.networks.remove(&endpoint.network);
        }
        true
    }
}
