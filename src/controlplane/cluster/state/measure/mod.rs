//! The ways of measuring a peer, besides the [failure detector](crate::cluster::membership). They only report:
//! [`node`](crate::node) decides what follows for the peer's endpoints.
//!
//! | file | question | sends |
//! | --- | --- | --- |
//! | `sync_watch` | Do syncs fail with a member that answers datagrams? | after a failed sync |
//! | `probes` | Does a packet of the path MTU arrive? It also sends and times the probes of the files below. | always |
//! | `path_check` | Is a direction of the data port closed? | after a missing answer |
//! | `tag_check` | Does a device on the path drop tagged frames? | once a minute, and after a missing answer |
//! | `loss` | Which share of the round trips fails? | after a missing answer |
//! | `rtt` | How long may an answer take, and is the path slow? | nothing |
//! | `queueing` | Do round trips rise with this host's own sending? | nothing |

pub(super) mod loss;
pub(super) mod path_check;
pub(super) mod probes;
pub(super) mod queueing;
pub(super) mod rtt;
pub(super) mod sync_watch;
mod tag_check;
