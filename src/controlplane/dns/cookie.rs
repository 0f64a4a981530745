//! Removes the DNS cookie (RFC 7873) from a query.
//!
//! To a client, 127.0.0.11 is one server. Once that has sent a cookie, c-ares discards its answers without one (section
//! 5.3), and ours have none. Docker's resolver passes cookies on in both directions, so it must not get any.

use hickory_proto::op::{Header, Query};
use hickory_proto::rr::rdata::opt::EdnsCode;
use hickory_proto::rr::{Name, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};

/// Bytes between an OPT record's type and its RDLENGTH: the payload size, and the flags (RFC 6891, section 6.1.2).
const OPT_FIXED_LEN: usize = 6;
const RDLENGTH_LEN: usize = 2;

/// Returns `query` without its cookie. All other bytes stay, which they would not if it were decoded and encoded. A
/// signed or malformed query is returned as it is.
pub fn without_cookie(query: &[u8]) -> Vec<u8> {
    remove_cookie(query).unwrap_or_else(|| query.to_vec())
}

fn remove_cookie(query: &[u8]) -> Option<Vec<u8>> {
    let mut decoder = BinDecoder::new(query);
    let counts = Header::read(&mut decoder).ok()?.counts;
    // A signature (TSIG or SIG(0)) is a second additional record, and covers the cookie.
    if (counts.queries, counts.answers, counts.authorities, counts.additionals) != (1, 0, 0, 1) {
        return None;
    }

    Query::read(&mut decoder).ok()?;
    Name::read(&mut decoder).ok()?;
    if RecordType::read(&mut decoder).ok()? != RecordType::OPT {
        return None;
    }
    decoder.read_slice(OPT_FIXED_LEN).ok()?;

    let before = &query[..decoder.index()];
    let length = decoder.read_u16().ok()?.unverified();
    let options = decoder.read_slice(length.into()).ok()?.unverified();
    let after = &query[before.len() + RDLENGTH_LEN + options.len()..];

    let kept = other_options(options)?;
    Some([before, &u16::try_from(kept.len()).ok()?.to_be_bytes(), &kept, after].concat())
}

/// The EDNS options that are not cookies. `None` if an option is cut off.
fn other_options(options: &[u8]) -> Option<Vec<u8>> {
    let mut decoder = BinDecoder::new(options);
    let mut kept = Vec::new();
    while !decoder.is_empty() {
        let start = decoder.index();
        let code = decoder.read_u16().ok()?.unverified();
        let length = decoder.read_u16().ok()?.unverified();
        decoder.read_slice(length.into()).ok()?;

        if EdnsCode::from(code) != EdnsCode::Cookie {
            kept.extend_from_slice(&options[start..decoder.index()]);
        }
    }
    Some(kept)
}
