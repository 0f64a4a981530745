//! A minimal HTTP client for the API, with one request for each connection. There is no shared code
//! with the program's own client.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;

/// An answer of the API.
#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    /// JSON, or a string if the body is other text.
    pub body: Value,
}

impl Answer {
    /// Returns the sentence of an error.
    pub fn message(&self) -> &str {
        self.body["message"].as_str().unwrap_or_default()
    }
}

/// Connects, with timeouts instead of endless waits.
pub fn connect(socket: &Path) -> UnixStream {
    try_connect(socket).unwrap()
}

fn try_connect(socket: &Path) -> io::Result<UnixStream> {
    let stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(Duration::from_secs(30)))?;
    stream.set_write_timeout(Some(Duration::from_secs(30)))?;
    Ok(stream)
}

/// Sends a request with a JSON body, or without a body if `body` is null.
pub fn request(socket: &Path, method: &str, path: &str, body: &Value) -> Answer {
    try_request(socket, method, path, body)
        .unwrap_or_else(|e| panic!("no answer to {method} {path} at {}: {e}", socket.display()))
}

/// As [`request`]. Fails if the daemon does not listen, ends meanwhile, or is too slow.
pub fn try_request(socket: &Path, method: &str, path: &str, body: &Value) -> io::Result<Answer> {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let mut stream = try_connect(socket)?;
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nHost: vxmesh\r\nConnection: close\r\n\
         Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )?;
    read_answer(stream)
}

/// Reads an answer up to the connection's end. `None` if the answer is not HTTP.
pub fn answer(stream: UnixStream) -> Option<Answer> {
    read_answer(stream).ok()
}

fn read_answer(mut stream: UnixStream) -> io::Result<Answer> {
    let mut bytes = Vec::new();
    // The server need not read the whole request, so a reset may follow the answer.
    let error = stream.read_to_end(&mut bytes).err();
    let text = String::from_utf8_lossy(&bytes);
    parse(&text).ok_or_else(|| error.unwrap_or_else(|| io::Error::other(format!("{text:?} is not HTTP"))))
}

fn parse(text: &str) -> Option<Answer> {
    let (head, body) = text.split_once("\r\n\r\n")?;
    let status = head.strip_prefix("HTTP/1.1 ")?.split(' ').next()?.parse().ok()?;
    let other = || if body.is_empty() { Value::Null } else { body.into() };
    Some(Answer { status, body: serde_json::from_str(body).unwrap_or_else(|_| other()) })
}
