//! Answers other hosts' questions about traffic.

use std::sync::Arc;

use serde::Serialize;
use tokio::sync::Semaphore;

use crate::core::cluster::entry::NodeId;
use crate::core::cluster::rpc::Response;
use crate::daemon::Control;
use crate::daemon::question::Question;
use crate::host::error::{Error, blocking, failed};

/// Most questions at a time. Questions and users' commands share the blocking threads.
static TURNS: Semaphore = Semaphore::const_new(16);

impl Control {
    /// Answers a member.
    pub(super) async fn answer_question(
        self: &Arc<Self>,
        peer: NodeId,
        question: &str,
    ) -> Response {
        let name = &self.options.name;
        let Ok(_turn) = TURNS.try_acquire() else {
            return Response::Refused(format!("host {name} has too many questions: try again"));
        };
        let Ok(question) = serde_json::from_slice(question.as_bytes()) else {
            let version = env!("CARGO_PKG_VERSION");
            return Response::Refused(format!(
                "host {name} runs vxmesh {version}, and does not know this question: upgrade it"
            ));
        };
        let control = self.clone();
        let answer = match question {
            Question::Explain(request) => self.explain_here(&request).await.and_then(json),
            Question::Traffic => blocking(move || json(control.observer.traffic())).await,
            Question::Flows { filter, after } => {
                blocking(move || json(control.observer.flows(&filter, after))).await
            }
            Question::Listeners { endpoint, protocol } => {
                blocking(move || json(control.listeners(&endpoint, protocol)?)).await
            }
            Question::Capture { endpoint, request } => {
                blocking(move || json(control.capture_here(endpoint, request, Some(peer))?)).await
            }
        };
        answer.map_or_else(|e| Response::Refused(e.to_string()), Response::Answer)
    }
}

fn json(answer: impl Serialize) -> Result<String, Error> {
    serde_json::to_string(&answer).map_err(failed("the answer cannot be written as JSON"))
}
