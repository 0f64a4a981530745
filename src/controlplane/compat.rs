//! The names that released versions had for items which have been renamed or moved since.
//!
//! This is the part of `src/compat.rs` for the modules of this crate.

#![allow(missing_docs, reason = "each name is documented at its successor")]

/// Exports the old names of a module. The unit tests are compiled without them, so vxmesh itself cannot use them.
macro_rules! released_names {
    ($module:ident) => {
        #[cfg(not(test))]
        #[doc(hidden)]
        pub use $crate::compat::$module::*;
    };
}

pub(crate) mod cluster {
    pub use crate::cluster::{bootstrap as fleet, extensions as additions, state as machine};
    pub use vxmesh_datapath::core::release;
}

pub(crate) mod cluster_allocate {
    pub use crate::cluster::allocate::{
        ALL_IPV4 as IPV4, ALL_IPV6 as IPV6, ALL_VNIS as VNIS, CLUSTER_RESOURCES as RESOURCES, IpamError as Missing,
        IpamResult as Choice, IpamResult as Found, IpamView as View, RangeOwner as Owner, RangeOwner as Peer,
        RangeShortage as Share,
    };
}

pub(crate) mod cluster_bootstrap {
    pub use crate::cluster::bootstrap::{BootstrapAnswer as Answer, BootstrapStep as Step};
}

pub(crate) mod cluster_entry {
    pub use crate::cluster::entry::{
        ClusterSecret as Secret, DefaultPools as Pools, EntryBody as Body, EntryKey as Key, EntryVersion as Version,
        ExtensionKey as Extension, IpamResource as Resource, MemberBody as Member, NodeBody as Node,
        NodeSignature as Signature, SignedEntry as Entry,
    };
}

pub(crate) mod cluster_extensions {
    pub use crate::cluster::extensions::ExtensionContent as Addition;
}

pub(crate) mod cluster_membership {
    pub use crate::cluster::membership::{
        GOSSIP_FAN_OUT as FAN_OUT, MAX_GOSSIP_PAYLOAD as DATAGRAM, SwimOutput as Output, SwimPacket as Packet,
        SwimPeer as Peer,
    };
}

pub(crate) mod cluster_owned {
    pub use crate::cluster::owned::{NumberRange as Range, RangeSet as Ranges, RangeTransfer as Transfer};
}

pub(crate) mod cluster_replica {
    pub use crate::cluster::replica::{
        EntryRefusal as Refusal, MAX_CONTAINER_ID_LEN as MAX_CONTAINER_ID, MAX_ENTRY_LEN as MAX_ENTRY,
        ReplacedEntries as Replaced,
    };
}

pub(crate) mod cluster_rpc {
    pub use crate::cluster::rpc::{
        DaemonStart as Started, MAX_RPC_MESSAGE_LEN as MAX_MESSAGE, RpcRequest as Request, RpcResponse as Response,
        SyncSummaries as Summaries,
    };
}

pub(crate) mod cluster_secret {
    pub use vxmesh_datapath::core::keys::resolver;
}

pub(crate) mod cluster_secret_envelope {
    pub use crate::cluster::secret::envelope::{
        DatagramRefusal as Refusal, ENVELOPE_OVERHEAD as OVERHEAD, EnvelopeOpener as Opener, EnvelopeSealer as Sealer,
    };
}

pub(crate) mod cluster_secret_identity {
    pub use crate::cluster::secret::identity::NodeIdentity as Identity;
}

pub(crate) mod cluster_secret_noise {
    pub use crate::cluster::secret::noise::{HandshakeKind as Kind, RpcHandshake as Handshake};
}

pub(crate) mod cluster_secret_replay {
    pub use crate::cluster::secret::replay::{
        GOSSIP_REPLAY_WINDOW as WINDOW, GossipReplayFilter as Replay, MAX_LIVE_REPLAY_SESSIONS as SESSIONS,
        MAX_REPLAY_SENDERS as SENDERS, MAX_RETIRED_REPLAY_SESSIONS as RETIRED, NoncePrefix as Start,
    };
}

pub(crate) mod cluster_secret_session {
    pub use crate::cluster::secret::session::{NoiseFrameReader as Frames, RpcSession as Session};
}

pub(crate) mod cluster_secret_token {
    pub use crate::cluster::secret::token::{ClusterTag as Tag, JoinToken as Token};
}

pub(crate) mod cluster_state {
    pub use crate::cluster::state::{
        ClusterCounters as Counters, ClusterOutput as Output, ClusterStart as Start, ClusterState as Machine,
        DataPathState as DataPath, GossipPacket as Packet, IdentityOrigin as Origin, ProbeDirection as Way,
    };
}

pub(crate) mod cluster_voting {
    pub use crate::cluster::voting::{
        AcceptorState as Record, MAX_VOTERS as MOST_VOTERS, MembershipChange as Change, QuorumDecision as Decision,
        RemovalReason as Reason,
    };
}

pub(crate) mod dns {
    pub use crate::dns::{
        CLUSTER_DOMAIN as DOMAIN, DNS_TTL as TTL, DnsTransport as Transport, DnsVerdict as Verdict, DnsView as View,
        DnsZone as Zone, KnownNames as Known, MAX_DNS_QUERY_LEN as LARGEST_QUESTION,
        MAX_DNS_UDP_LEN as LARGEST_DATAGRAM, ZoneEndpoint as Entry, ZoneService as Service, ZoneTask as Task,
    };
    pub use vxmesh_datapath::core::frames::gateway_dns as gateway;
}

pub(crate) mod dns_forward {
    pub use crate::dns::forward::{
        DnsForwarder as Forwarder, MAX_CLIENT_BACKOFFS as MOST_REMEMBERED, MAX_PENDING_QUERIES as MOST_IN_FLIGHT,
        MAX_PENDING_QUERIES_PER_CLIENT as MOST_OF_ONE, PendingDnsQuery as Question,
        UPSTREAM_ATTEMPT_TIMEOUT as PATIENCE, UPSTREAM_BACKOFF as REST, UPSTREAM_TOTAL_TIMEOUT as BUDGET,
        UpstreamAttempt as Attempt, UpstreamOutcome as Heard,
    };
}

pub(crate) mod node {
    pub use crate::cluster::allocate::RangeShortage as Share;
    pub use crate::node::{
        Allocation as Errand, AllocationStep as Step, DirtyRecords as Changes, IpamError as Missing,
        IpamResult as Choice, LeaveAttempt as Departure, NodeState as Host, PeerRpc as Call,
        ServiceNetworkChange as NetworkChange, UndoLog as Before,
    };
}

pub(crate) mod node_health {
    pub use crate::node::health::{HealthCheckAttempt as Attempt, HealthScheduler as Tests};
}

pub(crate) mod tables {
    pub use crate::tables::{
        AUTO_PORT_RANGE as CHOSEN, AddressAllocator as Allocator, ClientShards as Clients, EndpointLocation as Holder,
        EndpointRecord as Endpoint, InterfaceAddress as OwnAddress, ListenSocket as Binding, LocalPorts as PortsHere,
        LocalUnderlay as Underlay, MAX_PUBLISHED_PORTS as MOST_PORTS, NetworkRecord as Network,
        PORTS_PER_ENTRY as IN_ENTRY, PortClosedReason as Closed, PublishedPortState as Opening,
        ServiceMembership as Backing, ServiceRecord as Service,
    };
}

/// Forwarders for renamed methods.
#[cfg(not(test))]
#[doc(hidden)]
mod methods {
    use std::collections::BTreeSet;
    use std::net::IpAddr;

    use zeroize::Zeroizing;

    use crate::cluster::entry::{EndpointBody, EntryKey, IpamResource, NodeId, SignedEntry};
    use crate::cluster::owned::RangeRequest;
    use crate::cluster::replica::Replica;
    use crate::cluster::rpc::{RpcRequest, RpcResponse};
    use crate::cluster::secret::identity::NodeIdentity;
    use crate::cluster::secret::noise::RpcHandshake;
    use crate::cluster::state::ClusterState;
    use crate::dns::{DnsView, KnownNames};
    use crate::node::NodeState;
    use crate::tables::{
        ClientShards, EndpointRecord, Id, InterfaceAddress, LocalPorts, Published, PublishedPortState, Refusal,
        ServiceMembership, ServiceRecord, Tables,
    };
    use vxmesh_datapath::core::Now;
    use vxmesh_datapath::core::plan::BackendHealth;
    use vxmesh_datapath::core::shard::ShardId;
    use vxmesh_datapath::core::stats::encryption::EncryptionStats;
    use vxmesh_datapath::wire::vxlan::Vni;

    impl NodeIdentity {
        pub fn exchange_public(&self) -> [u8; 32] {
            self.x25519_public()
        }

        pub fn exchange_private(&self) -> Zeroizing<[u8; 32]> {
            self.x25519_private()
        }
    }

    impl RpcHandshake {
        pub fn awaits(&self) -> usize {
            self.expected_len()
        }
    }

    impl SignedEntry {
        pub fn beats(&self, other: &SignedEntry) -> bool {
            self.supersedes(other)
        }
    }

    impl Replica {
        pub fn exchange_of(&self, id: &NodeId) -> Option<[u8; 32]> {
            self.x25519_key_of(id)
        }

        pub fn rumours(
            &mut self,
            budget: usize,
            hosts: usize,
            targets: usize,
        ) -> (Vec<Vec<SignedEntry>>, Vec<SignedEntry>) {
            self.take_gossip(budget, hosts, targets)
        }

        pub fn has_rumours(&self) -> bool {
            self.has_gossip()
        }

        pub fn is_untold(&self, key: &EntryKey) -> bool {
            self.awaits_gossip(key)
        }

        pub fn retell(&mut self, key: EntryKey) {
            self.gossip_again(key)
        }
    }

    impl ClusterState {
        pub fn ping(&mut self, to: &NodeId, way: crate::cluster::state::ProbeDirection, size: u16) -> Option<u64> {
            // The latest time that the state machine has kept.
            self.send_ping(self.last_gossip, to, way, size)
        }

        pub fn peer_by_exchange(&self, key: &[u8; 32]) -> Option<NodeId> {
            self.peer_by_x25519_key(key)
        }

        pub fn absorb(&mut self, now: Now, from: NodeId, response: RpcResponse) -> Result<(), String> {
            self.merge_entries(now, from, response)
        }

        pub fn check_sole(&self) -> Result<(), String> {
            self.check_not_cloned()
        }

        pub fn is_deciding(&self) -> bool {
            self.is_detecting_clones()
        }

        pub fn has_its_address(&self, id: &NodeId) -> bool {
            self.holds_its_vtep(id)
        }

        pub fn farewell(&mut self, now: Now) -> Result<RpcRequest, String> {
            self.leave_request(now)
        }

        pub fn check_additions(&self, what: &str) -> Result<(), String> {
            self.check_extension_support(what)
        }

        pub fn ask_for_share(&self, resource: IpamResource, want: RangeRequest) -> Result<RpcRequest, String> {
            self.request_range(resource, want)
        }

        pub fn stir(&mut self, now: Now, random: [u8; 32]) {
            self.mix_entropy(now, random)
        }
    }

    impl NodeState {
        pub fn check_belongs(&self) -> Result<(), Refusal> {
            self.check_not_removed()
        }

        pub fn follow(&mut self, now: Now) -> crate::node::DirtyRecords {
            self.update_tables(now)
        }

        pub fn follow_all(&mut self, now: Now) {
            self.rebuild_tables(now)
        }

        pub fn away_endpoints(&self, now: Now) -> impl Iterator<Item = (String, EndpointRecord)> {
            self.endpoints_of_silent_nodes(now)
        }

        pub fn leads_out(&self, endpoint: &EndpointRecord) -> bool {
            self.has_egress(endpoint)
        }

        pub fn finish_attach(
            &mut self,
            now: Now,
            endpoint: &EndpointRecord,
            container: Option<String>,
            made: impl FnOnce(&mut crate::node::Attachment),
        ) -> Result<(), Refusal> {
            self.complete_attach(now, EndpointRecord { container, ..endpoint.clone() }, Default::default(), made)
        }

        pub fn strays(&self) -> impl Iterator<Item = (Id, Id, &EndpointBody)> {
            self.orphaned_endpoints()
        }

        pub fn withdraw_stray(&mut self, now: Now, id: &Id) {
            self.withdraw_orphan(now, id)
        }

        pub fn backing(&self, network: &Id, service: &Id, weight: Option<u16>) -> Result<ServiceMembership, Refusal> {
            self.service_membership(network, service, weight)
        }
    }

    impl Tables {
        pub fn ledger(&self, network: &Id) -> Option<EncryptionStats> {
            self.encryption_counters(network)
        }

        pub fn openings(&mut self, own: &[InterfaceAddress]) -> Vec<PublishedPortState> {
            self.published_port_states(own)
        }

        pub fn entrances(&self) -> BTreeSet<&Id> {
            self.ingress_networks()
        }

        pub fn settle_ports(&self, service: &Id, ports: &mut [Published]) -> Result<(), Refusal> {
            self.assign_ports(service, ports)
        }

        pub fn settle_ports_here(&self, ports: &mut [Published]) -> Result<(), Refusal> {
            self.assign_local_ports(ports)
        }

        pub fn ports_here(&self) -> LocalPorts {
            self.local_ports()
        }

        pub fn network_namesakes(&self) -> Vec<(&str, &str)> {
            self.network_name_conflicts()
        }

        pub fn endpoint_namesakes(&self) -> Vec<(Id, &str, &str)> {
            self.endpoint_name_conflicts()
        }
    }

    impl ClientShards {
        pub fn group_of(&self, vni: Vni, client: IpAddr) -> ShardId {
            self.shard_of(vni, client)
        }
    }

    impl ServiceRecord {
        pub fn first_standing(&self) -> BackendHealth {
            self.initial_health()
        }
    }

    impl DnsView {
        pub fn knowing(self, known: KnownNames) -> DnsView {
            self.with_names(known)
        }
    }
}
