//! A laboratory on one machine: hosts and containers are network namespaces, connected by veth
//! pairs. vxmesh builds all of it without other programs, with the namespaces and netlink of
//! [`crate::host`]. Only the verbs `demo` and `bench` use the laboratory.
//!
//! | module | what it has |
//! | --- | --- |
//! | [`privilege`] | gets the needed capabilities, or explains what is missing |
//! | [`link`] | veth pairs, a bridge, a VXLAN device, addresses, routes |
//! | [`ethtool`] | offload features of interfaces |
//! | [`underlay`] | the hosts' namespaces, and the network between them |
//! | [`custody`] | child processes and files, which are removed at the end |
//! | [`host`] | a daemon on each host |
//! | [`ping`] | series of echo requests |
//! | [`bulk`] | TCP transfers whose every byte is checked |
//! | [`neighbours`] | attacks from a container, and a victim that measures its delays |
//! | [`interrupt`] | handles Ctrl-C, so that the lab is removed first |
//! | [`demo`] | `vxmesh demo` |
//! | [`mod@bench`] | `vxmesh bench` |

pub mod bench;
pub mod bulk;
pub mod custody;
pub mod demo;
pub mod ethtool;
pub mod host;
pub mod interrupt;
pub mod link;
pub mod neighbours;
pub mod ping;
pub mod privilege;
pub mod underlay;

use std::io;

use crate::host::error::nothing_came;

/// Waits for a thread, and passes its panic on.
fn joined<T>(thread: std::thread::JoinHandle<T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Whether a datagram came before the timeout.
fn received(result: io::Result<usize>) -> io::Result<bool> {
    match result {
        Err(e) if nothing_came(&e) => Ok(false),
        received => received.map(|_| true),
    }
}

/// The result of a send, with zero if the sender's own queue was full. Such a loss is no error.
fn unless_full<T: Default>(sent: io::Result<T>) -> io::Result<T> {
    match sent {
        Err(e) if e.raw_os_error() == Some(libc::ENOBUFS) => Ok(T::default()),
        sent => sent,
    }
}
