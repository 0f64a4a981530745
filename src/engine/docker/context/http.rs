//! The framing of HTTP/1 (RFC 9112), as Go's net/http reads it.
//!
//! Scripts rely on what dockerd takes: lines that end with a bare LF, folded fields, and quotation marks in a query.
//! hyper refuses some of these, and `wire::http` refuses them on purpose. Nothing here validates more than it must to
//! route a message and find its end, since dockerd does that. The fuzz target `docker_context` compiles this file.

/// What the head of a request says.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RequestHead {
    pub(crate) method: Vec<u8>,
    /// Percent-decoded, since dockerd routes by that.
    pub(crate) path: Vec<u8>,
    /// With its `?`, or empty.
    query: Vec<u8>,
    fields: HeadFields,
    pub(crate) body: BodyFraming,
}

impl RequestHead {
    /// `None` if the head is incomplete, or so malformed that dockerd refuses it.
    pub(crate) fn parse(head: &[u8]) -> Option<RequestHead> {
        let [method, target, version] = request_line(head)?;
        let fields = HeadFields::parse(head, version)?;
        let body = fields.framing(BodyFraming::Ended)?;

        let (path, query) = target.split_at(target.iter().position(|byte| *byte == b'?').unwrap_or(target.len()));
        let path = percent_decode(without_authority(path))?;
        Some(RequestHead { method: method.to_vec(), path, query: query.to_vec(), fields, body })
    }

    pub(crate) fn keeps_alive(&self) -> bool {
        self.fields.keeps_alive()
    }

    /// A head of the same meaning that hyper takes.
    pub(crate) fn normalized(&self) -> Vec<u8> {
        let path = percent_encode(&self.path, b"/-._~:");
        let query = percent_encode(&self.query, b"/-._~:?&=+;%");
        let version = if self.fields.is_http_1_0 { "1.0" } else { "1.1" };
        let mut head = [&self.method, format!(" {path}{query} HTTP/{version}\r\n").as_bytes()].concat();

        for (name, value) in &self.fields.list {
            if name != b"content-length" && name != b"transfer-encoding" {
                head.extend([name, &b": "[..], value, b"\r\n"].concat());
            }
        }
        match self.body {
            BodyFraming::Length(length) => head.extend(format!("content-length: {length}\r\n").bytes()),
            BodyFraming::ChunkSize(_) => head.extend(b"transfer-encoding: chunked\r\n"),
            _ => {}
        }
        head.extend(b"\r\n");
        head
    }
}

/// What the head of a response says about the bytes behind it.
#[derive(Debug)]
pub(crate) struct ResponseHead {
    /// Whether another response to the same request follows, as after `100 Continue`.
    pub(crate) is_interim: bool,
    pub(crate) keeps_alive: bool,
    pub(crate) body: BodyFraming,
}

impl ResponseHead {
    /// `None` if the head is incomplete or malformed. `method` is the request's.
    pub(crate) fn parse(head: &[u8], method: &[u8]) -> Option<ResponseHead> {
        let mut words = lines(head).next()?.split(|byte| *byte == b' ');
        let fields = HeadFields::parse(head, words.next()?)?;
        let status = decimal(words.next()?)?;
        let is_interim = matches!(status, 100 | 102..200);

        let body = match status {
            101 => BodyFraming::UntilClose,
            204 | 304 => BodyFraming::Ended,
            _ if is_interim || method == b"HEAD" => BodyFraming::Ended,
            // Without `Upgrade` in the request, dockerd hijacks a connection with a 200 that has no length.
            _ => fields.framing(BodyFraming::UntilClose)?,
        };
        Some(ResponseHead { is_interim, keeps_alive: fields.keeps_alive(), body })
    }
}

#[derive(Debug, PartialEq, Eq)]
struct HeadFields {
    is_http_1_0: bool,
    /// Names in lower case, and unfolded values.
    list: Vec<(Vec<u8>, Vec<u8>)>,
}

impl HeadFields {
    fn parse(head: &[u8], version: &[u8]) -> Option<HeadFields> {
        let is_http_1_0 = decimal(version.strip_prefix(b"HTTP/1.")?)? == 0;

        let mut list: Vec<(Vec<u8>, Vec<u8>)> = Vec::new();
        for line in lines(head).skip(1) {
            match line.first() {
                None => return Some(HeadFields { is_http_1_0, list }),
                Some(b' ' | b'\t') => list.last_mut()?.1.extend([b" ", line.trim_ascii()].concat()),
                Some(_) => {
                    let colon = line.iter().position(|byte| *byte == b':')?;
                    list.push((line[..colon].to_ascii_lowercase(), line[colon + 1..].trim_ascii().to_vec()));
                }
            }
        }
        None
    }

    fn values(&self, wanted: &str) -> impl Iterator<Item = &[u8]> {
        self.list.iter().filter(move |(name, _)| name == wanted.as_bytes()).map(|(_, value)| value.trim_ascii())
    }

    fn keeps_alive(&self) -> bool {
        let has_option = |wanted: &[u8]| {
            let mut options = self.values("connection").flat_map(|value| value.split(|byte| *byte == b','));
            options.any(|option| option.trim_ascii().eq_ignore_ascii_case(wanted))
        };
        !has_option(b"close") && (!self.is_http_1_0 || has_option(b"keep-alive"))
    }

    /// `None` if the fields contradict each other, and `default` if none is about the body.
    fn framing(&self, default: BodyFraming) -> Option<BodyFraming> {
        // Go ignores this field in HTTP/1.0, and otherwise prefers it to a length.
        let mut codings = self.values("transfer-encoding").filter(|_| !self.is_http_1_0);
        if let Some(coding) = codings.next() {
            let is_chunked = coding.eq_ignore_ascii_case(b"chunked") && codings.next().is_none();
            return is_chunked.then_some(BodyFraming::ChunkSize(None));
        }

        let mut lengths = self.values("content-length");
        match lengths.next() {
            Some(first) if lengths.any(|other| other != first) => None,
            None | Some(b"") => Some(default),
            Some(length) => decimal(length).map(BodyFraming::of_length),
        }
    }
}

/// What comes next in a body. It finds the body's end without keeping or changing a byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BodyFraming {
    /// So many bytes, at least one.
    Length(u64),
    /// All bytes of the connection.
    UntilClose,
    /// The digits of a chunk's size, with the value of those so far.
    ChunkSize(Option<u64>),
    /// The rest of the line that has given this size.
    ChunkExtension(u64),
    /// So many bytes of a chunk, at least one.
    ChunkData(u64),
    /// The line end behind a chunk.
    ChunkEnd,
    /// A trailer field, or the empty line that ends the body.
    TrailerStart,
    TrailerRest,
    Ended,
    Malformed,
}

impl BodyFraming {
    fn of_length(length: u64) -> BodyFraming {
        if length == 0 { BodyFraming::Ended } else { BodyFraming::Length(length) }
    }

    /// Takes the connection's next bytes, and returns how many of them belong to the body.
    pub(crate) fn advance(&mut self, bytes: &[u8]) -> usize {
        use BodyFraming::*;

        let mut taken = 0;
        while let Some(byte) = bytes.get(taken) {
            let available = (bytes.len() - taken) as u64;
            let (len, next) = match *self {
                Ended | Malformed => break,
                UntilClose => (available, UntilClose),
                Length(rest) if rest > available => (available, Length(rest - available)),
                Length(rest) => (rest, Ended),
                ChunkData(rest) if rest > available => (available, ChunkData(rest - available)),
                ChunkData(rest) => (rest, ChunkEnd),
                within_line => (1, within_line.after_byte_of_line(*byte)),
            };
            taken += len as usize;
            *self = next;
        }
        taken
    }

    /// Reads the lines around the chunks (RFC 9112 section 7.1).
    fn after_byte_of_line(self, byte: u8) -> BodyFraming {
        use BodyFraming::*;

        if let (ChunkSize(size), Some(digit)) = (self, hex_digit(byte)) {
            let shifted = size.unwrap_or(0).checked_mul(16);
            return shifted.map_or(Malformed, |size| ChunkSize(Some(size + u64::from(digit))));
        }
        match (self, byte) {
            (ChunkSize(Some(0)) | ChunkExtension(0) | TrailerRest, b'\n') => TrailerStart,
            (ChunkSize(Some(size)) | ChunkExtension(size), b'\n') => ChunkData(size),
            (ChunkSize(Some(size)) | ChunkExtension(size), _) => ChunkExtension(size),
            (ChunkEnd | TrailerStart, b'\r') => self,
            (ChunkEnd, b'\n') => ChunkSize(None),
            (TrailerStart, b'\n') => Ended,
            (TrailerStart | TrailerRest, _) => TrailerRest,
            _ => Malformed,
        }
    }
}

/// The method, the target and the version in a head's first line.
pub(crate) fn request_line(head: &[u8]) -> Option<[&[u8]; 3]> {
    let line = lines(head).next().filter(|line| !line.iter().any(u8::is_ascii_control))?;
    line.splitn(4, |byte| *byte == b' ').collect::<Vec<_>>().try_into().ok()
}

/// Whether a path of any version of Docker's API has this pattern, in which a `*` stands for one segment.
pub(crate) fn path_matches(pattern: &str, path: &str) -> bool {
    let mut segments = without_version(path).split('/');
    let is_next = |wanted| segments.next().is_some_and(|segment| wanted == "*" || wanted == segment);
    pattern.split('/').all(is_next) && segments.next().is_none()
}

/// `/services` of `/v1.41/services`.
pub(crate) fn without_version(path: &str) -> &str {
    let Some((version, rest)) = path.strip_prefix("/v").and_then(|path| path.split_once('/')) else {
        return path;
    };
    let is_version = version.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    if is_version { &path[path.len() - rest.len() - 1..] } else { path }
}

/// `/info` of `http://docker/info`, and of `http:/info`, which Go takes too.
fn without_authority(target: &[u8]) -> &[u8] {
    fn from_slash(text: &[u8]) -> &[u8] {
        &text[text.iter().position(|byte| *byte == b'/').unwrap_or(text.len())..]
    }

    let rest = from_slash(target);
    let has_scheme = target[..target.len() - rest.len()].ends_with(b":");
    if has_scheme { rest.strip_prefix(b"//").map_or(rest, from_slash) } else { target }
}

/// The complete lines, without their ends.
fn lines(head: &[u8]) -> impl Iterator<Item = &[u8]> {
    let lines = head.split_inclusive(|byte| *byte == b'\n');
    lines.filter_map(|line| line.strip_suffix(b"\r\n").or(line.strip_suffix(b"\n")))
}

fn decimal(text: &[u8]) -> Option<u64> {
    str::from_utf8(text).ok()?.parse().ok()
}

fn hex_digit(byte: u8) -> Option<u8> {
    char::from(byte).to_digit(16).map(|digit| digit as u8)
}

fn percent_decode(text: &[u8]) -> Option<Vec<u8>> {
    let mut decoded = Vec::new();
    let mut bytes = text.iter().copied();
    while let Some(byte) = bytes.next() {
        match byte {
            b'%' => decoded.push(hex_digit(bytes.next()?)? * 16 + hex_digit(bytes.next()?)?),
            _ => decoded.push(byte),
        }
    }
    Some(decoded)
}

/// Encodes all but letters, digits and the bytes `kept`.
fn percent_encode(text: &[u8], kept: &[u8]) -> String {
    let mut encoded = String::new();
    for byte in text {
        if byte.is_ascii_alphanumeric() || kept.contains(byte) {
            encoded.push(char::from(*byte));
        } else {
            encoded.push_str(&format!("%{byte:02X}"));
        }
    }
    encoded
}
