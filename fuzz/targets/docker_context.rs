//! What a client or dockerd sends to the process behind Docker's context: a head, a zero byte, and the bytes behind the
//! head. The daemon gets a request of the same meaning, and a body ends at the same byte however it arrives.
#![no_main]

#[path = "../../src/engine/docker/context/http.rs"]
mod http;

use http::{BodyFraming, RequestHead, ResponseHead, path_matches};
use libfuzzer_sys::fuzz_target;

fn check_body(start: BodyFraming, bytes: &[u8]) {
    let mut at_once = start;
    let len = at_once.advance(bytes);
    assert!(len == bytes.len() || matches!(at_once, BodyFraming::Ended | BodyFraming::Malformed));

    let mut bytewise = start;
    assert_eq!(bytes.chunks(1).map(|byte| bytewise.advance(byte)).sum::<usize>(), len);
    assert_eq!(bytewise, at_once);
}

fn check_normalized(request: &RequestHead) {
    let again = RequestHead::parse(&request.normalized()).expect("a normalized head is valid");
    assert_eq!((&again.method, &again.path, again.body), (&request.method, &request.path, request.body));
    assert_eq!(again.keeps_alive(), request.keeps_alive());
}

fuzz_target!(|input: &[u8]| {
    let mut parts = input.splitn(2, |byte| *byte == 0);
    let head = parts.next().unwrap_or_default();
    let rest = parts.next().unwrap_or_default();

    if let Some(request) = RequestHead::parse(head) {
        check_body(request.body, rest);
        if path_matches("/*/*", &String::from_utf8_lossy(&request.path)) {
            check_normalized(&request);
        }
    }

    if let Some(ResponseHead { is_interim, keeps_alive, body }) = ResponseHead::parse(head, b"GET") {
        check_body(body, rest);
        assert!(!is_interim || body == BodyFraming::Ended);
        assert_eq!(ResponseHead::parse(head, b"HEAD").map(|response| response.keeps_alive), Some(keeps_alive));
    }
});
