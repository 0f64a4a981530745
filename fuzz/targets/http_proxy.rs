//! A command's bytes to the HTTP proxy of `vxmesh run`. The head that is passed on names the same server, has the same
//! framing, and is not changed by a second proxy.
#![no_main]

use libfuzzer_sys::fuzz_target;
use vxmesh_fuzz::wire::http_proxy::{MAX_PROXY_HEAD_LEN, ProxyMessage, ProxyRequest, RequestReader, TunnelResponse};

fn check(request: &ProxyRequest, rest: &[u8]) {
    assert!(request.server.host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte)));

    // The next proxy gets no user part that it could take for the host.
    let target = request.forwarded.split(|byte| *byte == b' ').nth(1).unwrap();
    assert!(target.split(|byte| *byte == b'/').take(3).all(|part| !part.contains(&b'@')));

    let passed_on = [&request.forwarded, rest].concat();
    // The new head has a field more, which may be one too many.
    if passed_on.len() < MAX_PROXY_HEAD_LEN && request.forwarded.split(|byte| *byte == b'\n').count() < 256 {
        let expected = ProxyRequest { len: request.forwarded.len(), ..request.clone() };
        assert_eq!(RequestReader::new(None).read(&passed_on), Ok(Some(ProxyMessage::Request(expected))));
    }
}

fuzz_target!(|input: &[u8]| {
    if let Ok(Some(response)) = TunnelResponse::read(input) {
        assert!(response.len <= input.len());
        assert!((response.len as u64).checked_add(response.body_len.unwrap_or(0)).is_some());
    }

    let mut reader = RequestReader::new(None);
    let mut rest = input;
    while let Ok(Some(message)) = reader.read(rest) {
        let len = match message {
            ProxyMessage::Chunk(len) => len,
            ProxyMessage::Request(request) => {
                check(&request, &rest[request.len..]);
                request.len as u64 + request.body_len
            }
        };
        assert!(len > 0);
        rest = rest.get(len as usize..).unwrap_or_default();
    }
});
