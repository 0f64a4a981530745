//! Parses DNS queries, and builds responses.

use hickory_proto::op::{Edns, Header, HeaderCounts, Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::opt::EdnsOption;
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};

/// The longest query that is read, in bytes. Real queries are below 512.
pub const MAX_DNS_QUERY_LEN: usize = 4096;

/// The longest answer over UDP inside a container, where no path MTU limits it.
pub const MAX_DNS_UDP_LEN: u16 = 4096;

/// The TTL of answers about the cluster, in seconds. With Docker's 600, clients would use addresses of containers
/// that are long gone. Five seconds are still enough to absorb repeated queries.
pub const DNS_TTL: u32 = 5;

/// The transport of a query and its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DnsTransport {
    /// UDP. The answer has at most this many bytes. A longer answer is truncated (TC), and the
    /// client asks again over TCP.
    Datagram(u16),
    /// UDP from a server without TCP. An answer that has only some of the addresses, or of the cluster's own records,
    /// is not marked as truncated.
    DatagramOnly(u16),
    /// TCP. The answer has up to 65535 bytes.
    Tcp,
}

/// The most additional records in a query: an OPT record, and perhaps a signature. More could cost much CPU time,
/// since each record's name may be a long chain of compression pointers.
const MAX_ADDITIONAL_RECORDS: u16 = 2;
/// Every client accepts answers of this length over UDP (RFC 1035).
const MIN_DNS_UDP_LEN: u16 = 512;
/// The longest answer that upstream resolvers may send over UDP, so that it is not fragmented (RFC
/// 9715).
const UPSTREAM_EDNS_PAYLOAD: u16 = 1232;
/// Bytes of a header, an OPT record without options, and QTYPE and QCLASS.
const DNS_FIXED_OVERHEAD: usize = 12 + 11 + 4;
/// Bytes of a record besides name and data: type, class, TTL and length.
const DNS_RECORD_OVERHEAD: usize = 10;
/// For this many records, the name is a two-byte compression pointer. hickory-proto writes names in full after the
/// 120th.
const MAX_COMPRESSED_NAMES: usize = 100;
/// The EDNS option for an Extended DNS Error, and its data: the code "Blocked" (RFC 8914), and a text that dig shows.
const EXTENDED_DNS_ERROR_OPTION: u16 = 15;
const BLOCKED_BY_POLICY: &[u8] = b"\x00\x0fvxmesh policy";

/// A client's message, as far as it could be parsed.
pub(super) struct DnsRequest {
    metadata: Metadata,
    query: Option<Query>,
    edns: Option<Edns>,
    /// The error code, if the message is invalid or not supported.
    fault: Option<ResponseCode>,
}

impl DnsRequest {
    /// Reads a message. `None` if it must get no answer, because it is a response or shorter than a
    /// header.
    pub(super) fn read(message: &[u8]) -> Option<DnsRequest> {
        let mut decoder = BinDecoder::new(message);
        let Header { metadata, counts } = Header::read(&mut decoder).ok()?;
        if metadata.message_type == MessageType::Response {
            return None;
        }
        let mut request = DnsRequest { metadata, query: None, edns: None, fault: None };
        request.fault = match message.len() {
            0..=MAX_DNS_QUERY_LEN => request.read_on(&mut decoder, &counts).err(),
            _ => Some(ResponseCode::FormErr),
        };
        Some(request)
    }

    /// Reads the question and the EDNS record that follow the header into `self`. The error is the response code for a
    /// request that is malformed or not served. What was read until then stays, for that response.
    fn read_on(&mut self, decoder: &mut BinDecoder<'_>, counts: &HeaderCounts) -> Result<(), ResponseCode> {
        if self.metadata.op_code != OpCode::Query {
            return Err(ResponseCode::NotImp);
        }
        // RFC 9619: QDCOUNT must be 1.
        if counts.queries != 1 {
            return Err(ResponseCode::FormErr);
        }

        let query = Query::read(decoder).map_err(|_| ResponseCode::FormErr)?;
        let transfer = matches!(query.query_type, RecordType::AXFR | RecordType::IXFR);
        let class = query.query_class;
        self.query = Some(query);
        if transfer {
            return Err(ResponseCode::Refused);
        }

        if counts.answers != 0 || counts.authorities != 0 || counts.additionals > MAX_ADDITIONAL_RECORDS {
            return Err(ResponseCode::FormErr);
        }
        let extras = usize::from(counts.additionals);
        let (_, edns, _) =
            Message::read_records(decoder, extras, true, OpCode::Query).map_err(|_| ResponseCode::FormErr)?;
        self.edns = edns;
        if self.edns.as_ref().is_some_and(|edns| edns.version() != 0) {
            return Err(ResponseCode::BADVERS);
        }
        if class != DNSClass::IN {
            return Err(ResponseCode::Refused);
        }
        Ok(())
    }

    /// QNAME and QTYPE, or the error code.
    pub(super) fn question(&self) -> Result<(&Name, RecordType), ResponseCode> {
        match (&self.query, self.fault) {
            (_, Some(fault)) => Err(fault),
            (Some(query), None) => Ok((query.name(), query.query_type())),
            (None, None) => Err(ResponseCode::FormErr),
        }
    }

    /// The most records in an answer, if each has `data` bytes of data.
    pub(super) fn max_records(&self, transport: DnsTransport, data: usize) -> usize {
        let name = self.query.as_ref().map_or(0, |query| query.name().len() + 1);
        let space = self.limit(transport).saturating_sub(DNS_FIXED_OVERHEAD + name);
        let short = space / (2 + DNS_RECORD_OVERHEAD + data);
        if short <= MAX_COMPRESSED_NAMES {
            return short;
        }
        let rest = space - MAX_COMPRESSED_NAMES * (2 + DNS_RECORD_OVERHEAD + data);
        MAX_COMPRESSED_NAMES + rest / (name + DNS_RECORD_OVERHEAD + data)
    }

    /// Builds a response with these records for QNAME. `whole` says whether these are all. If so, `extras` go into
    /// the additional section if they fit: the client would ask for them next.
    pub(super) fn reply(&self, transport: DnsTransport, data: Vec<RData>, extras: Vec<Record>, whole: bool) -> Vec<u8> {
        let mut reply = self.head(ResponseCode::NoError);
        // The client then asks again over TCP. Clients without TCP, such as musl before 1.2.4, use the
        // records that they get.
        reply.metadata.truncation = !whole && matches!(transport, DnsTransport::Datagram(_));
        if let Some(query) = &self.query {
            reply.answers =
                data.into_iter().map(|data| Record::from_rdata(query.name().clone(), DNS_TTL, data)).collect();
        }
        let bytes = encode(&reply);

        // An upper limit: the full name and an IPv6 address.
        let extras_len: usize = extras.iter().map(|extra| extra.name.len() + 1 + DNS_RECORD_OVERHEAD + 16).sum();
        let length = bytes.len() + extras_len;
        if !whole || extras.is_empty() || length > self.limit(transport) {
            return bytes;
        }
        reply.additionals = extras;
        encode(&reply)
    }

    /// Builds a response with only this RCODE.
    pub(super) fn refuse(&self, code: ResponseCode) -> Vec<u8> {
        encode(&self.head(code))
    }

    /// Builds the response for a name that the client's rules refuse. After REFUSED, musl would wait five seconds.
    /// Without an SOA record, nobody caches it (RFC 2308), so a new rule holds at once.
    pub(super) fn block(&self) -> Vec<u8> {
        let mut reply = self.head(ResponseCode::NXDomain);
        if let Some(edns) = &mut reply.edns {
            edns.options_mut().insert(EdnsOption::Unknown(EXTENDED_DNS_ERROR_OPTION, BLOCKED_BY_POLICY.to_vec()));
        }
        encode(&reply)
    }

    /// Writes the query for an upstream resolver. EDNS options and signatures only concern the
    /// client and this server (RFC 6891), and are not forwarded.
    pub(super) fn forwarded(&self) -> Vec<u8> {
        let mut message = Message::new(self.metadata.id, MessageType::Query, OpCode::Query);
        message.metadata.recursion_desired = self.metadata.recursion_desired;
        message.metadata.checking_disabled = self.metadata.checking_disabled;
        message.metadata.authentic_data = self.metadata.authentic_data;
        message.queries.extend(self.query.clone());
        message.edns = self.edns.as_ref().map(|theirs| {
            let mut edns = Edns::new();
            edns.set_max_payload(theirs.max_payload().min(UPSTREAM_EDNS_PAYLOAD));
            edns.set_dnssec_ok(theirs.flags().dnssec_ok);
            edns
        });
        encode(&message)
    }

    /// Truncates a resolver's answer that is too long for the client. Some resolvers compress no names, or ignore
    /// the limit, and musl would read the first 512 bytes only.
    pub(super) fn truncate_to_limit(&self, transport: DnsTransport, answer: Vec<u8>) -> Vec<u8> {
        let limit = self.limit(transport);
        if answer.len() <= limit && !self.needs_whole_answer(transport, &answer) {
            return answer;
        }
        let Ok(mut reply) = Message::from_vec(&answer) else {
            // A resolver may truncate in the middle of a record.
            return if answer.len() <= limit { answer } else { self.refuse(ResponseCode::ServFail) };
        };

        reply.additionals.clear();
        loop {
            let length = encode(&reply).len();
            if length <= limit {
                break;
            }
            if reply.answers.is_empty() {
                reply = self.head(ResponseCode::NoError);
                reply.metadata.truncation = true;
                break;
            }
            // Drop the authority section first: clients do not need it beside answers.
            if std::mem::take(&mut reply.authorities).is_empty() {
                reply.answers.truncate(reply.answers.len() * limit / length);
                reply.metadata.truncation = true;
            }
        }

        // After TC, glibc would try TCP and fail, although any address will do. Of other types, such as TXT, the client
        // may need just the record that is missing.
        let has_address = reply.answers.iter().any(|record| record.record_type().is_ip_addr());
        if has_address && self.takes_some_addresses(transport) {
            reply.metadata.truncation = false;
        }
        encode(&reply)
    }

    /// Whether a resolver has truncated addresses for a client that cannot ask again over TCP.
    pub(super) fn needs_whole_answer(&self, transport: DnsTransport, answer: &[u8]) -> bool {
        let header = Header::read(&mut BinDecoder::new(answer));
        self.takes_some_addresses(transport) && header.is_ok_and(|header| header.metadata.truncation)
    }

    fn takes_some_addresses(&self, transport: DnsTransport) -> bool {
        let asks_for_addresses = self.query.as_ref().is_some_and(|query| query.query_type().is_ip_addr());
        asks_for_addresses && matches!(transport, DnsTransport::DatagramOnly(_))
    }

    fn head(&self, code: ResponseCode) -> Message {
        let mut reply = Message::response(self.metadata.id, self.metadata.op_code);
        reply.metadata = Metadata::response_from_request(&self.metadata);
        reply.metadata.response_code = code;
        reply.metadata.recursion_available = true;
        // This server is authoritative for the cluster's names.
        reply.metadata.authoritative = matches!(code, ResponseCode::NoError | ResponseCode::NXDomain);
        reply.queries.extend(self.query.clone());
        reply.edns = self.edns.as_ref().map(|theirs| {
            let mut edns = Edns::new();
            edns.set_max_payload(MAX_DNS_UDP_LEN);
            // RFC 3225: the DO bit is copied, though nothing is signed here.
            edns.set_dnssec_ok(theirs.flags().dnssec_ok);
            edns
        });
        reply
    }

    /// The longest answer in bytes.
    fn limit(&self, transport: DnsTransport) -> usize {
        let theirs = self.edns.as_ref().map_or(MIN_DNS_UDP_LEN, Edns::max_payload);
        match transport {
            DnsTransport::Datagram(max) | DnsTransport::DatagramOnly(max) => {
                theirs.max(MIN_DNS_UDP_LEN).min(max).into()
            }
            DnsTransport::Tcp => u16::MAX.into(),
        }
    }
}

/// Encodes a message. Encoding never fails for the messages here. If it did, the client would get
/// an empty datagram and ask again.
fn encode(message: &Message) -> Vec<u8> {
    message.to_vec().unwrap_or_default()
}

/// The name in lower case, as the tables have it. `None` if the name has a byte that the cluster's
/// names never have, such as a dot inside a label.
pub(super) fn key(name: &Name) -> Option<String> {
    let mut key = String::with_capacity(name.len());
    for label in name.iter() {
        if !key.is_empty() {
            key.push('.');
        }
        for byte in label {
            match byte {
                b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' => key.push(char::from(*byte)),
                b'A'..=b'Z' => key.push(char::from(byte.to_ascii_lowercase())),
                _ => return None,
            }
        }
    }
    Some(key)
}
