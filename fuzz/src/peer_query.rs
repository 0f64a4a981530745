//! Reads any JSON as another host's query, and as each kind of answer.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::probe::{ContainerState, HostPort, TapSightings};
use crate::api::{Capture, Destination, ExplainIngress, Explanation, Flow, PeerQuery, Traffic, UnderlayAnswer};

/// Reads `input` as the daemon does, and uses what was read.
pub fn run(input: &[u8]) {
    if let Some(PeerQuery::Explain(request)) = read(input)
        && let Ok(destination) = request.to.parse::<Destination>()
    {
        assert_eq!(destination.to_string().parse(), Ok(destination));
    }
    let _ = ExplainIngress::new(String::from_utf8_lossy(input)).parts();
    if let Some(mut traffic) = read::<Traffic>(input) {
        traffic.containers.sort_by(|a, b| a.order().cmp(&b.order()));
        traffic.links.sort_by_key(|link| link.amounts.bytes());
    }
    read::<Flow>(input);
    read::<Explanation>(input);
    read::<Vec<Result<ContainerState, String>>>(input);
    read::<Vec<Option<TapSightings>>>(input);
    read::<HostPort>(input);
    read::<Capture>(input);
    read::<UnderlayAnswer>(input);
}

/// The daemon passes answers on to its client, which must be able to read them.
fn read<T: Serialize + DeserializeOwned>(input: &[u8]) -> Option<T> {
    let value: T = serde_json::from_slice(input).ok()?;
    let written = serde_json::to_vec(&value).expect("it was read");
    serde_json::from_slice::<T>(&written).expect("it was written");
    Some(value)
}
