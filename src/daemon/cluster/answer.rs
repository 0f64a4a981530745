//! The RPC server: answers members and joining hosts.

use std::net::IpAddr;
use std::sync::Arc;

use super::{admission, routes};
use crate::core::cluster::entry::{EntryBody, NodeId, SignedEntry};
use crate::core::cluster::rpc::{RpcRequest, RpcResponse};
use crate::daemon::Control;
use crate::daemon::rpc::reveals_no_entries;
use crate::host::error::Error;
use crate::host::peer_rpc;

impl Control {
    /// Answers a member, after the effects of its request are stored. If the member leaves, the
    /// answer waits until its removal is decided.
    pub(super) async fn answer(self: &Arc<Self>, peer: NodeId, source: IpAddr, request: RpcRequest) -> RpcResponse {
        use RpcRequest::{Detach, Drain, Events, Question, Routes, Share};
        let leaves = matches!(request, RpcRequest::Leave(_));
        let at_once = reveals_no_entries(&request);
        // The state machine sees every request first. These leave further work for the daemon.
        let has_work =
            matches!(request, Share { .. } | Events { .. } | Routes | Question(_) | Drain { .. } | Detach { .. });
        let work = has_work.then(|| request.clone());
        let (response, removal) = self.change_nowait(|state| {
            state.cluster.diagnoses.last_requests.insert(peer, (source, self.now()));
            let response = state.host.machine.request(self.now(), peer, request);
            let begun = leaves && response == RpcResponse::Done;
            (response, begun.then(|| state.cluster.await_removal()))
        });
        if let Some(Share { resource, .. }) = work {
            self.log_share(&peer, resource, &response);
        }
        let response = match at_once && !matches!(response, RpcResponse::Removed(_)) {
            true => response,
            false => self.once_stored(response).await,
        };
        match (work, removal) {
            _ if response != RpcResponse::Done => response,
            (Some(Drain { endpoint, reset, .. }), _) => self.drains.answer(peer, endpoint, reset).await,
            (Some(Detach { endpoint, drain }), _) => self.answer_detach(endpoint, drain).await,
            (Some(Events { after }), _) => self.answer_events(after).await,
            (Some(Question(json)), _) => self.answer_question(peer, &json).await,
            (Some(Routes), _) => routes::tell(self.dns.resolvers()).await,
            (_, Some(removal)) => match tokio::time::timeout(peer_rpc::RPC_QUORUM_TIMEOUT, removal).await {
                Ok(Ok(Ok(()))) => RpcResponse::Done,
                Ok(Ok(Err(why))) => RpcResponse::Refused(why),
                _ => RpcResponse::Refused("the members did not agree in time".to_owned()),
            },
            _ => response,
        }
    }

    /// Answers a host that has shown the token.
    pub(super) async fn admit(
        self: &Arc<Self>,
        exchange: [u8; 32],
        source: IpAddr,
        request: RpcRequest,
    ) -> RpcResponse {
        let refused = |e: Error| RpcResponse::Refused(e.to_string());
        let request = match request {
            RpcRequest::Ping => return self.lock().host.machine.greet(),
            RpcRequest::Invite => return self.answer_invitation().unwrap_or_else(refused),
            RpcRequest::Welcome(entries) => return self.accept_welcome(entries).await.unwrap_or_else(refused),
            request => request,
        };
        if let RpcRequest::Question(query) = &request
            && let Some(answer) = self.answer_newcomer(query, source)
        {
            return answer;
        }
        // The handshake has proven the key. The request must name the same key.
        let RpcRequest::Join { exchange: x25519_key, entries } = &request else {
            return RpcResponse::Refused("a host that is no member may only ask to join".to_owned());
        };
        let author = entries.first().map(|e| e.author);
        let (true, Some(newcomer)) = (*x25519_key == exchange, author) else {
            return RpcResponse::Refused("the join request has no entry, or not the handshake's key".to_owned());
        };
        let (own, admits) = {
            let machine = &self.lock().host.machine;
            (machine.own().clone(), machine.greet() == RpcResponse::Done)
        };
        // A member that joins again adds its admission, and `status` tells of its address.
        if let ([SignedEntry { body: Some(EntryBody::Node(new)), .. }], true) = (&entries[..], admits)
            && let Err(why) = admission::check_newcomer(&own, (&newcomer, new), source).await
        {
            return RpcResponse::Refused(why);
        }
        let response = self.with_machine(|machine, now| machine.admit(now, newcomer, request));
        self.once_stored(response).await
    }

    async fn once_stored(&self, response: RpcResponse) -> RpcResponse {
        match self.stored().await {
            Ok(()) => response,
            Err(e) => RpcResponse::Refused(e.to_string()),
        }
    }
}
