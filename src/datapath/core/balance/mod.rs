//! Layer 4 load balancing for services: DNAT from a virtual IP to a backend, with a conntrack table for the replies.
//! The client's host chooses the backend, so no SNAT is needed and the backend sees the client's address.
//!
//! | file | what is in it |
//! | --- | --- |
//! | packet | reads ports, the TCP header and fragments |
//! | flow | one flow: its addresses, its state and its saved form |
//! | conntrack, slab | all flows, with an index by both directions and limits |
//! | fragments, affinity | remembers choices for later fragments, and for later flows of a client |
//! | context | the arguments and results of the calls |
//! | balancer | the state of all parts |
//! | dnat | finds the flow of a packet, and its new addresses |
//! | choose | chooses the backend of a new flow |
//! | load | counts the flows to each backend, also those of other shards |
//! | ports | source port translation |
//! | direct_clients | who has lately connected to a backend's own address |
//! | sweep | removes expired flows, and reviews all flows when backends change |
//! | refused, attempts | retries refused flows at another backend |
//! | [`reset`] | TCP resets |
//! | saved | saves flows for the next daemon |
//!
//! The switch calls [`Balancer::outbound`] for every packet to a virtual IP and, if there are flows,
//! [`Balancer::inbound`] for every packet to a container. The switch then rewrites the packet. A packet of an
//! established flow costs two lookups: virtual IP and flow. The flow's backend is checked again only when
//! [`Vip::version`] has changed.
//!
//! # Ports
//! A client may reach one backend by several addresses: by virtual IPs, by hosts' published ports, and directly. The
//! client's kernel may use one source port for all these connections, also at the same time, and after DNAT their
//! 5-tuples would collide. Therefore the table has *every* connection to an endpoint with more than one address, also
//! the direct ones ([`Balancer::direct`]). A new flow keeps its source port if no other flow has the same port at the
//! backend, and gets source port translation otherwise. A closed connection keeps its port for as long as the backend
//! may be in TIME-WAIT. A direct connection whose SYN the table has missed is picked up in mid-stream.

mod affinity;
mod attempts;
mod balancer;
mod choose;
mod conntrack;
mod context;
mod direct_clients;
mod dnat;
mod flow;
mod fragments;
mod load;
mod packet;
mod ports;
mod refused;
pub mod reset;
mod saved;
mod slab;
mod sweep;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

pub use balancer::Balancer;
pub use conntrack::{BalancerStats, SharedFlowState};
pub use context::{DnatRoute, GeneratedFrame, OriginalDestination, PacketContext, SocketPair};
pub use direct_clients::DirectClient;
pub(crate) use direct_clients::RECENT_CLIENT_AGE;
pub use fragments::{FragmentKey, FragmentTracker};
pub use packet::TransportPacket;
pub use refused::{BackendRefusal, RetriedFlow};
pub use saved::{join_saved, split_saved_by_shard};

pub use super::conntrack::TcpSegment;
pub use super::plan::{BackendHealth, FormerPort, Scheduler, Vip, VipBackend, VipSpec};
