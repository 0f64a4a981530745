//! Parses and prints the settings of services: scheduler, session affinity and health checks.

use std::time::Duration;

use super::ports::number;
use crate::api;
pub(in crate::cli) use vxmesh_controlplane::tables::parse_affinity as affinity;

/// A new value, or none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::cli) struct ValueOrNone<T>(pub(in crate::cli) Option<T>);

/// Wraps a parser so that it also accepts `none`.
pub(in crate::cli) fn or_none<T: Clone + Send + Sync + 'static>(
    read: fn(&str) -> Result<T, String>,
) -> impl Fn(&str) -> Result<ValueOrNone<T>, String> + Clone + Send + Sync + 'static {
    move |text| if text == "none" { Ok(ValueOrNone(None)) } else { read(text).map(Some).map(ValueOrNone) }
}

/// `tcp:80` or `http:80/path`, and `interval=5s`, `timeout=2s`, `retries=3` behind commas.
pub(in crate::cli) fn health(text: &str) -> Result<api::Health, String> {
    health_of_parts(text.split(','))
}

/// The probe, then the options.
pub(in crate::cli) fn health_of_parts<'a>(mut parts: impl Iterator<Item = &'a str>) -> Result<api::Health, String> {
    let probe = parts
        .next()
        .and_then(probe)
        .ok_or("not a health check: write tcp:PORT or http:PORT/PATH, followed by any comma-separated options")?;
    let mut health = api::Health::new(probe);
    for part in parts {
        let value = match part.split_once('=') {
            Some(("interval", value)) => milliseconds(value).map(|ms| health.interval_ms = ms),
            Some(("timeout", value)) => milliseconds(value).map(|ms| health.timeout_ms = ms),
            Some(("retries", value)) => value.parse().ok().map(|n| health.retries = n),
            _ => None,
        };
        value.ok_or_else(|| {
            format!("{part:?} is not a valid health check option: write interval=5s, timeout=500ms or retries=3")
        })?;
    }
    Ok(health)
}

fn probe(text: &str) -> Option<api::Probe> {
    let (kind, rest) = text.split_once(':')?;
    match kind {
        "tcp" => Some(api::Probe::Tcp(number(rest)?)),
        "http" => {
            let (port, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            let path = if path.is_empty() { "/" } else { path };
            Some(api::Probe::Http { port: number(port)?, path: path.to_owned() })
        }
        _ => None,
    }
}

fn milliseconds(text: &str) -> Option<u32> {
    u32::try_from(humantime::parse_duration(text).ok()?.as_millis()).ok()
}

/// As [`health`] reads it.
pub(in crate::cli) fn health_check(health: &api::Health) -> String {
    let probe = match &health.probe {
        api::Probe::Tcp(port) => format!("tcp:{port}"),
        api::Probe::Http { port, path } => format!("http:{port}{path}"),
    };
    let interval = duration_word(health.interval_ms);
    let timeout = duration_word(health.timeout_ms);
    format!("{probe},interval={interval},timeout={timeout},retries={}", health.retries)
}

/// A duration without spaces, such as `1s500ms`.
fn duration_word(milliseconds: u32) -> String {
    humantime::format_duration(Duration::from_millis(milliseconds.into())).to_string().replace(' ', "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_checks_are_read_as_they_are_shown() {
        for text in [
            "tcp:80,interval=5s,timeout=2s,retries=3",
            "http:8080/ready?deep=1,interval=1m30s,timeout=500ms,retries=1",
            "http:80/,interval=1s,timeout=2s,retries=3",
        ] {
            assert_eq!(health_check(&health(text).unwrap()), text);
        }
        let short = health("http:80").unwrap();
        assert_eq!(health_check(&short), "http:80/,interval=5s,timeout=2s,retries=3");
        for bad in ["", "80", "tcp:", "tcp:0", "tcp:65536", "icmp:1", "http:/x", "tcp:80,", "tcp:80,x=1"] {
            assert!(health(bad).is_err(), "{bad}");
        }
        assert!(health("tcp:80,interval=5").unwrap_err().contains("interval=5s"));
    }

    #[test]
    fn affinities_have_a_length() {
        assert_eq!(affinity("client-ip"), Ok(10_800));
        assert_eq!(affinity("client-ip:5"), Ok(5));
        for bad in ["", "client-ip:", "client-ip:0", "client-ip:86401", "cookie", "none"] {
            assert!(affinity(bad).unwrap_err().contains("client-ip"), "{bad}");
        }
        assert_eq!(or_none(affinity)("none"), Ok(ValueOrNone(None)));
        assert_eq!(or_none(affinity)("client-ip"), Ok(ValueOrNone(Some(10_800))));
    }
}
