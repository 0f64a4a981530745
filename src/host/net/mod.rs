//! The kernel's network configuration, and connections to other hosts.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`netlink`] | links, addresses, routes and rules |
//! | [`underlay`], [`arp`] | the VTEP's address and MTU; address conflict detection |
//! | `iptables` | runs iptables |
//! | `nftables` | nftables over netlink, and a filter by address |
//! | `docker_user` | Docker's chain DOCKER-USER, for the ports and the egress that vxmesh carries |
//! | [`ping`] | ICMP echo |
//! | [`peer_rpc`] | RPCs to other nodes, over Noise |

pub mod arp;
pub(crate) mod docker_user;
pub(crate) mod iptables;
pub mod netlink;
pub(crate) mod nftables;
pub mod peer_rpc;
pub mod ping;
pub mod underlay;
