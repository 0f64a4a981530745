//! The memory that idle connections take.

use std::io;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::lanes::Lane;
use super::load::{connect, tcp};
use super::process;
use crate::lab::custody::until;

/// Few enough for one client's quota in an edge process with 20,000 descriptors.
const CONNECTIONS: usize = 4000;
/// How long the kernel may take to give back the memory of closed sockets.
const RELEASE: Duration = Duration::from_secs(5);

/// State that lasts across the rounds on one lane.
#[derive(Debug)]
pub(super) struct Idle {
    /// RSS of the daemons and edge processes before the first connection, in KiB. After it they keep some memory for
    /// the next connections.
    resident: u64,
}

impl Idle {
    pub(super) fn new(lane: &Lane) -> io::Result<Idle> {
        let limit = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;
        Ok(Idle { resident: process::resident_with_edges(&lane.daemons)? })
    }

    /// KiB per connection, with the sockets at both ends.
    pub(super) fn sample(&self, lane: &Lane) -> io::Result<f64> {
        let to = lane.to.first().ok_or(io::ErrorKind::NotFound)?;
        let before = process::kernel_objects()?;
        let held = tcp::connect(&lane.from, to, CONNECTIONS)?;
        let grown = process::kernel_objects()?.saturating_sub(before);
        let resident = process::resident_with_edges(&lane.daemons)?.saturating_sub(self.resident);
        held.iter().try_for_each(|(client, _)| connect::reset(client))?;
        drop(held);
        // The next measurement must not count the memory that these connections still have.
        until(RELEASE, || {
            let now = process::kernel_objects().unwrap_or(0);
            (now < before + grown / 10).then_some(())
        });
        Ok((grown + resident) as f64 / CONNECTIONS as f64)
    }
}
