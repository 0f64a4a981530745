//! The names of a network's endpoints. They are changed endpoint by endpoint, and each zone takes a snapshot.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use vxmesh_datapath::core::collections::cow_map::CowMap;
use vxmesh_datapath::core::collections::ranked_map::RankedMap;

use crate::compact::CollectBTree;
use crate::peer_state::PeerState;
use crate::rotation::Rotation;

/// An endpoint with its names and addresses.
#[derive(Clone, Copy, Debug)]
pub struct ZoneEndpoint<'a> {
    /// The endpoint's own name, for reverse lookups of its addresses.
    pub name: &'a str,
    /// Other names of the endpoint.
    pub aliases: &'a [String],
    /// The endpoint's addresses, of both families.
    pub addresses: &'a [IpAddr],
}

impl ZoneEndpoint<'_> {
    fn names(&self) -> BTreeSet<String> {
        lowered(std::iter::once(self.name).chain(self.aliases.iter().map(String::as_str)))
    }
}

/// What decides whether a client gets an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Availability {
    pub(crate) host: PeerState,
    pub(crate) rotation: Rotation,
}

impl Availability {
    pub(crate) const GONE: Availability = Availability::active_on(PeerState::GONE);

    pub(super) const fn active_on(host: PeerState) -> Availability {
        Availability { host, rotation: Rotation::Active }
    }

    /// Whether the endpoint only keeps its names from meaning something else.
    pub(super) fn only_reserves(self) -> bool {
        self.host.is_gone() || self.rotation == Rotation::Standby
    }

    /// Clients get those addresses of a name that have the lowest value. The host counts first: a container that drains
    /// serves them better than one whose host is down.
    pub(super) fn preference(self) -> (u8, Rotation) {
        (self.host.preference(), self.rotation)
    }
}

pub(super) type HostedAddress = (IpAddr, Availability);

#[derive(Clone, Debug)]
pub(crate) struct EndpointNames {
    /// By name in lower case. Several endpoints may share a name.
    addresses: CowMap<Arc<str>, Arc<[HostedAddress]>>,
    pointers: RankedMap<IpAddr, Arc<str>>,
}

impl EndpointNames {
    pub(crate) fn new(seed: u64) -> EndpointNames {
        EndpointNames { addresses: CowMap::new(seed), pointers: RankedMap::new(seed) }
    }

    /// If two endpoints claim an address, its name is that of the lower `rank`. An endpoint that only reserves its
    /// names has no reverse records.
    pub(crate) fn add(&mut self, availability: Availability, rank: u32, endpoint: ZoneEndpoint<'_>) {
        let own: Arc<str> = endpoint.name.into();
        for name in endpoint.names() {
            let others = self.addresses_of(&name).unwrap_or_default().iter().copied();
            let all = others.chain(endpoint.addresses.iter().map(|ip| (*ip, availability))).collect();
            self.addresses.insert(if name == *own { own.clone() } else { name.into() }, all);
        }
        if !availability.only_reserves() {
            for ip in endpoint.addresses {
                self.pointers.claim(*ip, rank, own.clone());
            }
        }
    }

    /// Removes an endpoint, which must be as it was added.
    pub(crate) fn remove(&mut self, availability: Availability, rank: u32, endpoint: ZoneEndpoint<'_>) {
        for name in endpoint.names() {
            let mut left = self.addresses.remove(name.as_str()).unwrap_or_default().to_vec();
            for ip in endpoint.addresses {
                if let Some(at) = left.iter().position(|other| *other == (*ip, availability)) {
                    left.swap_remove(at);
                }
            }
            if !left.is_empty() {
                self.addresses.insert(name.into(), left.into());
            }
        }
        if !availability.only_reserves() {
            for ip in endpoint.addresses {
                self.pointers.withdraw(*ip, rank, endpoint.name.into());
            }
        }
    }

    pub(super) fn addresses_of(&self, name: &str) -> Option<&[HostedAddress]> {
        self.addresses.get(name).map(|addresses| &**addresses)
    }

    pub(super) fn name_of(&self, ip: IpAddr) -> Option<&str> {
        self.pointers.get(&ip).map(|name| &**name)
    }
}

/// The names in lower case, each once, since an alias may repeat the name.
pub(super) fn lowered<'a>(names: impl Iterator<Item = &'a str>) -> BTreeSet<String> {
    names.map(str::to_ascii_lowercase).into_set()
}
