//! The file descriptor limit, RLIMIT_NOFILE. Each container takes a few descriptors.

use std::os::fd::AsRawFd;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::host::error::Error;

/// The default of the sysctl `fs.nr_open`, which caps RLIMIT_NOFILE.
const WANTED_FD_LIMIT: u64 = 1 << 20;
/// Reserved for the API and for peers, so that the daemon can still report the problem.
const RESERVED_FDS: u64 = 32;

/// Several workers take some 150 descriptors. Below this limit, containers need them more.
const MIN_FDS_FOR_WORKERS: u64 = 512;

/// Raises RLIMIT_NOFILE as far as the kernel allows.
pub fn raise() {
    let limit = getrlimit(Resource::Nofile);
    let wanted = Rlimit { current: Some(WANTED_FD_LIMIT), maximum: Some(WANTED_FD_LIMIT) };
    // Raising the hard limit needs CAP_SYS_RESOURCE.
    if limit.current.is_some_and(|n| n < WANTED_FD_LIMIT) && setrlimit(Resource::Nofile, wanted).is_err() {
        let raised = Rlimit { current: limit.maximum, ..limit };
        if let Err(e) = setrlimit(Resource::Nofile, raised) {
            tracing::warn!("cannot raise RLIMIT_NOFILE: {e}");
        }
    }
}

/// The least RLIMIT_NOFILE that a new edge process gets.
pub(crate) fn inherited_limit() -> u64 {
    getrlimit(Resource::Nofile).current.map_or(WANTED_FD_LIMIT, |limit| limit.min(WANTED_FD_LIMIT))
}

/// The wanted number of workers, or 1 with a warning if the daemon may open only few files.
pub(crate) fn affordable_workers(wanted: usize) -> usize {
    let workers = workers_within_limit(wanted);
    if workers < wanted {
        let limit = inherited_limit();
        tracing::warn!(
            "running one worker instead of {wanted}, because the daemon is limited to {limit} open files: raise \
             `ulimit -n`, or LimitNOFILE in its systemd unit"
        );
    }
    workers
}

/// As [`affordable_workers`], without the warning.
pub(crate) fn workers_within_limit(wanted: usize) -> usize {
    if inherited_limit() < MIN_FDS_FOR_WORKERS { wanted.min(1) } else { wanted }
}

/// Fails if a container's new descriptor is within `RESERVED_FDS` of the limit. The kernel returns the lowest free
/// number, so all lower ones are in use.
pub(crate) fn check_room(newest: &impl AsRawFd) -> Result<(), Error> {
    let Some(limit) = getrlimit(Resource::Nofile).current else { return Ok(()) };
    match u64::try_from(newest.as_raw_fd()).unwrap_or(0) + RESERVED_FDS < limit {
        true => Ok(()),
        false => Err(Error::Failed(format!(
            "the daemon is limited to {limit} open files, which is too few for its containers: raise `ulimit -n`, or \
             LimitNOFILE in its systemd unit"
        ))),
    }
}
