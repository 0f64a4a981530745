//! A TLS server name or an HTTP host on its way from the edge process to the judge.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::EdgeFlowId;

/// A server name that waits for its verdict. It travels between shards as bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServerNameCheck {
    pub(crate) flow: EdgeFlowId,
    pub(crate) container: SocketAddr,
    pub(crate) server: SocketAddr,
    /// `None` if the connection has none.
    pub(crate) name: Option<String>,
}
