//! Why a request has failed.

use crate::api::ErrorCode;

pub(super) const CLIENT_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The error for a request that the daemon does not know, because it runs an older version than this client.
#[derive(Debug, thiserror::Error)]
#[error(
    "the daemon still runs vxmesh {0}, which does not know this request from vxmesh {CLIENT_VERSION}: restart the \
     daemon"
)]
pub struct Unknown(pub(super) String);

/// The error for a request that the daemon has rejected.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct Rejected {
    /// What programs decide by.
    pub code: ErrorCode,
    /// The daemon's sentence.
    pub message: String,
}

/// The error for a socket to which the client cannot connect.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unreachable(pub(super) String);

/// The error of the client's typed methods. Its text is meant for the user.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// No daemon listens, or the caller may not connect. The request was not sent.
    #[error(transparent)]
    Unreachable(Unreachable),
    /// The daemon has rejected the request.
    #[error(transparent)]
    Rejected(Rejected),
    /// The daemon runs another version, which does not know the request or one of its fields.
    #[error(transparent)]
    Unknown(Unknown),
    /// The request timed out, the connection broke, or the response cannot be read. The request may have taken effect.
    #[error(transparent)]
    Unanswered(Box<dyn std::error::Error + Send + Sync>),
}

impl ClientError {
    /// The code of a rejection.
    pub fn code(&self) -> Option<ErrorCode> {
        if let ClientError::Rejected(rejected) = self { Some(rejected.code) } else { None }
    }

    /// Classifies the error of an untyped method.
    pub(super) fn of(error: anyhow::Error) -> ClientError {
        error
            .downcast()
            .map(ClientError::Unreachable)
            .or_else(|error| error.downcast().map(ClientError::Rejected))
            .or_else(|error| error.downcast().map(ClientError::Unknown))
            .unwrap_or_else(|error| ClientError::Unanswered(error.into()))
    }
}
