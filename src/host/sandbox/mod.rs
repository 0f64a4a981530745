//! Containers' network namespaces, and what vxmesh has in them.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`netns`], [`interface`] | namespaces; the TAPs in them |
//! | `netns_paths` | whether a namespace is deleted, or only out of this daemon's sight |
//! | [`restarted`] | finds a restarted container's namespace |
//! | `container_id` | which container of Docker runs in a namespace |
//! | `scope` | one sandbox, or all |
//! | `sockets` | sockets inside containers |
//! | `tx_stats`, `socket_count` | what a container's interface has sent and dropped; how many raw sockets it has |
//! | `big_tcp` | probes the kernel for BIG TCP |

pub(crate) mod big_tcp;
pub(crate) mod container_id;
pub mod interface;
pub mod netns;
pub(crate) mod netns_paths;
pub mod restarted;
pub(crate) mod scope;
pub(crate) mod socket_count;
pub(crate) mod sockets;
pub(crate) mod tx_stats;
