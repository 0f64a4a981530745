//! The error type of the daemon's requests.

use std::io::{self, ErrorKind};

use vxmesh_controlplane::tables::Refusal;

/// A sentence for the user, and whose fault it is.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The request cannot be granted.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The system has failed.
    #[error("{0}")]
    Failed(String),
    /// The daemon cannot start until somebody changes its configuration or its state.
    #[error("{0}")]
    Setup(String),
}

impl Error {
    /// The request is wrong in itself.
    pub(crate) fn invalid(sentence: impl Into<String>) -> Error {
        Refusal::Invalid(sentence.into()).into()
    }

    /// The request conflicts with existing records.
    pub(crate) fn conflict(sentence: impl Into<String>) -> Error {
        Refusal::Conflict(sentence.into()).into()
    }

    /// For `map_err`, where only a change of the configuration helps.
    pub(crate) fn of_setup(self) -> Error {
        Error::Setup(self.to_string())
    }
}

impl From<Error> for io::Error {
    fn from(e: Error) -> io::Error {
        io::Error::other(e)
    }
}

/// Whether a receive has timed out or was interrupted. With SO_RCVTIMEO, the call fails with EINTR after SIGSTOP and
/// SIGCONT, even without a handler (signal(7)).
pub(crate) fn is_timeout_or_eintr(e: &io::Error) -> bool {
    matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted)
}

/// For `map_err`: what was being done, then why it failed.
pub(crate) fn failed<E: std::fmt::Display>(what: impl std::fmt::Display) -> impl FnOnce(E) -> Error {
    move |why| Error::Failed(format!("{what}: {why}"))
}
