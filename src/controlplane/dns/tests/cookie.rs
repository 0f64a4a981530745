//! What Docker's resolver gets of a query with a DNS cookie.

use super::*;

const COOKIE: &[u8] = b"\0\x0a\0\x08cccccccc";
const CLIENT_SUBNET: &[u8] = b"\0\x08\0\x07\0\x01\x18\0\xc0\0\x02";
const PADDING: &[u8] = b"\0\x0c\0\x02\0\0";
/// The low byte of ARCOUNT.
const ADDITIONAL_COUNT_OFFSET: usize = 11;

/// A query with the DO bit and these EDNS options.
fn query_with(options: &[&[u8]]) -> Vec<u8> {
    let options = options.concat();
    let head = question("wWw.example.com.", RecordType::A).to_vec().unwrap();
    let opt = b"\0\0\x29\x04\xd0\0\0\x80\0";
    let mut query = [&head[..], opt, &(options.len() as u16).to_be_bytes(), &options].concat();
    query[ADDITIONAL_COUNT_OFFSET] = 1;
    query
}

#[test]
fn the_cookie_is_removed_and_all_else_stays() {
    assert_eq!(without_cookie(&query_with(&[COOKIE])), query_with(&[]));

    let among_others = query_with(&[CLIENT_SUBNET, COOKIE, PADDING, COOKIE]);
    assert_eq!(without_cookie(&among_others), query_with(&[CLIENT_SUBNET, PADDING]));
}

#[test]
fn a_signed_query_keeps_its_cookie() {
    let tsig_head = b"\x03key\0\0\xfa\0\xff\0\0\0\0\0\x1f";
    let tsig_data = b"\x0bhmac-sha256\0\0\0\0\0\0\x01\x01\x2c\0\x02mm\x12\x34\0\0\0\0";
    let mut signed = [&query_with(&[COOKIE])[..], tsig_head, tsig_data].concat();
    signed[ADDITIONAL_COUNT_OFFSET] = 2;

    assert_eq!(without_cookie(&signed), signed);
}

#[test]
fn a_query_without_a_readable_cookie_is_not_changed() {
    let plain = question("www.example.com.", RecordType::A).to_vec().unwrap();
    for query in [plain, query_with(&[PADDING]), query_with(&[COOKIE, &PADDING[..5]])] {
        assert_eq!(without_cookie(&query), query);
    }

    let whole = query_with(&[COOKIE]);
    for length in 0..whole.len() {
        assert_eq!(without_cookie(&whole[..length]), whole[..length]);
    }
}
