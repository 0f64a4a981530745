//! Drop reasons: why a frame was dropped, each with its own counter. `daemon::status::losses` decides which of them are
//! problems.
//!
//! The names are frozen: metrics and JSON carry them. A variant's doc comment is the explanation that users see.

released_names!(core_stats_drops);

/// Declares the reasons together with their names and explanations, so that none can be missing.
macro_rules! reasons {
    ($($(#[doc = $doc:literal])+ $variant:ident = $name:literal,)+) => {
        /// Why a frame was dropped.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum DropReason {
            $($(#[doc = $doc])+ $variant,)+
        }

        impl DropReason {
            /// All reasons, in the order of their discriminants.
            pub const ALL: &[DropReason] = &[$(DropReason::$variant,)+];

            /// The name that counters and `vxmesh status` show.
            pub fn name(self) -> &'static str {
                match self { $(DropReason::$variant => $name,)+ }
            }

            /// A one-line explanation for users.
            pub fn explain(self) -> &'static str {
                match self { $(DropReason::$variant => concat!($($doc),+),)+ }
            }
        }
    };
}

reasons! {
    // From a container.
    /// A frame with inconsistent headers or lengths.
    Malformed = "malformed",
    /// A VLAN-tagged or IEEE 802.3 frame.
    EtherType = "ethertype",
    /// A virtio-net header whose offload fields do not match its frame.
    BadOffload = "bad-offload",
    /// A source MAC that is not the endpoint's.
    GuardMac = "guard-mac",
    /// A source IP address that is not the endpoint's.
    GuardIp = "guard-ip",
    /// An ARP packet that claims an address of another endpoint.
    GuardArp = "guard-arp",
    /// A neighbor advertisement or solicitation that claims an address of another endpoint.
    GuardNd = "guard-nd",
    /// A router advertisement or redirect from a container (RA guard).
    GuardRa = "guard-ra",
    /// A frame from a TAP whose endpoint is already gone.
    NoEndpoint = "no-endpoint",
    /// An ARP request or neighbor solicitation for an address that no endpoint has.
    UnknownNeighbour = "unknown-neighbour",
    /// A unicast frame to a MAC that no endpoint has.
    UnknownUnicast = "unknown-unicast",
    /// Broadcast or multicast on a network without `--opt multicast`.
    Multicast = "multicast",
    /// Broadcast or multicast over the container's rate limit, or over its network's.
    MulticastRate = "multicast-rate",
    /// TTL or hop limit exceeded at the gateway; answered by ICMP.
    TimeExceeded = "time-exceeded",
    /// A destination outside the network's subnets; answered by ICMP.
    NoRoute = "no-route",
    /// A routed packet to an address of the network that no endpoint has; answered by ICMP.
    HostUnreachable = "host-unreachable",
    /// A packet other than a ping to the gateway's own address; answered by ICMP.
    GatewayClosed = "gateway-closed",
    /// DNS queries to the gateway over the container's rate limit.
    QuestionRate = "question-rate",
    /// An egress packet to a denied destination; answered by ICMP. See `daemon --allow-egress`.
    Egress = "egress",
    /// An egress packet just after the daemon's start, before the edge process is ready.
    NoEdge = "no-edge",
    /// A new egress connection from a container that has reached its connection quota.
    EdgeFull = "edge-full",
    /// TCP data for a peer outside that has stopped acknowledging. The container retransmits, or times out.
    PeerSilent = "peer-silent",
    /// A packet that this host has forwarded to `vxmesh0`, which only accepts traffic of the host's own processes.
    HostForwarded = "host-forwarded",
    /// A packet larger than the path MTU; answered by ICMP.
    TooBig = "too-big",
    /// A frame from one member of `vxmesh-ingress` to another; that network carries published ports only.
    Isolated = "isolated",
    /// A packet from or to a container above its bandwidth limit. TCP slows down by this.
    RateLimit = "rate-limit",
    /// A packet to a container of Docker whose labels, which may have rules, are not known yet or are wrong.
    LabelsPending = "labels-pending",
    // From or to a container with rules.
    /// A packet that the container's policy refuses; answered by a reset or ICMP. See `vxmesh policy ls`.
    Policy = "policy",
    /// A packet of a container whose rules have not reached this host yet.
    PolicyPending = "policy-pending",
    /// A new connection of a container with rules, while the table of connections is full; answered by a reset or ICMP.
    PolicyFull = "policy-full",
    // To a virtual IP.
    /// A packet from or to port 0 at a virtual IP.
    PortZero = "port-zero",
    /// A TCP segment to a virtual IP or to the outside that matches no tracked connection; answered by a reset.
    NoFlow = "no-flow",
    /// A packet to a virtual IP without a usable backend; answered by a reset or ICMP.
    NoBackend = "no-backend",
    /// A packet of a connection whose backend is gone; TCP is answered by a reset.
    BackendGone = "backend-gone",
    /// A packet to a virtual IP that is neither TCP, UDP, SCTP nor ICMP; answered by ICMP.
    VipTransport = "vip-transport",
    /// An IP fragment to a virtual IP that arrived without, or before, the first fragment of its packet.
    LostFragment = "lost-fragment",
    /// An ICMP error to a virtual IP that quotes a packet which the virtual IP never sent.
    StrayError = "stray-error",
    /// A new flow whose reply tuple collides with another flow's: same client, port and backend.
    FlowClash = "flow-clash",
    /// A SYN from another ingress host with a source port that is in use; that host retries with another port.
    PortInUse = "port-in-use",
    /// A new flow from a container that has reached its quota while the conntrack table is full.
    FlowTableFull = "flow-table-full",
    /// A new flow through a virtual IP over the container's rate limit.
    FlowRate = "flow-rate",
    // From the underlay.
    /// A frame above its sender's fair share, while this host cannot keep up.
    Overload = "overload",
    /// A datagram on the VXLAN port that is shorter than the 8-byte VXLAN header.
    VxlanTruncated = "vxlan-truncated",
    /// A VXLAN header without the I flag.
    VxlanFlags = "vxlan-flags",
    /// A VNI that no network on this host has.
    UnknownVni = "unknown-vni",
    /// VXLAN from an address that is not a VTEP of the network.
    Stranger = "stranger",
    /// VXLAN that claims to come from this host's own VTEP.
    OwnAddress = "own-address",
    /// A malformed inner frame in a VXLAN packet.
    InnerMalformed = "inner-malformed",
    /// A source MAC that no endpoint at the sending VTEP has.
    SpoofedMac = "spoofed-mac",
    /// A source IP address that no endpoint at the sending VTEP has, or not with that MAC.
    SpoofedIp = "spoofed-ip",
    /// A unicast frame from a VTEP for a MAC that has no endpoint here.
    NotHere = "not-here",
    /// Only up to version 0.5: an ECN congestion mark (CE) on the outer header of a packet that is not ECN-capable.
    Congestion = "congestion",
    /// Probes of `network verify` over their rate limit.
    VerifyRate = "verify-rate",
    // Sealed datagrams and handshakes.
    /// A plaintext frame of an encrypted network, or from or to a host behind NAT.
    ClearOnEncrypted = "clear-on-encrypted",
    /// An encrypted frame of a network that is not encrypted.
    SealedOnPlain = "sealed-on-plain",
    /// A datagram whose type or length fits neither VXLAN, nor an encrypted frame, nor a handshake.
    SealedMalformed = "sealed-malformed",
    /// An encrypted datagram for a session that this host does not have, or no longer has.
    SealedUnknownKey = "sealed-unknown-key",
    /// An encrypted datagram in a lane that does not exist.
    SealedLane = "sealed-lane",
    /// An encrypted datagram that fails authentication: wrong key, or modified in transit.
    SealedForged = "sealed-forged",
    /// An encrypted datagram that is a replay, or older than the replay window.
    SealedReplay = "sealed-replay",
    /// An encrypted datagram whose session key has expired.
    SealedExpired = "sealed-expired",
    /// A handshake that fails authentication, or is meant for another host.
    HandshakeForged = "handshake-forged",
    /// A handshake from a host that is not a member of the cluster.
    HandshakeStranger = "handshake-stranger",
    /// A replayed handshake, or a response that matches no pending initiation.
    HandshakeReplay = "handshake-replay",
    /// A handshake over this host's rate limit; the sender can get a cookie to prove its address.
    HandshakeFlood = "handshake-flood",
    /// A handshake between hosts that have no cipher in common.
    HandshakeCipher = "handshake-cipher",
    // On transmit.
    /// A frame of an encrypted network, or from or to a host behind NAT, for a host with which there is no session.
    NoSession = "no-session",
    /// A frame of an encrypted network that was about to be sent as plaintext.
    ClearLeaving = "clear-leaving",
    /// The underlay socket's send buffer was full.
    UnderlayFull = "underlay-full",
    /// The underlay refused the destination (no route, or the link is down).
    UnderlayUnreachable = "underlay-unreachable",
    /// The sender's queue to another worker was full.
    WorkerBusy = "worker-busy",
    /// The kernel refused a write to a TAP (the interface is down or gone).
    TapRefused = "tap-refused",
    // Between hosts behind NAT.
    /// A datagram to relay for which this host has no receiver behind NAT, or one from a host that is no relay.
    RelayRefused = "relay-refused",
    /// A datagram between two hosts behind NAT above what this host relays. See `daemon --relay-limit`.
    RelayLimit = "relay-limit",
    // Before a full uplink.
    /// A frame of a sender above its share of a full uplink. TCP slows down for it.
    UplinkFull = "uplink-full",
}
