//! The host and the framing of HTTP/1 requests (RFC 9112).
//!
//! A client that makes a server see the end of a request elsewhere can hide a request for another host in a body
//! (request smuggling, section 11.2). So whatever servers read in different ways is invalid here.

use httparse::{EMPTY_HEADER, Header, Request, Status};

use super::host_name::Unparsed::{self, Incomplete, Invalid};
use super::host_name::normalized;

pub(super) const MAX_HTTP_FIELDS: usize = 256;
/// Sizes of 60 bits leave room for sums.
const MAX_SIZE_DIGITS: usize = 15;
const CRLF: &[u8] = b"\r\n";
/// The characters of a token besides letters and digits (RFC 9110 section 5.6.2).
const TOKEN_SYMBOLS: &[u8] = b"!#$%&'*+-.^_`|~";

/// The request line and the header section.
pub(crate) struct RequestHead {
    pub(crate) len: usize,
    /// Without the port, in lower case.
    pub(crate) host: String,
    /// `None` if the body is chunked.
    pub(crate) body_len: Option<u64>,
    /// Whether it asks for an upgrade to WebSocket, and to nothing else (RFC 6455 section 4.1).
    pub(crate) is_websocket: bool,
}

impl RequestHead {
    pub(crate) fn read(stream: &[u8]) -> Result<RequestHead, Unparsed> {
        let mut fields = [EMPTY_HEADER; MAX_HTTP_FIELDS];
        let mut request = Request::new(&mut fields);
        let len = parse_head(&mut request, stream)?;

        let host = origin_host(&request).ok_or(Invalid)?;
        let body_len = body_len(&request, &stream[len..])?;

        let upgrade = only_value(request.headers, "upgrade").unwrap_or_default().unwrap_or_default();
        let is_websocket =
            request.method == Some("GET") && body_len == Some(0) && upgrade.eq_ignore_ascii_case(b"websocket");
        Ok(RequestHead { len, host, body_len, is_websocket })
    }
}

/// Fills `request`, and returns the length of its head.
pub(super) fn parse_head<'a>(request: &mut Request<'_, 'a>, stream: &'a [u8]) -> Result<usize, Unparsed> {
    // Any word may be a method, but another protocol must not wait here for the end of a line.
    if !stream.iter().take_while(|byte| **byte != b' ').all(|byte| byte.is_ascii_uppercase() || *byte == b'-') {
        return Err(Invalid);
    }

    match request.parse(stream).map_err(|_| Invalid)? {
        Status::Partial => Err(Incomplete),
        Status::Complete(len) if has_bare_lf(&stream[..len]) => Err(Invalid),
        Status::Complete(len) => Ok(len),
    }
}

/// The host of a request to an origin server.
fn origin_host(request: &Request) -> Option<String> {
    if request.method? == "CONNECT" {
        return None;
    }
    let host = host_of(only_value(request.headers, "host").ok()??)?;

    // The authority of a target in absolute form beats `Host` (section 3.2.2), but not at every server.
    let target = request.path?;
    if !target.starts_with('/') && target != "*" {
        let (_, rest) = target.split_once("://").filter(|(scheme, _)| scheme.eq_ignore_ascii_case("http"))?;
        host_of(rest.split(['/', '?']).next()?.as_bytes()).filter(|authority| *authority == host)?;
    }
    Some(host)
}

/// The length of a request's body, or `None` if it is chunked. `rest` has the bytes behind the head.
pub(super) fn body_len(request: &Request, rest: &[u8]) -> Result<Option<u64>, Unparsed> {
    let coding = only_value(request.headers, "transfer-encoding")?;
    let len = match (coding, only_value(request.headers, "content-length")?) {
        (None, None) => Some(0),
        (None, Some(length)) => Some(number(length, 10).ok_or(Invalid)?),
        (Some(coding), None) if coding.eq_ignore_ascii_case(b"chunked") && request.version == Some(1) => None,
        _ => return Err(Invalid),
    };

    // Some servers ignore the body of these methods, and take it for the next request (RFC 9110 section 9.3.1).
    if matches!(request.method, Some("GET" | "HEAD")) {
        let len = len.and_then(|len| usize::try_from(len).ok()).ok_or(Invalid)?;
        if may_hide_request(rest.get(..len).ok_or(Incomplete)?) {
            return Err(Invalid);
        }
    }
    Ok(len)
}

/// Whether a server could find a request line in a body, also one that the next request completes. JSON has none.
fn may_hide_request(body: &[u8]) -> bool {
    const VERSION_PREFIX: &[u8] = b"HTTP/";
    // Lenient servers take any word for a method, and skip lines that they cannot read.
    let has_version = body.windows(VERSION_PREFIX.len()).any(|bytes| bytes.eq_ignore_ascii_case(VERSION_PREFIX));
    has_version || body.split(|byte| CRLF.contains(byte)).any(begins_with_method)
}

/// Whether a line's first word is a token, and a blank follows. Section 3 lets servers take other whitespace for one.
fn begins_with_method(line: &[u8]) -> bool {
    let from_word = line.iter().skip_while(|byte| **byte <= b' ');
    let mut after_word = from_word.skip_while(|byte| byte.is_ascii_alphanumeric() || TOKEN_SYMBOLS.contains(byte));
    after_word.next().is_some_and(|byte| *byte <= b' ')
}

/// The length of a chunk's first line, and of its data (section 7.1).
pub(crate) fn read_chunk_size(stream: &[u8]) -> Result<(usize, u64), Unparsed> {
    let end = stream.iter().position(|byte| *byte == b'\n').ok_or(Incomplete)?;
    let line = stream[..=end].strip_suffix(CRLF).ok_or(Invalid)?;
    // Some servers read a quoted extension beyond the end of its line.
    let is_plain = line.iter().all(|byte| matches!(byte, b' '..=b'~') && *byte != b'"');
    let size = line.split(|byte| *byte == b';').next().and_then(|digits| number(digits, 16));
    size.filter(|_| is_plain).map(|size| (end + 1, size)).ok_or(Invalid)
}

/// The length of the line end behind a chunk's data.
pub(crate) fn read_chunk_end(stream: &[u8]) -> Result<usize, Unparsed> {
    match stream.starts_with(CRLF) {
        true => Ok(CRLF.len()),
        false => Err(if CRLF.starts_with(stream) { Incomplete } else { Invalid }),
    }
}

/// The length of the trailer section, with the empty line that ends it (section 7.1.2).
pub(crate) fn read_trailers(stream: &[u8]) -> Result<usize, Unparsed> {
    let mut fields = [EMPTY_HEADER; MAX_HTTP_FIELDS];
    let parsed = httparse::parse_headers(stream, &mut fields).map_err(|_| Invalid)?;
    let Status::Complete((len, fields)) = parsed else { return Err(Incomplete) };
    // Some servers merge trailers into the header section.
    if has_bare_lf(&stream[..len]) || only_value(fields, "host") != Ok(None) { Err(Invalid) } else { Ok(len) }
}

/// Whether a server's first bytes accept an upgrade. `None` if it takes more of them to say.
pub(crate) fn is_switching_protocols(stream: &[u8]) -> Option<bool> {
    const STATUS: &[u8] = b"HTTP/1.1 101";
    if stream.starts_with(STATUS) {
        Some(true)
    } else if STATUS.starts_with(stream) {
        None
    } else {
        Some(false)
    }
}

/// The value of a field that must not come twice.
pub(super) fn only_value<'a>(fields: &[Header<'a>], name: &str) -> Result<Option<&'a [u8]>, Unparsed> {
    let mut named = fields.iter().filter(|field| field.name.eq_ignore_ascii_case(name));
    let value = named.next().map(|field| field.value.trim_ascii());
    if named.next().is_some() { Err(Invalid) } else { Ok(value) }
}

/// The name in `name` or `name:port`.
fn host_of(authority: &[u8]) -> Option<String> {
    let mut parts = authority.splitn(2, |byte| *byte == b':');
    normalized(parts.next()?).filter(|_| parts.all(|port| port.iter().all(u8::is_ascii_digit)))
}

/// A number without a sign, a prefix or spaces.
pub(super) fn number(digits: &[u8], radix: u32) -> Option<u64> {
    let digits = Some(digits).filter(|digits| (1..=MAX_SIZE_DIGITS).contains(&digits.len()))?;
    digits
        .iter()
        .try_fold(0, |sum, digit| Some(sum * u64::from(radix) + u64::from(char::from(*digit).to_digit(radix)?)))
}

/// Whether a line ends without CR. Only some servers take that for its end (section 2.2).
fn has_bare_lf(lines: &[u8]) -> bool {
    lines.split_inclusive(|byte| *byte == b'\n').any(|line| !line.ends_with(CRLF))
}
