//! The plan: an immutable snapshot of the data plane's forwarding state, with FDBs, neighbor tables and virtual IPs.
//!
//! The daemon builds and publishes a new [`Plan`] for every change. Each worker reads it once
//! per batch. A plan never changes in place, so no lock is needed, and each frame sees either the
//! old plan or the new one.
//!
//! | file | contents |
//! | --- | --- |
//! | `mod` | the plan: networks, ports, addresses, published ports |
//! | `target` | forwarding targets: TAPs and VTEPs |
//! | `endpoints` | the FDB and the neighbor table, which one plan shares with the next |
//! | `published` | the published ports of a network's endpoints |
//! | `ingress_target`, `other_family` | where a published port leads, and for whom across address families |
//! | `allowed` | addresses that containers may use besides their own |
//! | `vip`, `backend`, `schedule` | virtual IPs, their backends, and the load balancer's lookup tables |
//! | `egress`, `deny_list` | the configuration of egress and ingress; the egress deny list |
//! | `forward_filter` | the host's rules in DOCKER-USER, for the egress of Docker's containers |
//! | `policy`, `judge` | the rules of local endpoints, and their verdicts |

mod allowed;
mod backend;
mod deny_list;
mod egress;
mod endpoints;
mod forward_filter;
mod ingress_target;
mod judge;
mod other_family;
mod policy;
mod published;
pub mod schedule;
mod target;
#[cfg(test)]
mod tests;
mod udp_sources;
mod vip;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;

use super::Now;
use super::collections::cow_map::CowMap;
use super::collections::map::{self, SeededMap};
use super::collections::ranked_map::RankedMap;
use super::hidden::HiddenHosts;
use super::peer_guard::PeerGuard;
use super::shard::ShardId;
use super::stats::encryption::EncryptionCounters;
use super::stats::traffic::TrafficMeter;
use crate::core::stand_in::stand_in;
use crate::wire::mac::Mac;
use crate::wire::vxlan::Vni;

pub use self::allowed::{AddressHolders, AllowedAddressTable};
pub use self::backend::{BackendHealth, HostOutage, STALL_LIMIT, Scheduler, VipBackend};
pub use self::deny_list::EgressDenyList;
pub use self::egress::Egress;
pub use self::endpoints::{ForwardingTables, PlannedEndpoint};
pub use self::forward_filter::{
    ForwardAction, ForwardCondition, ForwardFilter, ForwardMatch, ForwardRule, ForwardedContainer,
};
pub use self::ingress_target::IngressTarget;
pub use self::other_family::{OtherFamilyLimits, hides_client};
pub use self::policy::{EndpointTags, NetworkTags, PlannedPolicy};
pub use self::published::{PortSet, PublishedPorts};
pub use self::target::{ForwardTarget, Neighbor, PortId};
pub use self::udp_sources::UdpSourcePorts;
pub use self::vip::{FormerPort, Vip, VipSpec};

/// All networks that have an endpoint on this host.
#[derive(Debug)]
pub struct Plan {
    /// This host's own VTEP. No frame may come from there.
    pub vtep: IpAddr,
    encrypted: bool,
    egress: Option<Arc<Egress>>,
    networks: SeededMap<Vni, Arc<NetworkPlan>>,
    ports: Vec<Option<(Arc<NetworkPlan>, usize)>>,
    /// The endpoints' ids, by the number of the TAP.
    port_owners: Vec<Option<[u8; 32]>>,
    /// The addresses of this host's endpoints whose TAPs are not open yet. They are in no other table of the plan.
    pub(crate) unopened: BTreeSet<(Vni, IpAddr)>,
    hairpin_clients: RankedMap<IpAddr, IpAddr>,
    /// The VTEPs of nodes that take partial TCP checksums.
    partial_checksums: SeededMap<IpAddr, ()>,
    policy: Arc<PlannedPolicy>,
    /// `None` in a cluster of public hosts.
    hidden: Option<Arc<HiddenHosts>>,
    /// `None` in a plan that no cluster has made. All its plain frames are standard VXLAN.
    guards: Option<Arc<SeededMap<IpAddr, PeerGuard>>>,
}

impl Plan {
    /// Makes a plan of the given networks. `seed` keys the hash tables; see [`map`].
    pub fn new(seed: u64, vtep: IpAddr, networks: impl IntoIterator<Item = Arc<NetworkPlan>>) -> Plan {
        let mut plan = Plan {
            vtep,
            encrypted: false,
            egress: None,
            networks: map::map(seed),
            ports: Vec::new(),
            port_owners: Vec::new(),
            unopened: BTreeSet::new(),
            hairpin_clients: RankedMap::new(seed),
            partial_checksums: map::map(seed),
            policy: Arc::default(),
            hidden: None,
            guards: None,
        };

        for network in networks {
            plan.encrypted |= network.encrypted.is_some();
            // `exit` is a network's egress configuration. The plan keeps the first one that it finds.
            plan.egress = plan.egress.or_else(|| network.exit.clone());

            // Index the local endpoints by the number of their TAP, so that a frame finds its network without a search.
            for (index, port) in network.ports.iter().enumerate() {
                let slot = port.id.0 as usize;
                if plan.ports.len() <= slot {
                    plan.ports.resize(slot + 1, None);
                }
                plan.ports[slot] = Some((network.clone(), index));
            }
            plan.networks.insert(network.vni, network);
        }
        plan
    }

    /// As [`Plan::with_hairpin_table`], from a list.
    #[cfg(test)]
    pub(crate) fn with_hairpin_clients(mut self, hairpin_clients: impl IntoIterator<Item = (IpAddr, IpAddr)>) -> Plan {
        for (ip, vtep) in hairpin_clients {
            self.hairpin_clients.claim(ip, 0, vtep);
        }
        self
    }

    /// Sets the containers that may connect to published ports of any network (hairpin): the address of each, and
    /// the VTEP of its host. If two hosts claim an address, neither may use it. Other plans share the table.
    pub fn with_hairpin_table(self, hairpin_clients: RankedMap<IpAddr, IpAddr>) -> Plan {
        Plan { hairpin_clients, ..self }
    }

    /// Whether the host with this VTEP has a container with this address, which may connect to published ports of
    /// any network.
    pub fn is_hairpin_client(&self, ip: IpAddr, vtep: IpAddr) -> bool {
        self.hairpin_clients.is_only(&ip, &vtep)
    }

    /// Adds the VTEPs of nodes that take TCP segments with partial checksums.
    pub fn with_partial_checksums(mut self, vteps: impl IntoIterator<Item = IpAddr>) -> Plan {
        self.partial_checksums.extend(vteps.into_iter().map(|vtep| (vtep, ())));
        self
    }

    /// Whether a network's TCP segments to this VTEP may have partial checksums. A foreign VTEP may have got the
    /// address of a node that is away.
    pub(crate) fn takes_partial_checksums(&self, vni: Vni, vtep: IpAddr) -> bool {
        self.partial_checksums.contains_key(&vtep) && self.network(vni).is_some_and(|network| !network.is_foreign(vtep))
    }

    /// Adds the addresses of this host's endpoints whose TAPs are not open yet.
    pub fn with_unopened(self, unopened: BTreeSet<(Vni, IpAddr)>) -> Plan {
        Plan { unopened, ..self }
    }

    /// Whether an address may be missing in the plan only because a TAP is not open yet, as after a restart.
    pub(crate) fn awaits_tap(&self, vni: Vni, ip: IpAddr) -> bool {
        match self.network(vni) {
            Some(_) => self.unopened.contains(&(vni, ip)),
            // A network and its virtual IPs enter the plan with its first TAP.
            None => self.unopened.range((vni, IpAddr::from([0; 4]))..).next().is_some_and(|(of, _)| *of == vni),
        }
    }

    /// Says which hosts are behind NAT.
    pub fn with_hidden(self, hidden: Arc<HiddenHosts>) -> Plan {
        Plan { hidden: Some(hidden).filter(|hidden| hidden.is_own || !hidden.names.is_empty()), ..self }
    }

    /// See [`HiddenHosts::has_nat_towards`].
    #[inline]
    pub fn has_nat_towards(&self, vtep: IpAddr) -> bool {
        self.hidden.as_ref().is_some_and(|hidden| hidden.has_nat_towards(vtep))
    }

    /// Says how frames travel to each member.
    pub fn with_guards(self, guards: Option<Arc<SeededMap<IpAddr, PeerGuard>>>) -> Plan {
        Plan { guards, ..self }
    }

    /// The guard of the member with this VTEP.
    #[inline]
    pub fn guard_of(&self, vtep: IpAddr) -> Option<&PeerGuard> {
        self.guards.as_ref()?.get(&vtep)
    }

    /// Whether [`Plan::guard_of`] knows all members.
    #[inline]
    pub(crate) fn has_guards(&self) -> bool {
        self.guards.is_some()
    }

    /// The counters of an encrypted network. `None` for unencrypted and unknown ones.
    pub fn encryption_counters(&self, vni: Vni) -> Option<&EncryptionCounters> {
        if !self.encrypted {
            return None; // saves the lookup if no network is encrypted
        }
        self.network(vni)?.encrypted.as_deref()
    }

    /// Whether there is such a TAP.
    pub fn has_port(&self, id: PortId) -> bool {
        self.port(id).is_some() || self.egress.as_ref().is_some_and(|egress| egress.is_outside(id))
    }

    /// The network with egress that has this address in a subnet.
    pub fn network_at(&self, ip: IpAddr) -> Option<&NetworkPlan> {
        let mut open = self.networks.values().filter(|network| network.exit.is_some());
        open.find(|network| network.subnet_of(ip).is_some()).map(|network| &**network)
    }

    /// Whether this is the edge's TAP.
    pub fn is_edge(&self, port: PortId) -> bool {
        self.edge() == Some(port)
    }

    /// The edge's TAP.
    pub fn edge(&self) -> Option<PortId> {
        self.egress.as_ref().map(|egress| egress.port)
    }

    /// The egress configuration of any network that has one.
    pub(crate) fn exit(&self) -> Option<&Egress> {
        self.egress.as_deref()
    }

    /// The TAP `vxmesh0`.
    pub fn host(&self) -> Option<PortId> {
        self.egress.as_ref()?.host
    }

    /// The ingress target of a listener of the edge process.
    pub fn ingress_target(&self, listener: u32) -> Option<IngressTarget> {
        self.egress.as_ref()?.entrances.get(&listener).copied()
    }

    /// Whether the ingress rules behind `target` let this host forward a client there.
    pub(crate) fn admits_client(&self, target: &IngressTarget, client: IpAddr) -> bool {
        self.egress.as_ref().is_none_or(|egress| egress.other_family.admits(target, client))
    }

    /// As [`Plan::admits_client`], for a client that has no connection yet. Behind a virtual IP, it is the load
    /// balancer that avoids the containers whose rules are awaited.
    pub(crate) fn admits_new_client(&self, target: &IngressTarget, client: IpAddr) -> bool {
        let is_other_family = client.is_ipv4() != target.to.is_ipv4() && !client.is_loopback();
        let awaits_rules = |egress: &Egress| egress.other_family.awaits_rules(target.vni, target.to.ip());
        self.admits_client(target, client) && !(is_other_family && self.exit().is_some_and(awaits_rules))
    }

    /// The stand-in of a client on the internet whose address family `target` lacks.
    pub(crate) fn stand_in_at(&self, target: &IngressTarget, client: IpAddr) -> Option<IpAddr> {
        let egress = self.egress.as_ref()?;
        let is_other_family = client.is_ipv4() != target.to.is_ipv4();
        let needs_one = is_other_family && egress.lan.is_internet(client);
        (needs_one && egress.other_family.takes_stand_ins(target)).then(|| stand_in(client))
    }

    /// The ingress targets of all listeners.
    pub fn ingress_targets(&self) -> impl Iterator<Item = IngressTarget> {
        self.egress.iter().flat_map(|egress| egress.entrances.values().copied())
    }

    /// The network with this VNI, if it has an endpoint here.
    pub fn network(&self, vni: Vni) -> Option<&NetworkPlan> {
        self.networks.get(&vni).map(|n| &**n)
    }

    /// How often the holder of a shared address was forgotten or not recorded for lack of room, in all networks.
    pub fn holder_overflows(&self) -> u64 {
        self.networks.values().map(|network| network.allowed.overflows()).sum()
    }

    /// A TAP and the network that it is on.
    pub fn port(&self, id: PortId) -> Option<(&NetworkPlan, &LocalPort)> {
        let (network, index) = self.ports.get(id.0 as usize)?.as_ref()?;
        Some((network, network.ports.get(*index)?))
    }
}

/// A local endpoint, with the source addresses that it may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalPort {
    /// The endpoint's TAP.
    pub id: PortId,
    /// The only allowed source MAC.
    pub mac: Mac,
    /// The only allowed source addresses, besides the link-local one made from the MAC.
    pub addresses: Vec<IpAddr>,
    /// Whether the endpoint is a VM, which needs router advertisements. The daemon configures the routes of all others.
    pub machine: bool,
}

impl LocalPort {
    /// The endpoint as its neighbors see it.
    pub fn neighbor(&self) -> Neighbor {
        Neighbor { mac: self.mac, target: ForwardTarget::Port(self.id) }
    }
}

/// An endpoint on another host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteEndpoint {
    pub mac: Mac,
    pub addresses: Vec<IpAddr>,
    /// The VTEP of its host.
    pub vtep: IpAddr,
}

/// A subnet and the address at which the network's router answers in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoutedSubnet {
    pub net: IpNet,
    /// The router's address in it, the containers' gateway.
    pub gateway: IpAddr,
}

/// The input from which [`NetworkPlan::new`] builds one network's lookup tables.
#[derive(Clone, Debug, Default)]
pub struct NetworkPlanSpec {
    /// The largest inner IP packet, in bytes.
    pub mtu: u16,
    /// The MTU of new interfaces, if it may be lower than `mtu`.
    pub interface_mtu: Option<u16>,
    pub subnets: Vec<RoutedSubnet>,
    /// Whether broadcast and multicast are flooded (`--opt multicast`).
    pub multicast: bool,
    /// Whether endpoints are kept from reaching each other.
    pub isolated: bool,
    /// The counters of an encrypted network (`--opt encrypted`); `None` for an unencrypted one.
    pub encrypted: Option<Arc<EncryptionCounters>>,
    /// Counts the traffic of the containers here.
    pub meter: Arc<TrafficMeter>,
    /// Endpoints of this host.
    pub ports: Vec<LocalPort>,
    /// Endpoints of other hosts.
    pub remotes: Vec<RemoteEndpoint>,
    /// Foreign VTEPs. Unknown unicast is flooded to them, and the switch learns MACs from them.
    pub foreign: Vec<IpAddr>,
    /// VTEPs with a path MTU below `mtu`, each with the largest inner IP packet that reaches it, in
    /// bytes. Entries of `mtu` or more have no effect.
    pub narrow: Vec<(IpAddr, u16)>,
    /// The hosts with endpoints of the network that do not answer, by VTEP.
    pub outages: BTreeMap<IpAddr, HostOutage>,
    /// The virtual IPs of the network's services.
    pub vips: Vec<Arc<Vip>>,
    /// `None` if the network has no egress.
    pub exit: Option<Arc<Egress>>,
    /// Whether the network will have egress once the edge process is ready.
    pub awaits_exit: bool,
    /// Published ports of the network's endpoints.
    pub published: PublishedPorts,
    /// Addresses that endpoints may use besides their own.
    pub allowed: Vec<(IpNet, Neighbor)>,
    /// The endpoints that currently hold such addresses.
    pub holders: Arc<AddressHolders>,
}

/// The forwarding state of one network.
#[derive(Debug)]
pub struct NetworkPlan {
    /// The network's identifier on the wire.
    pub vni: Vni,
    /// The largest inner IP packet, in bytes.
    pub mtu: u16,
    /// The MTU that DHCP and router advertisements give to VMs. New containers get the same.
    pub interface_mtu: u16,
    pub subnets: Vec<RoutedSubnet>,
    /// The MAC at which the router answers, the same on every host.
    pub router_mac: Mac,
    /// Whether broadcast and multicast are flooded.
    pub multicast: bool,
    /// Whether endpoints are kept from reaching each other.
    pub(crate) isolated: bool,
    /// The counters of an encrypted network; `None` for an unencrypted one.
    pub encrypted: Option<Arc<EncryptionCounters>>,
    /// Counts the traffic of the containers here.
    pub meter: Arc<TrafficMeter>,
    /// Endpoints of this host.
    pub ports: Vec<LocalPort>,
    /// VTEPs of hosts with endpoints of this network, sorted, each once.
    pub members: Vec<IpAddr>,
    /// Foreign VTEPs, in order, each once.
    pub foreign: Vec<IpAddr>,
    /// `None` if the network has no egress.
    pub exit: Option<Arc<Egress>>,
    /// Whether the network will have egress once the edge process is ready.
    pub awaits_exit: bool,
    /// Published ports of the network's endpoints.
    pub published: PublishedPorts,
    /// Inner path MTUs below `mtu`, sorted by VTEP. Nearly always empty.
    narrow: Vec<(IpAddr, u16)>,
    /// By VTEP. Nearly always empty.
    outages: BTreeMap<IpAddr, HostOutage>,
    /// `members`, for lookups.
    is_member: CowMap<IpAddr, u32>,
    /// The static FDB, from the cluster's tables.
    fdb: RankedMap<Mac, ForwardTarget>,
    /// The neighbor table, from which the switch answers ARP and ND.
    neighbors: RankedMap<IpAddr, Neighbor>,
    allowed: AllowedAddressTable,
    /// Virtual IPs with their versions. Packets of known flows only need the version, without
    /// following the pointer.
    vips: SeededMap<IpAddr, (u64, Arc<Vip>)>,
    /// Endpoints that clients also reach by other addresses than their own: by a virtual IP, or by a
    /// host's published port. Each has the number of these ways.
    servers: CowMap<IpAddr, u32>,
}

impl NetworkPlan {
    /// Builds the lookup tables. If two endpoints claim an address or MAC, a local one wins, and
    /// among equals the first.
    pub fn new(seed: u64, vni: Vni, mut spec: NetworkPlanSpec) -> NetworkPlan {
        let mut tables = ForwardingTables::new(seed, spec.holders.clone());
        let local = spec.ports.iter().map(|p| (p.mac, &p.addresses, ForwardTarget::Port(p.id)));
        let remote = spec.remotes.iter().map(|r| (r.mac, &r.addresses, ForwardTarget::Vtep(r.vtep)));
        for (mac, addresses, target) in local.chain(remote) {
            tables.add(PlannedEndpoint { rank: 0, neighbor: Neighbor { mac, target }, addresses, allowed: &[] });
        }
        tables.allowed = AllowedAddressTable::new(seed, std::mem::take(&mut spec.allowed), spec.holders.clone());
        NetworkPlan::with_tables(seed, vni, spec, tables, None)
    }

    /// Builds the plan of one network: the immutable lookup tables by which workers forward its frames.
    ///
    /// The endpoints come ready-made in `tables`, so the `remotes`, `allowed` and `holders` of `spec` are ignored.
    /// `before` is the network's previous plan, with which the new one shares what has not changed.
    pub fn with_tables(
        seed: u64,
        vni: Vni,
        spec: NetworkPlanSpec,
        tables: ForwardingTables,
        before: Option<&NetworkPlan>,
    ) -> NetworkPlan {
        // `members` lists the VTEPs that have endpoints on this network, and `is_member` is the same set for lookups.
        let ForwardingTables { fdb, neighbors, vteps: is_member, members, allowed } = tables;

        let mut vips = map::map(seed);
        // An endpoint's address cannot be a virtual IP, even if the tables say so.
        let unclaimed = spec.vips.into_iter().filter(|vip| !neighbors.contains_key(&vip.ip));
        vips.extend(unclaimed.map(|vip| (vip.ip, (vip.version, vip))));

        // Foreign VTEPs are those outside the cluster, such as Linux vxlan devices.
        let mut foreign = spec.foreign;
        foreign.sort_unstable();
        foreign.dedup();

        // `narrow` lists the VTEPs whose path carries less than the network's MTU, each with its inner MTU.
        let mut narrow = spec.narrow;
        narrow.retain(|(_, inner_mtu)| *inner_mtu < spec.mtu);
        narrow.sort_unstable();
        narrow.dedup_by_key(|(vtep, _)| *vtep); // keeps each VTEP's lowest MTU

        let mut network = NetworkPlan {
            vni,
            mtu: spec.mtu,
            interface_mtu: spec.interface_mtu.unwrap_or(spec.mtu),
            router_mac: router_mac(&spec.subnets),
            subnets: spec.subnets,
            multicast: spec.multicast && !spec.isolated,
            isolated: spec.isolated,
            encrypted: spec.encrypted,
            meter: spec.meter,
            ports: spec.ports,
            members,
            foreign,
            exit: spec.exit,
            awaits_exit: spec.awaits_exit,
            published: spec.published,
            narrow,
            outages: spec.outages,
            is_member,
            fdb,
            neighbors,
            allowed,
            vips,
            servers: before.map_or_else(|| CowMap::new(seed), |before| before.servers.clone()),
        };
        // `servers` are the endpoints behind a virtual IP or published port. Only the changes since `before` are
        // applied.
        network.update_servers(before);
        network
    }

    /// Brings `servers` up to date: in how many ways, by virtual IPs and published ports, clients reach each endpoint.
    /// The counts are still those of `before`, so only the differences between the two plans are applied.
    fn update_servers(&mut self, before: Option<&NetworkPlan>) {
        // Sum the changes first: most backends of a changed virtual IP stay, and each write to `servers`, a
        // copy-on-write tree, would copy a leaf.
        let mut changes = BTreeMap::<IpAddr, i32>::new();
        for (_, vip) in self.vips.values() {
            if !before.is_some_and(|before| before.has_same_vip(vip)) {
                for backend in &vip.backends {
                    *changes.entry(backend.ip).or_default() += 1;
                }
            }
        }
        for (_, vip) in before.iter().flat_map(|before| before.vips.values()) {
            if !self.has_same_vip(vip) {
                for backend in &vip.backends {
                    *changes.entry(backend.ip).or_default() -= 1;
                }
            }
        }

        let mut servers = self.servers.clone();
        for (ip, change) in changes {
            for _ in 0..change.unsigned_abs() {
                if change > 0 {
                    servers.count_up(ip);
                } else {
                    servers.count_down(ip);
                }
            }
        }

        // Published ports are one more way to an endpoint.
        let published_before = before.map(|before| before.published.clone()).unwrap_or_default();
        self.published.difference(&published_before, |ip| _ = servers.count_up(ip));
        published_before.difference(&self.published, |ip| _ = servers.count_down(ip));
        self.servers = servers;
    }

    /// Whether this plan shares the very `vip`, which therefore has not changed.
    fn has_same_vip(&self, vip: &Arc<Vip>) -> bool {
        self.vip(vip.ip).is_some_and(|own| Arc::ptr_eq(own, vip))
    }

    /// FDB lookup: the TAP or VTEP of the endpoint with this MAC.
    pub fn lookup(&self, mac: Mac) -> Option<ForwardTarget> {
        self.fdb.get(&mac).copied()
    }

    /// The shard that receives frames to this MAC, on a host with several workers.
    #[inline]
    pub(crate) fn shard_for(&self, mac: Mac) -> ShardId {
        if mac.is_multicast() || mac == self.router_mac { ShardId::COMMON } else { ShardId::of(mac) }
    }

    /// The MAC of the endpoint with this address. `None` for the router's own addresses; see
    /// [`NetworkPlan::is_gateway`].
    pub fn mac_of(&self, ip: IpAddr) -> Option<Mac> {
        self.neighbor(ip).map(|neighbor| neighbor.mac)
    }

    /// The endpoint with this address: its own, or an allowed one that it has at present.
    pub fn neighbor(&self, ip: IpAddr) -> Option<&Neighbor> {
        self.neighbors.get(&ip).or_else(|| if self.is_shared(ip) { self.allowed.holder(ip) } else { None })
    }

    /// The MAC of the endpoint whose own address this is.
    pub(crate) fn owner_of(&self, ip: IpAddr) -> Option<Mac> {
        self.neighbors.get(&ip).map(|neighbor| neighbor.mac)
    }

    /// Whether endpoints may use addresses besides their own.
    pub(crate) fn shares_addresses(&self) -> bool {
        !self.allowed.is_empty()
    }

    /// Whether endpoints may have this address besides their own.
    pub fn is_shared(&self, ip: IpAddr) -> bool {
        self.can_share(ip) && self.allowed.has_candidates(ip)
    }

    /// Whether endpoints share addresses, and this one could be among them.
    #[inline]
    fn can_share(&self, ip: IpAddr) -> bool {
        self.shares_addresses() && !self.is_taken(ip)
    }

    /// Whether an address is an endpoint's own, a service's or the router's. No other endpoint ever has it.
    fn is_taken(&self, ip: IpAddr) -> bool {
        self.neighbors.contains_key(&ip) || self.vips.contains_key(&ip) || self.is_gateway(ip)
    }

    /// Whether an endpoint may have an address besides its own.
    pub(crate) fn may_have(&self, ip: IpAddr, by: &Neighbor) -> bool {
        self.can_share(ip) && self.allowed.may_have(ip, by)
    }

    /// Whether an endpoint may send from an address that is not its own.
    pub(crate) fn may_send(&self, ip: IpAddr, by: &Neighbor) -> bool {
        self.can_share(ip) && is_unicast_source(ip) && self.allowed.may_send(ip, by)
    }

    /// Whether an endpoint at this TAP or VTEP may send from an address that is not its own.
    pub(crate) fn may_send_at(&self, ip: IpAddr, place: ForwardTarget) -> bool {
        self.can_share(ip) && is_unicast_source(ip) && self.allowed.may_send_at(ip, place)
    }

    /// The TAPs and VTEPs of all endpoints that may have an address besides their own.
    pub fn places_of(&self, ip: IpAddr) -> Vec<ForwardTarget> {
        if self.is_shared(ip) { self.allowed.places(ip) } else { Vec::new() }
    }

    /// The MACs of all endpoints that may have an address besides their own.
    pub(crate) fn candidates_for(&self, ip: IpAddr) -> impl Iterator<Item = Mac> {
        let candidates = if self.can_share(ip) { Some(self.allowed.candidate_macs(ip)) } else { None };
        candidates.into_iter().flatten()
    }

    /// Records that an endpoint has an address besides its own.
    pub(crate) fn note_holder(&self, ip: IpAddr, by: Neighbor) {
        self.allowed.record_holder(ip, by);
    }

    /// As [`NetworkPlan::note_holder`], if the endpoint has said so by ARP or ND.
    pub(crate) fn confirm_holder(&self, ip: IpAddr, by: Neighbor, is_answer_to_probe: bool, now: Now) {
        self.allowed.confirm_holder(ip, by, is_answer_to_probe, now);
    }

    /// Where to ask now whether a shared address has moved.
    pub(crate) fn take_holder_probe(&self, ip: IpAddr, now: Now) -> Option<Vec<ForwardTarget>> {
        if self.is_shared(ip) { self.allowed.take_due_probe(ip, now) } else { None }
    }

    /// The client of a flow through this port. A client outside has the router's MAC, and the TAP
    /// of the edge process or of the host.
    pub fn client(&self, ip: IpAddr, port: Option<PortId>) -> Option<Neighbor> {
        let egress = self.exit.as_ref();
        let outside = egress.and_then(|egress| port.filter(|port| egress.is_outside(*port)));
        match outside {
            Some(port) => Some(Neighbor { mac: self.router_mac, target: ForwardTarget::Port(port) }),
            None => self.neighbor(ip).copied(),
        }
    }

    /// The service with this virtual IP.
    pub fn vip(&self, ip: IpAddr) -> Option<&Arc<Vip>> {
        self.vips.get(&ip).map(|(_, vip)| vip)
    }

    /// As [`NetworkPlan::vip`], with its [`Vip::version`].
    pub(crate) fn versioned_vip(&self, ip: IpAddr) -> Option<(u64, &Vip)> {
        self.vips.get(&ip).map(|(version, vip)| (*version, &**vip))
    }

    /// Whether the network has services, or endpoints with published ports.
    pub(crate) fn has_servers(&self) -> bool {
        !self.servers.is_empty() || !self.vips.is_empty()
    }

    /// Whether clients also reach this endpoint by other addresses than its own.
    pub fn is_server(&self, ip: IpAddr) -> bool {
        self.servers.contains_key(&ip)
    }

    /// The outage of the host of the endpoint with this address, if it has one. A virtual IP has one if all its healthy
    /// backends have.
    #[inline]
    pub(crate) fn outage_at(&self, ip: IpAddr) -> Option<HostOutage> {
        if self.outages.is_empty() {
            return None;
        }
        let Some(vip) = self.vip(ip) else { return self.outage_of_endpoint(ip) };

        let mut shortest = None;
        for backend in vip.backends.iter().filter(|it| it.is_usable() || it.standing == BackendHealth::Silent) {
            let outage = self.outage_of_endpoint(backend.ip)?;
            if shortest != Some(HostOutage::Stalled) {
                shortest = Some(outage);
            }
        }
        shortest
    }

    fn outage_of_endpoint(&self, ip: IpAddr) -> Option<HostOutage> {
        let ForwardTarget::Vtep(vtep) = self.neighbor(ip)?.target else { return None };
        self.outages.get(&vtep).copied()
    }

    /// Whether a flow leaves the address `server` for `target`, to which its published port leads now. One that
    /// `has_had_reply` only leaves a host that has failed, and only for one that answers.
    pub(crate) fn may_move_flow(&self, server: IpAddr, target: IpAddr, has_had_reply: bool) -> bool {
        let is_failover = || self.outage_at(server) == Some(HostOutage::Failed) && self.outage_at(target).is_none();
        target != server && (!has_had_reply || is_failover())
    }

    /// The largest inner IP packet that reaches a VTEP, in bytes.
    pub fn mtu_to(&self, vtep: IpAddr) -> u16 {
        if self.narrow.is_empty() { self.mtu } else { self.narrow_mtu_to(vtep) }
    }

    #[cold]
    fn narrow_mtu_to(&self, vtep: IpAddr) -> u16 {
        let found = self.narrow.binary_search_by_key(&vtep, |(vtep, _)| *vtep);
        found.map_or(self.mtu, |at| self.narrow[at].1)
    }

    /// Whether the network has egress, or will have it soon.
    pub fn has_egress(&self) -> bool {
        self.exit.is_some() || self.awaits_exit
    }

    /// Whether the address is the router's own.
    pub fn is_gateway(&self, ip: IpAddr) -> bool {
        self.subnets.iter().any(|s| s.gateway == ip) || IpAddr::from(self.router_mac.link_local()) == ip
    }

    /// Whether an address is multicast or broadcast.
    pub fn is_group(&self, ip: IpAddr) -> bool {
        if ip.is_multicast() {
            return true;
        }
        let IpAddr::V4(v4) = ip else { return false };
        let subnet = self.subnet_of(ip).map(|subnet| subnet.net);
        v4.is_broadcast() || subnet.is_some_and(|net| net.prefix_len() < 31 && net.broadcast() == ip)
    }

    /// The subnet that an address lies in.
    pub fn subnet_of(&self, ip: IpAddr) -> Option<&RoutedSubnet> {
        self.subnets.iter().find(|s| s.net.contains(&ip))
    }

    /// Whether a VTEP holds endpoints of this network.
    pub fn is_member(&self, vtep: IpAddr) -> bool {
        self.is_member.contains_key(&vtep)
    }

    /// Whether ingress traffic may reach the network through this VTEP.
    pub(crate) fn is_ingress_vtep(&self, vtep: IpAddr) -> bool {
        let egress = self.exit.as_ref().filter(|_| !self.published.is_empty());
        egress.is_some_and(|egress| egress.hosts.contains(&vtep))
    }

    /// Whether a VTEP was added by hand, so that the switch learns from it.
    pub fn is_foreign(&self, vtep: IpAddr) -> bool {
        self.foreign.binary_search(&vtep).is_ok()
    }
}

/// Whether an address is a valid unicast source.
fn is_unicast_source(ip: IpAddr) -> bool {
    let broadcast = matches!(ip, IpAddr::V4(ip) if ip.is_broadcast());
    !(ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || broadcast)
}

/// The router's MAC. Made from the first gateway's address as Docker does it, so every host gets
/// the same one.
pub fn router_mac(subnets: &[RoutedSubnet]) -> Mac {
    subnets.first().map_or(Mac([0x02, 0x42, 0, 0, 0, 1]), |s| Mac::for_ip(s.gateway))
}
