//! Errors in the form that Docker's clients print.

use hyper::StatusCode;

/// Why a call was not passed on, or has no answer.
#[derive(Debug)]
pub(super) struct ApiError(pub(super) StatusCode, pub(super) String);
