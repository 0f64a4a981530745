//! The cluster's control plane: SWIM failure detection, signed entries replicated by gossip and anti-entropy, Paxos for
//! removals, and distributed IPAM for addresses, VNIs and subnets.
//!
//! | module | what it is |
//! | --- | --- |
//! | [`entry`] | signed entries, which all other modules here use |
//! | [`extensions`] | typed contents of extensions: fields that later releases add to frozen entries |
//! | [`protection`] | whether the frames between two members are sealed, tagged or standard VXLAN |
//! | [`rpc`] | requests and responses between two nodes |
//! | [`owned`] | ranges of addresses, VNIs and subnets, each owned by one node |
//! | [`voting`] | Paxos decisions that a quorum of voters must sign, such as removals |
//! | [`replica`] | this node's copy of all entries (a CRDT), with gossip and anti-entropy |
//! | [`bootstrap`] | automatic bootstrap from a list of hosts, with backoff |
//! | [`state`] | the state machine that combines all of these, run by the daemon and the simulator |
//! | [`secret`] | identities, the key ring, sealed datagrams, Noise sessions, join tokens |
//! | [`allocate`] | IPAM: the next address, VNI or subnet, or the nodes to ask for more |
//! | [`membership`] | the SWIM failure detector: which members are up, and at which addresses |

pub mod allocate;
pub mod bootstrap;
pub mod entry;
pub mod extensions;
pub mod membership;
pub mod owned;
pub mod protection;
pub mod replica;
pub mod rpc;
pub mod secret;
pub mod state;
pub mod voting;
