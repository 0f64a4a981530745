//! The cluster: its members and their liveness, the entries that nodes exchange, and the allocation of
//! addresses, VNIs and subnets.
//!
//! | module | what it is |
//! | --- | --- |
//! | [`entry`] | signed entries, which all other modules here use |
//! | [`additions`] | what later versions have added to the entries |
//! | [`release`] | versions of vxmesh, as far as members must know each other's |
//! | [`rpc`] | requests and responses between two nodes |
//! | [`owned`] | ranges of addresses, VNIs and subnets, each owned by one node |
//! | [`voting`] | decisions that more than half of the voters must sign, such as removals |
//! | [`replica`] | all entries that a node knows, gossip and anti-entropy |
//! | [`fleet`] | when hosts of one configuration join a cluster, or set it up |
//! | [`machine`] | all of these together, as the daemon and the simulator run them |
//! | [`secret`] | identities, the key ring, sealed datagrams, Noise sessions, join tokens |
//! | [`allocate`] | the next address, VNI or subnet, or the nodes to ask for more |
//! | [`membership`] | which members are alive, and at which addresses |

pub mod additions;
pub mod allocate;
pub mod entry;
pub mod fleet;
pub mod machine;
pub mod membership;
pub mod owned;
pub mod release;
pub mod replica;
pub mod rpc;
pub mod secret;
mod signer;
pub mod voting;
