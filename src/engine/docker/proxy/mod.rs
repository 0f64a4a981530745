//! The Docker API proxy: a socket on which the driver `overlay` and the routing mesh are vxmesh's.
//!
//! Docker's own overlay networks and its routing mesh need the kernel's modules vxlan and ip_vs.
//! With this socket, the same commands make networks and published ports of vxmesh. dockerd gets
//! every call, and the proxy changes only these:
//!
//! | call | change |
//! | --- | --- |
//! | `POST /networks/create` | the driver `overlay` becomes [`DRIVER`] |
//! | `GET /networks`, `/networks/ID` | [`DRIVER`] is shown as `overlay`, and matches a filter for it |
//! | `POST /services/create`, `/services/ID/update` | routing mesh ports become [`LABEL`], on a vxmesh network |
//! | `GET /services`, `/services/ID` | the label becomes ports again |
//! | `GET /containers/json`, `/containers/ID/json`, `/tasks`, `/tasks/ID` | vxmesh's host ports are added |

mod body;
mod call;
mod client;
mod containers;
mod dockerd;
mod early;
mod fields;
mod ingress;
mod label;
mod networks;
mod options;
mod refusal;
mod relay;
mod services;

use std::convert::Infallible;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;

use client::Client;
use containers::Containers;
pub use containers::Find;
use dockerd::Dockerd;
pub use label::{LABEL, published};

pub use super::ids::DRIVER;

/// Each connection takes up to three file descriptors.
const MOST: usize = 500;

/// The backoff after accept(2) has failed, as it does without free file descriptors.
const PAUSE: Duration = Duration::from_millis(100);

/// The answer to a client when [`MOST`] others are connected.
const FULL: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/json\r\n\
Connection: close\r\n\r\n{\"message\": \"500 clients are connected to vxmesh's Docker socket: end some of them\"}\n";

/// Serves Docker's API at `listener`; dockerd itself listens at the socket `docker`. `find` knows
/// the ports that vxmesh opens for containers.
pub async fn serve(listener: UnixListener, docker: PathBuf, find: Box<Find>) {
    let dockerd = Arc::new(Dockerd::new(docker));
    let containers = Arc::new(Containers::new(find));
    let places = Arc::new(Semaphore::new(MOST));
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!("cannot accept a connection on the Docker API proxy's socket: {error}");
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        let Ok(place) = places.clone().try_acquire_owned() else {
            // A new socket's buffer is empty, so the answer fits.
            let _ = stream.try_write(FULL);
            continue;
        };
        if let Ok(socket) = stream.as_fd().try_clone_to_owned() {
            let (dockerd, containers) = (dockerd.clone(), containers.clone());
            let client = Client { dockerd, containers, socket, _place: place };
            tokio::spawn(client.serve(stream));
        }
    }
}

impl Client {
    async fn serve(self, stream: UnixStream) {
        let client = Arc::new(self);
        let answer = service_fn(move |request| {
            let answer = call::answer(client.clone(), request);
            async { Ok::<_, Infallible>(answer.await.unwrap_or_else(body::error_response)) }
        });
        let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), answer);
        // The only error is a client that has gone.
        let _ = connection.with_upgrades().await;
    }
}
