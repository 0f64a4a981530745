//! The client side of RPCs to other nodes.

use std::io;
use std::net::SocketAddr;

use super::state::Shared;
use crate::core::cluster::entry::Entry;
use crate::core::cluster::rpc::{Request, Response};
use crate::core::cluster::secret::token::Token;
use crate::host::stream;

impl Shared {
    /// The cluster's join token.
    pub(super) fn token(&self) -> Option<Token> {
        self.lock().token()
    }

    /// Sends a request to a member. First waits until every entry that the request may reveal is on disk.
    pub(super) async fn ask(&self, exchange: &[u8; 32], at: SocketAddr, request: &Request) -> io::Result<Response> {
        let (identity, tag) = {
            let state = self.lock();
            (state.cluster.identity.clone(), state.cluster.tag)
        };
        if !tells_nothing(request) {
            self.stored().await.map_err(io::Error::other)?;
        }
        let joins = |entries: &[Entry]| entries.first().is_some_and(|e| e.author == identity.id());
        if let Request::Join { entries, .. } = request
            && joins(entries)
            && let Some(token) = self.token()
        {
            return stream::join(&identity, &token, at, request).await;
        }
        stream::ask(&identity, tag, exchange, at, request).await
    }
}

/// Whether neither the request nor its response reveals this node's entries.
pub(super) fn tells_nothing(request: &Request) -> bool {
    request.is_without_entries() || matches!(request, Request::Digests { .. } | Request::Detach { .. })
}
