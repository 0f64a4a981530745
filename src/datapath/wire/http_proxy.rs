//! Requests to an HTTP proxy (RFC 9112 section 3.2), and its answer to CONNECT (RFC 9110 section 9.3.6).
//!
//! A request is passed on with a head that is written anew, so that the next proxy cannot find another server in it.

use std::net::Ipv6Addr;

use httparse::{EMPTY_HEADER, Header, Request, Response, Status};

use super::host_name::Unparsed::{self, Incomplete, Invalid};
use super::host_name::normalized;
use super::http::{self, MAX_HTTP_FIELDS};

/// So many bytes always decide.
pub const MAX_PROXY_HEAD_LEN: usize = 32 << 10;

const URL_SCHEMES: [(&str, u16); 2] = [("http", 80), ("https", 443)];
/// A proxy removes the fields that `Connection` names. Without these, a body would become the next request.
const ESSENTIAL_FIELDS: [&str; 3] = ["host", "content-length", "transfer-encoding"];

/// The bytes are malformed, too long, or a server might read them in another way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct InvalidMessage;

/// A server, as a URL or CONNECT names it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[doc(hidden)]
pub struct Authority {
    /// A name in lower case, or an address without brackets. Safe to print.
    pub host: String,
    pub port: u16,
}

impl Authority {
    /// Reads `host`, `host:port` or `[address]:port`.
    pub fn parse(text: &str, default_port: Option<u16>) -> Option<Authority> {
        let (host, rest) = match text.strip_prefix('[') {
            Some(bracketed) => {
                let (address, rest) = bracketed.split_once(']')?;
                (address.parse::<Ipv6Addr>().ok()?.to_canonical().to_string(), rest)
            }
            None => {
                let (name, rest) = text.split_at(text.find(':').unwrap_or(text.len()));
                (normalized(name.as_bytes())?, rest)
            }
        };

        let port = match rest {
            "" => default_port?,
            _ => http::number(rest.strip_prefix(':')?.as_bytes(), 10)?.try_into().ok()?,
        };
        if port == 0 { None } else { Some(Authority { host, port }) }
    }

    fn bracketed_host(&self) -> String {
        if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() }
    }
}

impl std::fmt::Display for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.bracketed_host(), self.port)
    }
}

/// The head of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct ProxyRequest {
    /// The length of the client's head.
    pub len: usize,
    pub server: Authority,
    /// Whether the method is CONNECT.
    pub is_tunnel: bool,
    /// The head for the next proxy.
    pub forwarded: Vec<u8>,
    /// The bytes behind the head that pass as they are.
    pub body_len: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum ProxyMessage {
    Request(ProxyRequest),
    /// So many bytes belong to a chunked body, also if they have not all arrived.
    Chunk(u64),
}

/// Splits a client's stream into requests.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct RequestReader {
    expected: Expected,
    /// The value of `Proxy-Authorization` for a request that has none.
    authorization: Option<String>,
}

#[derive(Clone, Copy, Debug)]
enum Expected {
    Request,
    ChunkSize,
    ChunkEnd,
    Trailers,
}

impl RequestReader {
    pub fn new(authorization: Option<String>) -> RequestReader {
        RequestReader { expected: Expected::Request, authorization }
    }

    /// Reads the bytes behind the last message. `None` if more must come first.
    pub fn read(&mut self, stream: &[u8]) -> Result<Option<ProxyMessage>, InvalidMessage> {
        let stream = &stream[..stream.len().min(MAX_PROXY_HEAD_LEN)];
        match self.next_message(stream) {
            Ok((message, next)) => {
                self.expected = next;
                Ok(Some(message))
            }
            Err(Incomplete) if stream.len() < MAX_PROXY_HEAD_LEN => Ok(None),
            Err(_) => Err(InvalidMessage),
        }
    }

    fn next_message(&self, stream: &[u8]) -> Result<(ProxyMessage, Expected), Unparsed> {
        let (chunk_len, next) = match self.expected {
            Expected::Request => return self.read_request(stream),
            Expected::ChunkSize => match http::read_chunk_size(stream)? {
                (line_len, 0) => (line_len as u64, Expected::Trailers),
                (line_len, size) => (line_len as u64 + size, Expected::ChunkEnd),
            },
            Expected::ChunkEnd => (http::read_chunk_end(stream)? as u64, Expected::ChunkSize),
            Expected::Trailers => (http::read_trailers(stream)? as u64, Expected::Request),
        };
        Ok((ProxyMessage::Chunk(chunk_len), next))
    }

    fn read_request(&self, stream: &[u8]) -> Result<(ProxyMessage, Expected), Unparsed> {
        let mut fields = [EMPTY_HEADER; MAX_HTTP_FIELDS];
        let mut request = Request::new(&mut fields);
        let len = http::parse_head(&mut request, stream)?;

        let is_tunnel = request.method == Some("CONNECT");
        let text = request.path.ok_or(Invalid)?;
        let target = if is_tunnel { RequestTarget::of_tunnel(text) } else { RequestTarget::of_url(text) };
        let target = target.ok_or(Invalid)?;

        let body_len = http::body_len(&request, &stream[len..])?;
        if (is_tunnel && body_len != Some(0)) || request.headers.iter().any(removes_essential_field) {
            return Err(Invalid);
        }

        let forwarded = self.forwarded_head(&request, &target);
        let next = if body_len.is_some() { Expected::Request } else { Expected::ChunkSize };
        let head = ProxyRequest { len, server: target.server, is_tunnel, forwarded, body_len: body_len.unwrap_or(0) };
        Ok((ProxyMessage::Request(head), next))
    }

    fn forwarded_head(&self, request: &Request, target: &RequestTarget) -> Vec<u8> {
        let method = request.method.unwrap_or_default();
        let version = request.version.unwrap_or_default();
        let mut head = format!("{method} {} HTTP/1.{version}\r\n", target.text).into_bytes();

        // A proxy goes by the target, and replaces `Host` (section 3.2.2).
        push_field(&mut head, "Host", target.host_field.as_bytes());

        // The answer to TRACE quotes the request, and would show the password to the client (RFC 9110 section 9.3.8).
        let has_credentials =
            request.headers.iter().any(|field| field.name.eq_ignore_ascii_case("proxy-authorization"));
        if let Some(authorization) = &self.authorization
            && !has_credentials
            && method != "TRACE"
        {
            push_field(&mut head, "Proxy-Authorization", authorization.as_bytes());
        }
        for field in request.headers.iter().filter(|field| !field.name.eq_ignore_ascii_case("host")) {
            push_field(&mut head, field.name, field.value);
        }

        head.extend_from_slice(b"\r\n");
        head
    }
}

/// The second word of a request line, in the form that all proxies read alike.
struct RequestTarget {
    server: Authority,
    text: String,
    host_field: String,
}

impl RequestTarget {
    fn of_tunnel(text: &str) -> Option<RequestTarget> {
        let server = Authority::parse(text, None)?;
        Some(RequestTarget { text: server.to_string(), host_field: server.to_string(), server })
    }

    fn of_url(url: &str) -> Option<RequestTarget> {
        let (written_scheme, rest) = url.split_once("://")?;
        let (scheme, default_port) = URL_SCHEMES.into_iter().find(|it| it.0.eq_ignore_ascii_case(written_scheme))?;
        let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        // The user part is not passed on (RFC 9110 section 4.2.4), so no proxy can take it for the host. Clients send
        // `Authorization` too. Where one of these two characters ends the authority, the client means another server.
        let (user, host_and_port) = authority.rsplit_once('@').unwrap_or(("", authority));
        if user.contains(['#', '\\']) {
            return None;
        }
        let server = Authority::parse(host_and_port, Some(default_port))?;

        let host_field = if server.port == default_port { server.bracketed_host() } else { server.to_string() };
        // A proxy that ends the authority only at a slash would find b.org in `http://a.org?@b.org/`.
        let text = format!("{scheme}://{host_field}/{}", path.strip_prefix('/').unwrap_or(path));
        Some(RequestTarget { server, text, host_field })
    }
}

fn removes_essential_field(field: &Header) -> bool {
    let is_connection = ["connection", "proxy-connection"].iter().any(|name| field.name.eq_ignore_ascii_case(name));
    let mut words = field.value.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'-');
    is_connection && words.any(|word| ESSENTIAL_FIELDS.iter().any(|name| word.eq_ignore_ascii_case(name.as_bytes())))
}

fn push_field(head: &mut Vec<u8>, name: &str, value: &[u8]) {
    for part in [name.as_bytes(), b": ", value, b"\r\n"] {
        head.extend_from_slice(part);
    }
}

/// The head of a proxy's answer to CONNECT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct TunnelResponse {
    pub len: usize,
    /// Whether the status is 2xx, so that the server's bytes follow.
    pub is_open: bool,
    /// Whether the status is 407, so that the client may repeat its request with credentials.
    pub is_challenge: bool,
    /// `None` unless `Content-Length` alone says where the response ends.
    pub body_len: Option<u64>,
}

impl TunnelResponse {
    /// `None` if more bytes must come first.
    pub fn read(stream: &[u8]) -> Result<Option<TunnelResponse>, InvalidMessage> {
        let mut fields = [EMPTY_HEADER; MAX_HTTP_FIELDS];
        let mut response = Response::new(&mut fields);
        match response.parse(stream) {
            Ok(Status::Complete(len)) => Ok(Some(TunnelResponse {
                len,
                is_open: matches!(response.code, Some(200..300)),
                is_challenge: response.code == Some(407),
                body_len: content_length(response.headers),
            })),
            Ok(Status::Partial) if stream.len() < MAX_PROXY_HEAD_LEN => Ok(None),
            _ => Err(InvalidMessage),
        }
    }
}

fn content_length(fields: &[Header]) -> Option<u64> {
    match (http::only_value(fields, "transfer-encoding"), http::only_value(fields, "content-length")) {
        (Ok(None), Ok(Some(length))) => http::number(length, 10),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forwarded(head: &str) -> Result<String, InvalidMessage> {
        let mut reader = RequestReader::new(Some("Basic own".to_owned()));
        match reader.read(format!("{head}\r\n\r\n").as_bytes())? {
            Some(ProxyMessage::Request(request)) => Ok(String::from_utf8(request.forwarded).unwrap()),
            other => panic!("{head}: {other:?}"),
        }
    }

    #[test]
    fn the_next_proxy_gets_the_judged_server_and_the_users_credentials() {
        let cases = [
            ("CONNECT A.org.:0443", "CONNECT a.org:443", "a.org:443"),
            ("CONNECT [2001:DB8::0:1]:22", "CONNECT [2001:db8::1]:22", "[2001:db8::1]:22"),
            ("GET HTTP://a.org:80/x?y", "GET http://a.org/x?y", "a.org"),
            ("GET http://a.org:81?@b.org/", "GET http://a.org:81/?@b.org/", "a.org:81"),
            ("GET http://b.org:80@a.org/", "GET http://a.org/", "a.org"),
            ("GET http://ada@b.org:secret@a.org/@x", "GET http://a.org/@x", "a.org"),
        ];
        for (line, expected, host) in cases {
            let head = forwarded(&format!("{line} HTTP/1.1\r\nhost: b.org\r\nAccept: */*"));
            let fields = format!("Host: {host}\r\nProxy-Authorization: Basic own\r\nAccept: */*");
            assert_eq!(head, Ok(format!("{expected} HTTP/1.1\r\n{fields}\r\n\r\n")));
        }
    }

    #[test]
    fn a_request_with_its_own_credentials_or_for_an_echo_does_not_get_the_users() {
        for head in [
            "GET http://a.org/ HTTP/1.1\r\nHost: a.org\r\nproxy-authorization: Digest x",
            "TRACE http://a.org/ HTTP/1.1\r\nHost: a.org\r\nMax-Forwards: 0",
        ] {
            assert_eq!(forwarded(head), Ok(format!("{head}\r\n\r\n")));
        }
    }

    #[test]
    fn a_challenge_has_a_length_only_if_that_is_beyond_doubt() {
        for (fields, body_len) in [
            ("Content-Length: 5", Some(5)),
            ("Content-Length: 5\r\nContent-Length: 6", None),
            ("Content-Length: 5\r\nTransfer-Encoding: chunked", None),
            ("Connection: close", None),
        ] {
            let head = format!("HTTP/1.1 407 Who\r\n{fields}\r\n\r\n");
            let expected = TunnelResponse { len: head.len(), is_open: false, is_challenge: true, body_len };
            assert_eq!(TunnelResponse::read(head.as_bytes()), Ok(Some(expected)));
        }
    }

    #[test]
    fn a_request_that_proxies_read_in_different_ways_is_invalid() {
        let heads = [
            "GET / HTTP/1.1\r\nHost: a.org",
            "GET http://a.org\\@b.org/ HTTP/1.1",
            "GET http://a.org@/ HTTP/1.1",
            "CONNECT a.org@b.org:443 HTTP/1.1",
            "GET http://a.org#@b.org/ HTTP/1.1",
            "GET http://a.org:65616/ HTTP/1.1",
            "GET cache_object://a.org/ HTTP/1.1",
            "CONNECT a.org HTTP/1.1",
            "CONNECT a.org:443 HTTP/1.1\r\nContent-Length: 5",
            "POST http://a.org/ HTTP/1.1\r\nContent-Length: 5\r\nTransfer-Encoding: chunked",
            "POST http://a.org/ HTTP/1.1\r\nContent-Length: 5\r\nConnection: keep-alive, content-length",
        ];
        for head in heads {
            assert_eq!(forwarded(head), Err(InvalidMessage), "{head}");
        }
    }

    #[test]
    fn a_request_in_a_body_is_no_request() {
        let inner = "GET http://b.org/ HTTP/1.1\r\n\r\n";
        let stream = format!(
            "PUT http://a.org/ HTTP/1.1\r\nContent-Length: {0}\r\n\r\n{inner}\
             PUT http://c.org/ HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n{0:x}\r\n{inner}\r\n0\r\n\r\n\
             CONNECT d.org:1 HTTP/1.0\r\n\r\n",
            inner.len()
        );

        let mut reader = RequestReader::new(None);
        let mut rest = stream.as_bytes();
        let mut servers = Vec::new();
        while let Some(message) = reader.read(rest).unwrap() {
            let len = match message {
                ProxyMessage::Chunk(len) => len as usize,
                ProxyMessage::Request(request) => {
                    servers.push(request.server.to_string());
                    request.len + request.body_len as usize
                }
            };
            rest = &rest[len..];
        }
        assert_eq!(servers, ["a.org:80", "c.org:80", "d.org:1"]);
    }
}
