//! The first bytes of a container's connection to port 443. A verdict does not depend on how the bytes arrive, and a
//! name is safe to print.
#![no_main]

use libfuzzer_sys::fuzz_target;
use vxmesh_fuzz::wire::tls::{MAX_CLIENT_HELLO_STREAM_LEN, ServerName};

fuzz_target!(|input: &[u8]| {
    let Some((cut, stream)) = input.split_first() else { return };
    let whole = ServerName::read(stream);
    let early = ServerName::read(&stream[..stream.len() * usize::from(*cut) / 256]);
    assert!(early == ServerName::Incomplete || early == whole, "{early:?}, and later {whole:?}");
    assert!(whole != ServerName::Incomplete || stream.len() < MAX_CLIENT_HELLO_STREAM_LEN);
    if let ServerName::Named(name) = whole {
        assert!((1..=253).contains(&name.len()));
        assert!(name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.')));
    }
});
