//! The kernel's network configuration, and connections to other hosts.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`netlink`] | links, addresses, routes and rules |
//! | [`underlay`], [`arp`] | the VTEP's address and MTU; address conflict detection |
//! | `iptables` | runs iptables |
//! | `nftables` | nftables over netlink |
//! | `address_filter` | a firewall by the other end's address, with either of them |
//! | `docker_user` | Docker's chain DOCKER-USER, for the ports and the egress that vxmesh carries |
//! | [`ping`] | ICMP echo |
//! | [`peer_rpc`] | RPCs to other nodes, over Noise |

pub(crate) mod address_filter;
pub mod arp;
pub(crate) mod docker_user;
pub(crate) mod iptables;
pub mod netlink;
pub(crate) mod nftables;
pub mod peer_rpc;
pub mod ping;
pub mod underlay;
