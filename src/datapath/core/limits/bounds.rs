//! Limits that cost containers traffic when they are reached. `vxmesh status` names them with these numbers.

/// Flooded frames a second, of one network on one host.
pub const NETWORK_BROADCAST_RATE: u32 = 2000;
/// Flooded frames a second, of one container.
pub const CONTAINER_BROADCAST_RATE: u32 = 1000;
/// DNS queries a second from one container to its gateway.
pub const GATEWAY_QUERY_RATE: u32 = 5000;
/// New flows a second from one container through virtual IPs.
pub const NEW_FLOW_RATE: u32 = 20_000;
/// Conntrack entries of one host.
pub const MAX_FLOWS: usize = 1 << 20;
/// Return paths of connections that enter at other hosts, and as many of this host's own programs.
pub const MAX_RETURN_PATHS: usize = 65_536;
/// Learned MACs, and as many addresses, of one network and foreign VTEP.
pub const MAX_FDB_ENTRIES: usize = 4096;
/// Addresses of `attach --allow-address` whose present holder a host remembers, for each network.
pub const MAX_SHARED_ADDRESSES: usize = 4096;
/// Pairs of name and address that DNS answers have opened for one container with rules.
pub const MAX_OPENED_ADDRESSES: usize = 8192;
/// The names of one such address. A new connection may ask the rules about each, and a saved name's number is a byte.
pub const MAX_NAMES_PER_OPENED_ADDRESS: usize = 250;
/// The share of its packets that a queue may lose. TCP finds the speed of a path by losing packets, but far fewer.
pub const CONGESTION_PERCENT: u64 = 5;

/// Whether a queue has lost more than congestion control explains.
pub fn is_overload(lost: u64, passed: u64) -> bool {
    lost > 0 && lost.saturating_mul(100) >= passed.saturating_mul(CONGESTION_PERCENT)
}
