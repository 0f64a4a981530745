//! How many files the daemon may have open. Each container takes a few.

use std::os::fd::AsRawFd;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::error::Error;

/// The limit that the daemon asks for: the kernel's default maximum.
const WANTED: u64 = 1 << 20;
/// Descriptors that containers leave to the API and to other hosts, so that the daemon can say what is wrong.
const SPARE: u64 = 32;

/// Several workers take some 150 descriptors. Below this limit, containers need them more.
const FOR_WORKERS: u64 = 512;

/// Raises the limit as far as the kernel lets us.
pub fn raise() {
    let limit = getrlimit(Resource::Nofile);
    let wanted = Rlimit { current: Some(WANTED), maximum: Some(WANTED) };
    // Only a privileged process may go beyond its hard limit.
    if limit.current.is_some_and(|n| n < WANTED) && setrlimit(Resource::Nofile, wanted).is_err() {
        let raised = Rlimit { current: limit.maximum, ..limit };
        if let Err(e) = setrlimit(Resource::Nofile, raised) {
            tracing::warn!("the limit of open files stays as it is: {e}");
        }
    }
}

/// The wanted number of workers, or 1 if the daemon may open only few files.
pub fn affordable_workers(wanted: usize) -> usize {
    match getrlimit(Resource::Nofile).current {
        Some(limit) if wanted > 1 && limit < FOR_WORKERS => {
            tracing::warn!(
                "one worker runs instead of {wanted}, since the daemon may have {limit} files open: raise LimitNOFILE of its unit, or its `ulimit -n`"
            );
            1
        }
        _ => wanted,
    }
}

/// Fails if a container's new descriptor is one of the last. The kernel gives the lowest free number.
pub fn check_room(newest: &impl AsRawFd) -> Result<(), Error> {
    let Some(limit) = getrlimit(Resource::Nofile).current else { return Ok(()) };
    match u64::try_from(newest.as_raw_fd()).unwrap_or(0) + SPARE < limit {
        true => Ok(()),
        false => Err(Error::Failed(format!(
            "the daemon may have {limit} files open, which are too few for its containers: raise LimitNOFILE of its unit, or its `ulimit -n`"
        ))),
    }
}
