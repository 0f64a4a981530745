//! The names that released versions had for items which have been renamed or moved since.
//!
//! Each module here belongs to the module with its path, which takes the names in by `released_names!`. A rename of a
//! public item adds a line here, or in `src/datapath/compat.rs`. `tests/released/library.rs` fails to compile if one is
//! missing.

#![allow(missing_docs, reason = "each name is documented at its successor")]

/// Exports the old names of a module. The unit tests are compiled without them, so vxmesh itself cannot use them.
macro_rules! released_names {
    ($module:ident) => {
        #[cfg(not(test))]
        #[doc(hidden)]
        pub use $crate::compat::$module::*;
    };
}

pub(crate) mod api {
    pub use crate::api::NetworkVtep as Peer;
}

pub(crate) mod core {
    pub use crate::core::collections::{map, replay_window as window};
    pub use crate::core::frames::{envelope, guest_nat as guest};
    pub use crate::core::limits::fair_queue as fair;
    pub use crate::core::node::health;
    pub use crate::core::stats::{drops, encryption as ledger, traffic};
    pub use crate::core::{dns as names, shard as group};
}

pub(crate) mod core_cluster {
    pub use crate::core::cluster::{bootstrap as fleet, extensions as additions, state as machine};
    pub use vxmesh_datapath::core::release;
}

pub(crate) mod core_cluster_allocate {
    pub use crate::core::cluster::allocate::{
        ALL_IPV4 as IPV4, ALL_IPV6 as IPV6, ALL_VNIS as VNIS, CLUSTER_RESOURCES as RESOURCES, IpamError as Missing,
        IpamResult as Choice, IpamResult as Found, IpamView as View, RangeOwner as Owner, RangeOwner as Peer,
        RangeShortage as Share,
    };
}

pub(crate) mod core_cluster_bootstrap {
    pub use crate::core::cluster::bootstrap::{BootstrapAnswer as Answer, BootstrapStep as Step};
}

pub(crate) mod core_cluster_entry {
    pub use crate::core::cluster::entry::{
        ClusterSecret as Secret, DefaultPools as Pools, EntryBody as Body, EntryKey as Key, EntryVersion as Version,
        ExtensionKey as Extension, IpamResource as Resource, MemberBody as Member, NodeBody as Node,
        NodeSignature as Signature, SignedEntry as Entry,
    };
}

pub(crate) mod core_cluster_extensions {
    pub use crate::core::cluster::extensions::ExtensionContent as Addition;
}

pub(crate) mod core_cluster_membership {
    pub use crate::core::cluster::membership::{
        GOSSIP_FAN_OUT as FAN_OUT, MAX_GOSSIP_PAYLOAD as DATAGRAM, SwimOutput as Output, SwimPacket as Packet,
        SwimPeer as Peer,
    };
}

pub(crate) mod core_cluster_owned {
    pub use crate::core::cluster::owned::{NumberRange as Range, RangeSet as Ranges, RangeTransfer as Transfer};
}

pub(crate) mod core_cluster_replica {
    pub use crate::core::cluster::replica::{
        EntryRefusal as Refusal, MAX_CONTAINER_ID_LEN as MAX_CONTAINER_ID, MAX_ENTRY_LEN as MAX_ENTRY,
        ReplacedEntries as Replaced,
    };
}

pub(crate) mod core_cluster_rpc {
    pub use crate::core::cluster::rpc::{
        DaemonStart as Started, MAX_RPC_MESSAGE_LEN as MAX_MESSAGE, RpcRequest as Request, RpcResponse as Response,
        SyncSummaries as Summaries,
    };
}

pub(crate) mod core_cluster_secret {
    pub use vxmesh_datapath::core::keys::resolver;
}

pub(crate) mod core_cluster_secret_envelope {
    pub use crate::core::cluster::secret::envelope::{
        DatagramRefusal as Refusal, ENVELOPE_OVERHEAD as OVERHEAD, EnvelopeOpener as Opener, EnvelopeSealer as Sealer,
    };
}

pub(crate) mod core_cluster_secret_identity {
    pub use crate::core::cluster::secret::identity::NodeIdentity as Identity;
}

pub(crate) mod core_cluster_secret_noise {
    pub use crate::core::cluster::secret::noise::{HandshakeKind as Kind, RpcHandshake as Handshake};
}

pub(crate) mod core_cluster_secret_replay {
    pub use crate::core::cluster::secret::replay::{
        GOSSIP_REPLAY_WINDOW as WINDOW, GossipReplayFilter as Replay, MAX_LIVE_REPLAY_SESSIONS as SESSIONS,
        MAX_REPLAY_SENDERS as SENDERS, MAX_RETIRED_REPLAY_SESSIONS as RETIRED, NoncePrefix as Start,
    };
}

pub(crate) mod core_cluster_secret_session {
    pub use crate::core::cluster::secret::session::{NoiseFrameReader as Frames, RpcSession as Session};
}

pub(crate) mod core_cluster_secret_token {
    pub use crate::core::cluster::secret::token::{ClusterTag as Tag, JoinToken as Token};
}

pub(crate) mod core_cluster_state {
    pub use crate::core::cluster::state::{
        ClusterCounters as Counters, ClusterOutput as Output, ClusterStart as Start, ClusterState as Machine,
        DataPathState as DataPath, GossipPacket as Packet, IdentityOrigin as Origin, ProbeDirection as Way,
    };
}

pub(crate) mod core_cluster_voting {
    pub use crate::core::cluster::voting::{
        AcceptorState as Record, MAX_VOTERS as MOST_VOTERS, MembershipChange as Change, QuorumDecision as Decision,
        RemovalReason as Reason,
    };
}

pub(crate) mod core_dns {
    pub use crate::core::dns::{
        CLUSTER_DOMAIN as DOMAIN, DNS_TTL as TTL, DnsTransport as Transport, DnsVerdict as Verdict, DnsView as View,
        DnsZone as Zone, KnownNames as Known, MAX_DNS_QUERY_LEN as LARGEST_QUESTION,
        MAX_DNS_UDP_LEN as LARGEST_DATAGRAM, ZoneEndpoint as Entry, ZoneService as Service, ZoneTask as Task,
    };
    pub use crate::core::frames::gateway_dns as gateway;
}

pub(crate) mod core_dns_forward {
    pub use crate::core::dns::forward::{
        DnsForwarder as Forwarder, MAX_CLIENT_BACKOFFS as MOST_REMEMBERED, MAX_PENDING_QUERIES as MOST_IN_FLIGHT,
        MAX_PENDING_QUERIES_PER_CLIENT as MOST_OF_ONE, PendingDnsQuery as Question,
        UPSTREAM_ATTEMPT_TIMEOUT as PATIENCE, UPSTREAM_BACKOFF as REST, UPSTREAM_TOTAL_TIMEOUT as BUDGET,
        UpstreamAttempt as Attempt, UpstreamOutcome as Heard,
    };
}

pub(crate) mod core_node {
    pub use crate::core::cluster::allocate::RangeShortage as Share;
    pub use crate::core::node::{
        Allocation as Errand, AllocationStep as Step, DirtyRecords as Changes, IpamError as Missing,
        IpamResult as Choice, LeaveAttempt as Departure, NodeState as Host, PeerRpc as Call,
        ServiceNetworkChange as NetworkChange, UndoLog as Before,
    };
}

pub(crate) mod core_node_health {
    pub use crate::core::node::health::{HealthCheckAttempt as Attempt, HealthScheduler as Tests};
}

pub(crate) mod core_tables {
    pub use crate::core::tables::{
        AUTO_PORT_RANGE as CHOSEN, AddressAllocator as Allocator, ClientShards as Clients, EndpointLocation as Holder,
        EndpointRecord as Endpoint, InterfaceAddress as OwnAddress, ListenSocket as Binding, LocalPorts as PortsHere,
        LocalUnderlay as Underlay, MAX_PUBLISHED_PORTS as MOST_PORTS, NetworkRecord as Network,
        PORTS_PER_ENTRY as IN_ENTRY, PortClosedReason as Closed, PublishedPortState as Opening,
        ServiceMembership as Backing, ServiceRecord as Service,
    };
}

pub(crate) mod daemon {
    pub use crate::daemon::{lifecycle as life, sweep as watch, systemd as manager};
}

pub(crate) mod daemon_engine {
    pub use crate::daemon::engine::{
        ContainerDescription as Description, EngineEndpoint as Plug, EngineInterface as Plugged,
        HostPortRequest as WantedPort,
    };
}

pub(crate) mod daemon_events {
    pub use crate::daemon::events::EventRecorder as Recorder;
}

pub(crate) mod daemon_server {
    pub use crate::daemon::server::ApiSocket as Socket;

    pub fn is_socket(path: &std::path::Path) -> bool {
        use std::os::unix::fs::FileTypeExt;
        std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket())
    }
}

pub(crate) mod daemon_state {
    pub use crate::daemon::Control;
}

pub(crate) mod engine_docker_api {
    pub use crate::engine::docker::api::{DockerApi as Api, DockerApiError as Failure};
}

pub(crate) mod engine_docker_install {
    pub use crate::engine::docker::install::{
        DockerInstallTarget as Host, DockerInstallTarget as Target, InstallSteps as Steps,
    };
}

pub(crate) mod engine_docker_proxy {
    pub use crate::engine::docker::proxy::{
        FindContainerPorts as Find, PUBLISH_LABEL as LABEL, SWARM_DRIVER as DRIVER,
    };
}

pub(crate) mod engine_features {
    pub use crate::engine::features::BrokenEngineFeature as Failure;
}

pub(crate) mod engine_netavark {
    pub use crate::engine::netavark::{NETAVARK_DIR_NAME as DIRECTORY, NETAVARK_DRIVER as DRIVER};
}

pub(crate) mod engine_steps {
    pub use crate::engine::steps::InstallSteps as Steps;
}

pub(crate) mod engine_wireshark {
    pub use crate::engine::wireshark::EXTCAP_LINK_NAME as LINK;
}

pub(crate) mod host {
    pub use crate::host::{dns as names, peer_rpc as stream, restarted as home};
}

pub(crate) mod host_config {
    pub use crate::host::config::{
        AutoJoinConfig as Fleet, CipherSetting as Cipher, DaemonOptions as Options, DaemonSettings as Settings,
        OffloadMode as Mode, WorkerCount as Workers,
    };
}

pub(crate) mod host_doctor {
    pub use crate::host::doctor::{KernelFinding as Finding, KernelPart as Part};
}

pub(crate) mod host_doctor_ports {
    pub use crate::host::doctor::ports::PortFinding as Port;
}

pub(crate) mod host_netlink {
    pub use crate::host::netlink::{
        InterfaceSetup as Setup, KernelAddress as Address, KernelLink as Link, KernelRoute as Route,
    };
}

pub(crate) mod host_store {
    pub use crate::host::store::{StoreTable as Table, StoreTransaction as Changes};
}

pub(crate) mod host_underlay {
    pub use crate::host::underlay::{HOST_TAP_NAME as HOST_PORT, HostUnderlay as Underlay};
}

pub(crate) mod lab {
    pub use crate::lab::{cleanup as custody, noisy_neighbour as neighbours};

    pub mod namespace {
        pub use crate::host::netns::Namespace;
    }
}

pub(crate) mod lab_bench {
    pub use crate::lab::bench::BenchOptions as Options;
}

pub(crate) mod lab_bench_lanes {
    pub use crate::lab::bench::lanes::{BenchLaneKind as Kind, UnderlayOffload as Wire};
}

pub(crate) mod lab_bench_report {
    pub use crate::lab::bench::report::{
        BenchLaneResult as Measured, BenchMachine as Machine, BenchReport as Report, BenchRowResult as Outcome,
        BenchVerdict as Verdict,
    };
}

pub(crate) mod lab_bench_rows {
    pub use crate::lab::bench::rows::{BENCH_ROWS as ROWS, BenchRow as Row, BenchTarget as Target};
}

pub(crate) mod lab_bench_stats {
    pub use crate::lab::bench::stats::SampleSummary as Summary;
}

pub(crate) mod lab_bulk {
    pub use crate::lab::bulk::{TransferLimit as Limit, TransferResult as Transfer, VerifiedTransfer as Bulk};
}

pub(crate) mod lab_cleanup {
    pub use crate::lab::cleanup::LabGuard as Custody;
}

pub(crate) mod lab_host {
    pub use crate::lab::host::LabHost as Host;
}

pub(crate) mod lab_interrupt {
    pub use crate::lab::interrupt::BlockedSignals as Interrupt;
}

pub(crate) mod lab_link {
    pub use crate::lab::link::VethEnd as End;

    /// Since 0.2, `link::vxlan` takes these as arguments.
    #[derive(Clone, Copy, Debug)]
    pub struct Tunnel<'a> {
        pub name: &'a str,
        pub vni: u32,
        pub local: std::net::Ipv4Addr,
        pub remote: std::net::Ipv4Addr,
        pub mtu: u32,
    }
}

pub(crate) mod lab_noisy_neighbour {
    pub use crate::lab::noisy_neighbour::{
        NoisyTenant as Tenant, RunningAttack as Running, TenantContainer as Container,
    };
}

pub(crate) mod lab_noisy_neighbour_victim {
    pub use crate::lab::noisy_neighbour::victim::{VICTIM_LOSS_TIMEOUT as LOST, VictimLatency as Delays};
}

pub(crate) mod lab_ping {
    pub use crate::lab::ping::PingStats as Pings;
}

pub(crate) mod lab_privilege {
    pub use crate::lab::privilege::LabPrivilege as Standing;
}

pub(crate) mod lab_underlay {
    pub use crate::lab::underlay::{LabUnderlay as Underlay, UnderlaySite as Site};
}
