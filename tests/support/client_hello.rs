//! The first bytes of a TLS client.

fn vector(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u16).to_be_bytes(), bytes].concat()
}

/// A ClientHello in records of `record_len` bytes. The name, if there is one, follows a key share of `share_len` bytes.
pub fn long_hello(name: Option<&str>, share_len: usize, record_len: usize) -> Vec<u8> {
    let mut extensions = [&[0, 51], &vector(&vec![7; share_len])[..]].concat();
    if let Some(name) = name {
        extensions.extend([0, 0]);
        extensions.extend(vector(&vector(&[&[0], &vector(name.as_bytes())[..]].concat())));
    }
    let body = [&[3; 34][..], &[0], &vector(&[0x13, 1]), &[1, 0], &vector(&extensions)].concat();
    let message = [&[1, 0], &vector(&body)[..]].concat();
    message.chunks(record_len).flat_map(|fragment| [vec![22, 3, 1], vector(fragment)].concat()).collect()
}

pub fn hello(name: &str) -> Vec<u8> {
    long_hello(Some(name), 32, 1 << 14)
}

/// The beginning of a server's answer that asks for a second hello (RFC 8446 section 4.1.3).
pub fn hello_retry_request() -> Vec<u8> {
    let random = [0xcf21ad74e59a6111be1d8c021e65b891_u128, 0xc2a211167abb8c5e079e09e2c8a8339c].map(u128::to_be_bytes);
    [&[22, 3, 3, 0, 38, 2, 0, 0, 34, 3, 3], random.as_flattened()].concat()
}
