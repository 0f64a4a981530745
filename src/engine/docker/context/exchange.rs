//! Copies one request to a server, and its response back. Both directions run at once: dockerd may answer before it has
//! read a body, and `attach` and `exec` hijack the connection, which then carries raw bytes.

use std::io::{self, ErrorKind};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, copy_buf, sink};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::http::{BodyFraming, ResponseHead, request_line};
use crate::host::process::liveness::is_hung_up;

/// More than Go's limit of 1 MiB and a few KiB, so that it is dockerd that refuses a longer head.
const MAX_HEAD_LEN: usize = (1 << 20) + (16 << 10);
const COPY_BUFFER_LEN: usize = 64 << 10;
/// How often a client from which nothing is read is polled for POLLHUP.
const HANGUP_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a client may go on writing after its last response.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

type ConnectionReader = BufReader<OwnedReadHalf>;

/// A connection with a client or a server.
pub(super) struct HttpConnection {
    pub(super) reader: ConnectionReader,
    pub(super) writer: OwnedWriteHalf,
}

/// A request whose head has been read from the client, and whose body has not.
pub(super) struct PendingRequest<'a> {
    pub(super) head: &'a [u8],
    pub(super) method: &'a [u8],
    pub(super) body: BodyFraming,
    /// Whether the server learns that the client has half-closed the connection behind its request.
    pub(super) forwards_half_close: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExchangeOutcome {
    /// Both messages are whole, and the client may send another request.
    KeepAlive,
    Close,
    /// The server has closed its connection without a response.
    Unanswered,
}

impl HttpConnection {
    pub(super) fn new(stream: UnixStream) -> HttpConnection {
        let (reader, writer) = stream.into_split();
        HttpConnection { reader: BufReader::with_capacity(COPY_BUFFER_LEN, reader), writer }
    }

    /// Reads the next request's head, or as much as there is of it. It is empty at the end of the connection.
    pub(super) async fn read_request_head(&mut self) -> Vec<u8> {
        let mut head = Vec::new();
        // Some clients send a line end behind a body (RFC 9112 section 2.2).
        while !read_line(&mut self.reader, &mut head).await && head.ends_with(b"\n") {
            head.clear();
        }

        // dockerd refuses a malformed first line without waiting for more.
        if request_line(&head).is_some() {
            while read_line(&mut self.reader, &mut head).await {}
        }
        head
    }

    /// Passes this client's request to `server`, and the response back.
    pub(super) async fn exchange(&mut self, request: &PendingRequest<'_>, server: UnixStream) -> ExchangeOutcome {
        let mut server = HttpConnection::new(server);
        let (hijack, is_hijacked) = watch::channel(false);
        let mut upload = Upload { unsent: request.body, is_hijacked };

        let sending = async {
            // An error ends this direction only: a server that has stopped reading may still write.
            let _ = upload.run(request, &mut self.reader, &mut server.writer).await;
            hung_up(&self.reader).await;
        };
        let receiving = copy_response(request.method, &mut server.reader, &mut self.writer, &hijack);
        let outcome = tokio::select! {
            () = sending => ExchangeOutcome::Close,
            outcome = receiving => outcome.unwrap_or(ExchangeOutcome::Close),
        };

        match outcome {
            // The rest of the body would be taken for the next request.
            ExchangeOutcome::KeepAlive if upload.unsent != BodyFraming::Ended => ExchangeOutcome::Close,
            outcome => outcome,
        }
    }

    /// Closes in stages (RFC 9112 section 9.6). A client that still writes its request would otherwise fail with EPIPE,
    /// and never read why it was refused.
    pub(super) async fn close(mut self) {
        drop(self.writer);
        let _ = timeout(LINGER_TIMEOUT, copy_buf(&mut self.reader, &mut sink())).await;
    }
}

/// The direction from the client to the server.
struct Upload {
    /// The part of the request's body that the server has not got yet.
    unsent: BodyFraming,
    /// Becomes true once the response shows that the server reads no further request from its connection.
    is_hijacked: watch::Receiver<bool>,
}

impl Upload {
    /// Copies one HTTP request from a Docker client to the server. If the response hijacks the connection, which makes
    /// it a raw stream as for `docker attach`, also copies all that follows until the client's end of file.
    /// `self.unsent` is the framing of what remains to be copied.
    async fn run(
        &mut self,
        request: &PendingRequest<'_>,
        client: &mut ConnectionReader,
        server: &mut OwnedWriteHalf,
    ) -> io::Result<()> {
        server.write_all(request.head).await?;

        while self.unsent != BodyFraming::Malformed && !client.fill_buf().await?.is_empty() {
            // A hijack can come in the middle of a body: a client may announce a chunked one, and send raw bytes once
            // it has the response.
            if *self.is_hijacked.borrow() {
                self.unsent = BodyFraming::UntilClose;
            }

            if self.unsent == BodyFraming::Ended {
                // These bytes are the next request, or a container's input. Only the response can tell.
                tokio::select! {
                    _ = self.is_hijacked.changed() => {}
                    () = hung_up(client) => return Ok(()),
                }
            } else {
                self.unsent = copy_buffered(self.unsent, client, server).await?;
            }
        }

        // `docker exec -i` half-closes at the end of its input, and waits for the output.
        if request.forwards_half_close || self.unsent != BodyFraming::Ended {
            server.shutdown().await?;
        }
        Ok(())
    }
}

/// Copies one HTTP response from the server to the client, with the interim (1xx) ones before it. Returns whether the
/// connection can take another request. `method` is that of the request, on which the body's framing depends.
async fn copy_response(
    method: &[u8],
    server: &mut ConnectionReader,
    client: &mut OwnedWriteHalf,
    hijack: &watch::Sender<bool>,
) -> io::Result<ExchangeOutcome> {
    let response = loop {
        let mut head = Vec::new();
        while read_line(server, &mut head).await {}
        if head.is_empty() {
            return Ok(ExchangeOutcome::Unanswered);
        }

        client.write_all(&head).await?;
        let response = ResponseHead::parse(&head, method).ok_or(ErrorKind::InvalidData)?;
        if !response.is_interim {
            break response;
        }
    };

    // A response that lasts until the close, as for `docker attach`, hijacks the connection. Tell the sending half,
    // which then passes on all that the client sends.
    let mut body = response.body;
    if body == BodyFraming::UntilClose {
        hijack.send_replace(true);
    }
    while body != BodyFraming::Ended {
        if body == BodyFraming::Malformed || server.fill_buf().await?.is_empty() {
            return Ok(ExchangeOutcome::Close);
        }
        body = copy_buffered(body, server, client).await?;
    }
    Ok(if response.keeps_alive { ExchangeOutcome::KeepAlive } else { ExchangeOutcome::Close })
}

/// Copies those buffered bytes that belong to the body. Returns what is left of it.
async fn copy_buffered(
    mut body: BodyFraming,
    from: &mut ConnectionReader,
    to: &mut OwnedWriteHalf,
) -> io::Result<BodyFraming> {
    let len = body.advance(from.buffer());
    to.write_all(&from.buffer()[..len]).await?;
    from.consume(len);
    Ok(body)
}

/// Appends a line to a head. Returns whether the head goes on: not after an empty line, at the connection's end, or at
/// [`MAX_HEAD_LEN`].
async fn read_line(from: &mut ConnectionReader, head: &mut Vec<u8>) -> bool {
    let start = head.len();
    let read = from.take((MAX_HEAD_LEN - start) as u64).read_until(b'\n', head).await;
    read.is_ok() && !matches!(&head[start..], b"" | b"\n" | b"\r\n")
}

/// Waits until the client has closed both halves. Output would show it, but an idle container has none.
async fn hung_up(client: &ConnectionReader) {
    while !is_hung_up(client.get_ref().as_ref()) {
        sleep(HANGUP_POLL_INTERVAL).await;
    }
}
