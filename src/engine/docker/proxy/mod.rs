//! The Docker API proxy: a socket on which the driver `overlay` and the routing mesh are vxmesh's.
//!
//! Docker's own overlay networks and its routing mesh need the kernel's modules vxlan and ip_vs.
//! With this socket, the same commands make networks and published ports of vxmesh. The context
//! process accepts the clients, and passes most calls straight to dockerd. The proxy gets only these:
//!
//! | call | change |
//! | --- | --- |
//! | `POST /networks/create` | the driver `overlay` becomes [`SWARM_DRIVER`], or `vxmesh` without Swarm |
//! | the same, if the kernel cannot run bridges | a bridge becomes a stand-in, with the driver `vxmesh` |
//! | `GET /networks`, `/networks/ID` | such a network is shown with the original driver, and matches a filter for it |
//! | `POST /services/create`, `/services/ID/update` | mesh ports become [`PUBLISH_LABEL`], on a vxmesh network |
//! | `GET /services`, `/services/ID` | the label becomes ports again, except for entries with an address |
//! | `GET /containers/json`, `/containers/ID/json`, `/tasks`, `/tasks/ID` | vxmesh's host ports are added |
//! | `POST /containers/create`, and changes of services | mounts of dockerd's socket get this socket |

mod body;
mod call;
mod containers;
mod dockerd;
mod early_response;
mod error;
mod field_names;
mod fields;
mod ingress;
mod label;
mod mounts;
mod networks;
mod options;
mod services;
pub(super) mod stacks;
mod state;

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

pub use containers::FindContainerPorts;
pub(super) use label::{BoundNumbers, PUBLISH_LABEL_FORMS};
pub use label::{PUBLISH_LABEL, published};
pub(super) use state::{DaemonLookups, DockerProxy};

use super::context::router::{DaemonPresence, Routing, accept_clients};
pub use super::ids::SWARM_DRIVER;
use crate::host::process::context_process::{ContextLine, ContextSetup, path_of};

/// The calls that the proxy works on at once. Each takes two file descriptors. Others wait in the context process.
const MAX_PROXY_CALLS: usize = 500;

/// Serves Docker's API at `listener` within this process, without a context process. dockerd itself listens at the
/// socket `docker`. `find` knows the ports that vxmesh opens for containers.
pub async fn serve(listener: UnixListener, docker: PathBuf, find: Box<FindContainerPorts>) {
    let (to_proxy, from_router) = match ContextLine::pair() {
        Ok(ends) => ends,
        Err(error) => return tracing::error!("cannot create a socket pair for the Docker API proxy: {error}"),
    };

    let lookups = DaemonLookups { find_ports: find, check_network: Box::new(|_| None) };
    let proxy = Arc::new(DockerProxy::new(&docker, path_of(&listener).ok().as_deref(), lookups));
    let daemon = DaemonPresence::Connected(Arc::new(to_proxy));
    let routing = watch::Sender::new(Routing { setup: Arc::new(context_setup(&proxy)), daemon });
    tokio::spawn(serve_calls(proxy, from_router));
    match accept_clients(&listener, &routing).await {}
}

/// What a context process must know to work for this proxy.
pub(super) fn context_setup(proxy: &DockerProxy) -> ContextSetup {
    ContextSetup { dockerd: proxy.dockerd.socket.clone(), routes: call::changed_routes() }
}

/// Answers the calls of a context process until that ends.
pub(super) async fn serve_calls(proxy: Arc<DockerProxy>, line: ContextLine) {
    let places = Arc::new(Semaphore::new(MAX_PROXY_CALLS));
    while let Ok(place) = places.clone().acquire_owned().await
        && let Some(stream) = line.take_call().await
    {
        tokio::spawn(serve_call(proxy.clone(), stream, place));
    }
}

async fn serve_call(proxy: Arc<DockerProxy>, stream: UnixStream, _place: OwnedSemaphorePermit) {
    let answer = service_fn(|request| async {
        Ok::<_, Infallible>(call::answer(&proxy, request).await.unwrap_or_else(body::error_response))
    });
    // Scripts look for the fields as dockerd spells them. The only error is a client that has gone.
    let _ = http1::Builder::new().title_case_headers(true).serve_connection(TokioIo::new(stream), answer).await;
}
