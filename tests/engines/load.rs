//! Requests at a steady pace, each on a new connection.

use std::fs::File;
use std::net::SocketAddr;
use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{interval, timeout};

/// How long a client waits for its answer.
const CLIENT_ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// A client that asks until [`Load::end`].
pub(crate) struct Load {
    client: JoinHandle<Vec<Request>>,
    /// The client stops when this channel closes.
    running: Sender<()>,
}

/// A request that is over.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) began: Instant,
    pub(crate) took: Duration,
    /// Why the request got no answer.
    pub(crate) lost: Option<String>,
}

impl Load {
    /// Starts to ask a web server for a page, from a network namespace.
    pub(crate) fn start(namespace: File, server: &str, per_second: u32) -> Load {
        let server = server.parse().unwrap();
        let (running, stop) = mpsc::channel();
        let client = thread::spawn(move || {
            nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(keep_asking(server, per_second, stop))
        });
        Load { client, running }
    }

    /// Begins no further request. The iterator waits for the requests that have begun.
    pub(crate) fn end(self) -> impl Iterator<Item = Request> {
        drop(self.running);
        std::iter::once(self.client).flat_map(|client| client.join().unwrap())
    }
}

async fn keep_asking(server: SocketAddr, per_second: u32, stop: Receiver<()>) -> Vec<Request> {
    let (mut pace, mut requests) = (interval(Duration::from_secs(1) / per_second), JoinSet::new());
    while stop.try_recv() == Err(TryRecvError::Empty) {
        pace.tick().await;
        requests.spawn(async move {
            let began = Instant::now();
            let asked = timeout(CLIENT_ANSWER_TIMEOUT, ask(server)).await;
            let lost = asked.unwrap_or_else(|_| Err("no answer".to_owned())).err();
            Request { began, took: began.elapsed(), lost: lost.map(|e| format!("{server}: {e}")) }
        });
    }
    requests.join_all().await
}

async fn ask(server: SocketAddr) -> Result<(), String> {
    let mut stream = TcpStream::connect(server).await.map_err(|e| e.to_string())?;
    let (client, mut page) = (stream.local_addr().unwrap().ip(), String::new());
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.map_err(|e| e.to_string())?;
    match stream.read_to_string(&mut page).await {
        Ok(_) if page.ends_with(&format!(" {client}\n")) => Ok(()),
        Ok(_) => Err(format!("the answer {page:?}")),
        Err(e) => Err(format!("{e}, after {} bytes", page.len())),
    }
}
