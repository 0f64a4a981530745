//! The lab: a test topology on one machine, in which hosts and containers are network namespaces connected by veth
//! pairs. It needs no external tools, only the namespace and netlink code of [`crate::host`]. Only `vxmesh demo`,
//! `vxmesh bench` and tests use it.
//!
//! | module | what it has |
//! | --- | --- |
//! | [`privilege`] | gets the needed capabilities |
//! | [`link`] | veth pairs, a bridge, a VXLAN device, addresses, routes |
//! | [`ethtool`] | offload features of interfaces |
//! | [`underlay`] | the hosts' namespaces, and the network between them |
//! | [`cleanup`] | cleanup of child processes and the temporary directory |
//! | [`host`] | a daemon on each host |
//! | [`ping`] | ICMP echo |
//! | [`bulk`] | TCP transfers whose every byte is checked |
//! | [`noisy_neighbour`] | noisy-neighbour workloads, and a victim that measures its latency |
//! | [`interrupt`] | handles Ctrl-C, so that the lab is removed first |
//! | [`demo`] | `vxmesh demo` |
//! | [`mod@bench`] | `vxmesh bench` |

pub mod bench;
pub mod bulk;
pub mod cleanup;
pub mod demo;
pub mod ethtool;
pub mod host;
pub mod interrupt;
pub mod link;
pub mod noisy_neighbour;
pub mod ping;
pub mod privilege;
pub mod underlay;

use std::io;

use crate::host::error::is_timeout_or_eintr;

/// Joins a thread and propagates its panic.
fn join_or_panic<T>(thread: std::thread::JoinHandle<T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Whether a datagram came before the timeout.
fn received(result: io::Result<usize>) -> io::Result<bool> {
    match result {
        Err(e) if is_timeout_or_eintr(&e) => Ok(false),
        received => received.map(|_| true),
    }
}

/// Maps ENOBUFS to zero sent: a full transmit queue is packet loss, not an error.
fn ignore_enobufs<T: Default>(sent: io::Result<T>) -> io::Result<T> {
    match sent {
        Err(e) if e.raw_os_error() == Some(libc::ENOBUFS) => Ok(T::default()),
        sent => sent,
    }
}
