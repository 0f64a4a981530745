//! The proxy's errors.

use hyper::StatusCode;

/// An HTTP status and a message for the client.
#[derive(Debug)]
pub(super) struct ProxyError(pub(super) StatusCode, pub(super) String);
