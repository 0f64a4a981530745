//! The data plane: worker threads move batches of frames between TAPs and the underlay's UDP sockets.
//! [`crate::core::switch`] decides where each frame goes.
//!
//! The daemon starts the workers ([`Dataplane::start`]), publishes plans in a shared [`ArcSwap`](arc_swap::ArcSwap),
//! sends commands and receives events. All state belongs to a shard. With one worker, the common shard has everything.
//! With several, the common shard has its own thread, and the workers share the container shards.
//!
//! A *super-frame* is a GSO frame: one set of headers with the payload of many segments. A *turn* is one run of a shard
//! on a worker, and a *batch* what the turn reads from one source.
//!
//! | file | what is in it |
//! | --- | --- |
//! | handle | [`Dataplane`], the daemon's interface to the workers |
//! | command, reply | commands and events, and who may block on a reply |
//! | shard, shared | what a shard owns, and what all shards share |
//! | worker, busy_poll, poll_rule | the threads, how they wait, and when they poll |
//! | worker_pool | schedules shards on workers |
//! | heartbeat | detects a stalled worker |
//! | handoff, mailbox | frames from one shard to another |
//! | forwarder | reads a batch, asks the switch, writes the frames |
//! | [`tap`] | TAP devices, with and without offloads |
//! | [`delegates`] | the steps of opening a TAP that need root |
//! | packet_socket | the AF_PACKET socket on a VM's TAP |
//! | [`vm_socket`] | a VM's TAP, served at a unix socket |
//! | read_ahead | batched reads from a TAP, by io_uring |
//! | queue_limit, bpf | the byte limit of a TAP's queue, and its eBPF loader |
//! | ports, gro | writes to TAPs: GRO, checksums, software fallbacks |
//! | shaping | bandwidth limits, and the frames that wait for them |
//! | big_tcp | probes for BIG TCP |
//! | stalls | detects containers that receive slowly |
//! | capture, probe_log | packet capture; the packets of `explain` |
//! | udp, steering | the underlay's sockets, and SO_REUSEPORT steering between them |
//! | source_ports | the sending sockets, which give way to published and reserved ports |
//! | mmsg, gro_layout | sendmmsg with UDP_SEGMENT; recvmmsg with UDP_GRO, and the datagrams in a message |
//! | outbox | the transmit queue to other hosts |
//! | uplink | the way of frames to the queues before a full uplink |
//! | encap | encapsulation, as VXLAN or sealed |
//! | relay | the transmit queue of datagrams between hosts behind NAT |
//! | sender, gso_paths | sends messages; falls back where UDP GSO fails |
//! | fallback | missing kernel features, and what happens instead |
//! | [`edge`] | the control socket to the edge process |
//! | privileged_ports | source ports below 1024 for the edge process |
//! | peer_traffic, [`counters`] | traffic by VTEP, traffic in total, drops |

pub mod big_tcp;
pub mod bpf;
mod busy_poll;
mod capture;
mod command;
pub mod counters;
pub mod delegates;
pub mod edge;
mod encap;
pub mod fallback;
mod forwarder;
mod gro;
mod gro_layout;
mod gso_paths;
mod handle;
mod handoff;
mod heartbeat;
mod mailbox;
mod mmsg;
mod outbox;
mod packet_socket;
mod peer_traffic;
mod poll_rule;
mod ports;
mod privileged_ports;
mod probe_log;
mod queue_limit;
mod read_ahead;
mod relay;
mod reply;
mod sender;
mod shaping;
mod shard;
mod shared;
mod source_ports;
mod stalls;
mod steering;
pub mod tap;
mod udp;
mod uplink;
pub mod vm_socket;
mod worker;
mod worker_pool;

pub use capture::{CaptureQueue, CaptureRecord};
pub use command::DataplaneEvent;
pub use handle::{Dataplane, DataplaneConfig, OffloadStatus, WorkerState};
pub use queue_limit::load_queue_filter;
pub use read_ahead::{reserve_rings, try_read_ahead};
pub use reply::{NoWaiting, PendingReply};
pub use shaping::PortLimits;
pub use source_ports::reserved_ports;
pub use udp::{UNDERLAY_SOCKET_BUFFER, gso_distrust, gso_unsupported, never_fragment, try_underlay};
pub use uplink::UplinkSettings;
