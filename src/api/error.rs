//! The body of an error response.

use serde::{Deserialize, Serialize};

/// An error's message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Error {
    /// The problem, and what to do: one sentence.
    pub message: String,
}

/// The body of every error response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ErrorDetails {
    /// The message.
    #[serde(flatten)]
    pub error: Error,
    /// A stable code for programs, since the message may change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<ErrorCode>,
}

/// Why a request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ErrorCode {
    /// The request is invalid.
    Invalid,
    /// The daemon does not know the route, the method, or a field or variant of the request. A later version may.
    UnknownRequest,
    /// Only root may do this.
    Forbidden,
    /// The request names an object that does not exist.
    NotFound,
    /// The request conflicts with the current state, or a name in it is ambiguous.
    Conflict,
    /// The request body did not arrive in time.
    Timeout,
    /// The request's body is too large.
    TooLarge,
    /// An internal or system error occurred.
    Failed,
    /// A code that only a later version knows.
    #[serde(other)]
    Later,
}

impl ErrorDetails {
    pub(crate) fn new(code: ErrorCode, message: String) -> ErrorDetails {
        ErrorDetails { error: Error { message }, code: Some(code) }
    }
}

impl ErrorCode {
    /// The code of a response with this HTTP status, unless its sender knows better.
    pub(crate) fn of_status(status: u16) -> ErrorCode {
        match status {
            400 => ErrorCode::Invalid,
            403 => ErrorCode::Forbidden,
            404 => ErrorCode::NotFound,
            405 => ErrorCode::UnknownRequest,
            408 => ErrorCode::Timeout,
            409 => ErrorCode::Conflict,
            413 => ErrorCode::TooLarge,
            _ => ErrorCode::Failed,
        }
    }

    /// The code of a request that serde has refused. Its errors have nothing but their text.
    pub(crate) fn of_serde_error(text: &str) -> ErrorCode {
        let is_unknown = ["unknown field `", "unknown variant `"].iter().any(|words| text.contains(words));
        if is_unknown { ErrorCode::UnknownRequest } else { ErrorCode::Invalid }
    }
}
