//! Drop reasons: why a frame was dropped, each with its own counter. `daemon::status::losses` decides which of them are
//! problems.
//!
//! The names are frozen: metrics and JSON carry them. A variant's doc comment is the explanation that users see.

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
    /// An ARP packet that claims another endpoint's address.
    GuardArp = "guard-arp",
    /// A neighbor advertisement or solicitation that claims another endpoint's address.
    GuardNd = "guard-nd",
    /// A router advertisement or redirect from a container (RA guard).
    GuardRa = "guard-ra",
    /// A frame from a TAP whose endpoint is already gone.
    NoEndpoint = "no-endpoint",
    /// An ARP request or neighbor solicitation for an unassigned address.
    UnknownNeighbour = "unknown-neighbour",
    /// A unicast frame to an unknown MAC address.
    UnknownUnicast = "unknown-unicast",
    /// Broadcast or multicast on a network without `--opt multicast`.
    Multicast = "multicast",
    /// Broadcast or multicast traffic that exceeds the container's or the network's rate limit.
    MulticastRate = "multicast-rate",
    /// TTL or hop limit exceeded at the gateway; answered by ICMP.
    TimeExceeded = "time-exceeded",
    /// A destination outside the network's subnets; answered by ICMP.
    NoRoute = "no-route",
    /// A packet routed to an unassigned address in the network; answered by ICMP.
    HostUnreachable = "host-unreachable",
    /// A non-ping packet to the gateway's own address; answered by ICMP.
    GatewayClosed = "gateway-closed",
    /// DNS queries to the gateway that exceed the container's rate limit.
    QuestionRate = "question-rate",
    /// An egress packet to a denied destination; answered by ICMP. See `daemon --allow-egress`.
    Egress = "egress",
    /// An egress packet at daemon startup, before the edge process is ready.
    NoEdge = "no-edge",
    /// A new egress connection from a container that has reached its connection quota.
    EdgeFull = "edge-full",
    /// TCP data for an external peer that has stopped acknowledging. The container retransmits or times out.
    PeerSilent = "peer-silent",
    /// A packet that this host forwarded to `vxmesh0`, which only accepts traffic from the host's own processes.
    HostForwarded = "host-forwarded",
    /// A packet larger than the path MTU; answered by ICMP.
    TooBig = "too-big",
    /// A frame from one member of `vxmesh-ingress` to another; that network carries published ports only.
    Isolated = "isolated",
    /// A packet that exceeds a container's bandwidth limit. This makes TCP slow down.
    RateLimit = "rate-limit",
    /// A packet to a Docker container whose labels, which may contain rules, are invalid or not yet known.
    LabelsPending = "labels-pending",
    // From or to a container with rules.
    /// A packet that the container's policy refuses; answered by a reset or ICMP. See `vxmesh policy ls`.
    Policy = "policy",
    /// A packet to or from a container whose rules have not reached this host yet.
    PolicyPending = "policy-pending",
    /// A new connection for a container with rules, while the connection table is full; answered by a reset or ICMP.
    PolicyFull = "policy-full",
    // To a virtual IP.
    /// A packet to a virtual IP with source or destination port 0.
    PortZero = "port-zero",
    /// A TCP segment to a virtual IP or external host that matches no tracked connection; answered by a reset.
    NoFlow = "no-flow",
    /// A packet to a virtual IP without a usable backend; answered by a reset or ICMP.
    NoBackend = "no-backend",
    /// A packet on a connection whose backend is gone; TCP gets a reset.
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
    /// A new flow to a virtual IP that exceeds the container's rate limit.
    FlowRate = "flow-rate",
    // From the underlay.
    /// A frame that exceeds its sender's fair share while this host is overloaded.
    Overload = "overload",
    /// A datagram on the VXLAN port that is shorter than the 8-byte VXLAN header.
    VxlanTruncated = "vxlan-truncated",
    /// A VXLAN header without the I flag.
    VxlanFlags = "vxlan-flags",
    /// A VXLAN packet with an unknown VNI.
    UnknownVni = "unknown-vni",
    /// A VXLAN packet from an address that is not one of the network's VTEPs.
    Stranger = "stranger",
    /// A VXLAN packet that claims to come from this host's own VTEP.
    OwnAddress = "own-address",
    /// A malformed inner frame in a VXLAN packet.
    InnerMalformed = "inner-malformed",
    /// A source MAC that matches no endpoint behind the sending VTEP.
    SpoofedMac = "spoofed-mac",
    /// A source IP and MAC pair that matches no endpoint behind the sending VTEP.
    SpoofedIp = "spoofed-ip",
    /// A unicast frame from a VTEP to a MAC that is not on this host.
    NotHere = "not-here",
    /// `network verify` probes that exceed their rate limit.
    VerifyRate = "verify-rate",
    // Sealed datagrams and handshakes.
    /// A plaintext frame on an encrypted network, or from a member with which all frames are encrypted.
    ClearOnEncrypted = "clear-on-encrypted",
    /// A plain frame from a member's address without the secret tag of the two hosts. It may be forged.
    WrongTag = "wrong-tag",
    /// A datagram whose type or length does not match VXLAN, an encrypted frame or a handshake.
    SealedMalformed = "sealed-malformed",
    /// An encrypted datagram for an unknown or discarded session.
    SealedUnknownKey = "sealed-unknown-key",
    /// An encrypted datagram with an invalid lane number (a lane is a per-shard key).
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
    /// A handshake that exceeds this host's rate limit; the sender can get a cookie to prove its address.
    HandshakeFlood = "handshake-flood",
    /// A handshake between hosts that have no cipher in common.
    HandshakeCipher = "handshake-cipher",
    // On transmit.
    /// A frame that needs an encrypted session (for an encrypted network or a host behind NAT), but has none.
    NoSession = "no-session",
    /// A frame on an encrypted network that was about to be sent as plaintext.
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
    /// A datagram to be relayed to an unknown host, or one relayed by a host that is not a relay.
    RelayRefused = "relay-refused",
    /// A datagram between two hosts behind NAT that exceeds this host's relay limit. See `daemon --relay-limit`.
    RelayLimit = "relay-limit",
    // Before a full uplink.
    /// A frame that exceeds its sender's share of a saturated uplink. This makes TCP slow down.
    UplinkFull = "uplink-full",
    // At a full table.
    /// A new connection from another host's published port or from a host's program, while all return paths are in use.
    ReturnPathsFull = "return-paths-full",
}
