//! A reader's call of Docker's API, as `METHOD PATH KEY=VALUE KEY=VALUE …`. Only reading calls are accepted.
#![no_main]

#[path = "../../src/engine/docker/readers/request.rs"]
#[allow(dead_code, reason = "the server, which is not compiled here, reads the other fields")]
mod request;

use libfuzzer_sys::fuzz_target;
use request::{ReaderCall, RefusedCall};

fuzz_target!(|input: &[u8]| {
    let line = String::from_utf8_lossy(input);
    let mut words = line.split(' ');
    let (Some(method), Some(path)) = (words.next(), words.next()) else { return };
    let query = words.filter_map(|word| word.split_once('=')).map(|(key, value)| (key.to_owned(), value.to_owned()));

    match ReaderCall::parse(method, path, &query.collect()) {
        Ok(ReaderCall::Ping) => assert!(["GET", "HEAD"].contains(&method)),
        Ok(ReaderCall::List(filter)) => {
            assert!(method == "GET" && (filter.with_stopped || filter.states.is_empty()));
            filter.names.iter().for_each(|pattern| _ = pattern.matches(path));
        }
        Ok(ReaderCall::Inspect(named) | ReaderCall::InspectNetwork(named)) => {
            assert!(method == "GET" && !named.is_empty() && !named.contains('/'));
        }
        Ok(ReaderCall::Events(filter)) => {
            assert_eq!(method, "GET");
            _ = filter.accepts(path);
        }
        Ok(_) => assert_eq!(method, "GET"),
        Err(RefusedCall(status, message)) => assert!((400..500).contains(&status) && !message.is_empty()),
    }
});
