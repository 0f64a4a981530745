//! The bytes of a released version: a sample for each type on disk or network. Decoding gives the
//! value, and encoding gives the same bytes. A change by a dependency such as postcard, foca or ipnet fails too.
//!
//! A new variant does not compile until it has a value here. `tests/released/record` records the values that no
//! earlier release has.

mod edge;
mod entries;
mod flows;
mod messages;
mod secrets;

use std::fmt::Debug;
use std::fs;
use std::net::{IpAddr, SocketAddr};

use data_encoding::HEXLOWER;
use serde::Serialize;
use serde::de::DeserializeOwned;
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::tables::Id;

use crate::{RELEASED, is_recording, last_recorded, recorded};

/// Whether bytes are decoded to a sample's value.
type IsRead = Box<dyn Fn(&[u8]) -> bool>;

/// A value by its name in the recorded files.
struct Sample {
    name: String,
    bytes: Vec<u8>,
    is_read: IsRead,
}

impl Sample {
    fn new(name: &str, bytes: Vec<u8>, is_read: impl Fn(&[u8]) -> bool + 'static) -> Sample {
        Sample { name: name.to_owned(), bytes, is_read: Box::new(is_read) }
    }

    /// A value in postcard's encoding.
    fn postcard<T>(name: &str, value: T) -> Sample
    where
        T: Serialize + DeserializeOwned + PartialEq + Debug + 'static,
    {
        let bytes = postcard::to_vec(&value).unwrap();
        Sample::new(name, bytes, move |bytes| match postcard::take_from_bytes::<T>(bytes) {
            Ok((read, rest)) => read == value && rest.is_empty(),
            Err(_) => false,
        })
    }

    fn line(&self) -> String {
        format!("{} = {}", self.name, HEXLOWER.encode(&self.bytes))
    }
}

/// Samples of all variants of an enum.
macro_rules! each {
    ($kind:ident { $($variant:ident: $value:expr),* $(,)? }) => {{
        // Fails to compile if a variant is missing.
        let _ = |value: &$kind| match value { $($kind::$variant { .. } => {})* };
        vec![$({
            let value = $value;
            assert!(matches!(value, $kind::$variant { .. }), "{value:?} is no {}", stringify!($variant));
            $crate::bytes::Sample::postcard(
                concat!(stringify!($kind), "::", stringify!($variant)),
                value,
            )
        }),*]
    }};
}
use each;

fn node(n: u8) -> NodeId {
    NodeId([n; 32])
}

fn id(n: u8) -> Id {
    Id([n; 32])
}

fn v4(last: u8) -> IpAddr {
    [10, 1, 0, last].into()
}

fn v6(last: u16) -> IpAddr {
    [0xfd01, 0, 0, 0, 0, 0, 0, last].into()
}

fn at(last: u8, port: u16) -> SocketAddr {
    SocketAddr::new(v4(last), port)
}

/// Returns the lines of all releases, each with the version that added it. A release that added none has no file.
fn recorded_lines() -> Vec<(&'static str, String)> {
    let mut lines = Vec::new();
    for version in RELEASED {
        let text = fs::read_to_string(recorded(version, "bytes")).unwrap_or_default();
        lines.extend(text.lines().map(|line| (*version, line.to_owned())));
    }
    lines
}

/// Stores the samples that no earlier release has.
fn record_new(samples: &[Sample]) {
    let known = recorded_lines();
    let new = samples.iter().map(Sample::line).filter(|line| known.iter().all(|(_, known)| known != line));
    let text: String = new.map(|line| line + "\n").collect();
    if !text.is_empty() {
        fs::write(last_recorded("bytes"), text).unwrap();
    }
}

#[test]
fn recorded_bytes_are_read_and_written() {
    let mut samples = entries::samples();
    samples.extend(messages::samples());
    samples.extend(edge::samples());
    samples.extend(secrets::samples());
    samples.extend(flows::samples());
    if is_recording() {
        record_new(&samples);
    }

    let mut wrong = Vec::new();
    for (version, line) in recorded_lines() {
        let (name, hex) = line.split_once(" = ").unwrap();
        match samples.iter().find(|sample| sample.name == name) {
            None => wrong.push(format!("{version}: {name} has no value here")),
            Some(sample) if !(sample.is_read)(&HEXLOWER.decode(hex.as_bytes()).unwrap()) => {
                wrong.push(format!("{version}: {name} is read as something else"));
            }
            Some(sample) if sample.line() != line => {
                wrong.push(format!("{version}: {name} is written otherwise"));
            }
            Some(_) => {}
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
