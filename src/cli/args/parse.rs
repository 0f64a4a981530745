//! Parses values of options into the types that the API uses. A mistake is a usage error that says
//! how to write the value.

use std::time::SystemTime;

use ipnet::{IpNet, Ipv4Net};
use nix::unistd::User;
use vxmesh_controlplane::tables::parse_seconds;
use vxmesh_datapath::wire::vxlan::Vni;

pub(in crate::cli) use crate::host::config::{address, host};

/// `10.1.0.0/24`.
pub(in crate::cli) fn subnet(text: &str) -> Result<IpNet, String> {
    text.parse()
        .map_err(|_| "not a subnet: write an address and a prefix length, such as 10.1.0.0/24 or fd00:1::/64".into())
}

/// `10.0.0.0/8`.
pub(in crate::cli) fn pool(text: &str) -> Result<Ipv4Net, String> {
    text.parse().map_err(|_| "not an IPv4 pool: write an address and a prefix length, such as 10.0.0.0/8".into())
}

/// `2026-12-24T18:00:00Z`, or `10m` for ten minutes ago.
pub(in crate::cli) fn time(text: &str) -> Result<SystemTime, String> {
    if let Ok(time) = humantime::parse_rfc3339_weak(text) {
        return Ok(time);
    }
    let time = humantime::parse_duration(text).ok().and_then(|ago| SystemTime::now().checked_sub(ago));
    time.ok_or_else(|| "not a time: write 2026-12-24T18:00:00Z (UTC), or 10m for ten minutes ago".into())
}

/// The longest drain of a service.
pub(in crate::cli) const MAX_DRAIN_SECS: u32 = 86_400;

/// The seconds of `--drain`: `30` or `5m`.
pub(in crate::cli) fn drain(text: &str) -> Result<u32, String> {
    match parse_seconds(text)? {
        seconds @ ..=MAX_DRAIN_SECS => Ok(seconds),
        _ => Err(format!("too long: the maximum is {MAX_DRAIN_SECS} seconds")),
    }
}

/// The values of a repeated option as one list for the API. `None` if the option is not given.
pub(in crate::cli) fn comma_list(values: &[String]) -> Option<String> {
    if values.is_empty() { None } else { Some(values.join(",")) }
}

/// `libvirt-qemu` or `64055`.
pub(in crate::cli) fn user(text: &str) -> Result<u32, String> {
    if let Ok(uid) = text.parse() {
        return Ok(uid);
    }
    match User::from_name(text) {
        Ok(Some(user)) => Ok(user.uid.as_raw()),
        _ => Err("not a user on this host: use a name from /etc/passwd or a numeric id".into()),
    }
}

/// A number of 24 bits.
pub(in crate::cli) fn vni(text: &str) -> Result<Vni, String> {
    let number: u32 = text.parse().map_err(|_| format!("not a VNI: write a number from 1 to {}", Vni::MAX))?;
    Vni::try_from(number)
}

/// `KEY=VALUE`, or `KEY` alone with an empty value, as Docker reads it.
pub(in crate::cli) fn key_value(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    if key.is_empty() {
        return Err("the key is missing: write KEY=VALUE".into());
    }
    Ok((key.into(), value.into()))
}

/// `ENDPOINT=N`.
pub(in crate::cli) fn weight(text: &str) -> Result<(String, u16), String> {
    if let Some((endpoint, weight)) = text.rsplit_once('=')
        && !endpoint.is_empty()
        && let Ok(weight) = weight.parse()
    {
        return Ok((endpoint.to_owned(), weight));
    }
    Err("not a weight: write ENDPOINT=N with a number from 0 to 65535".into())
}

/// A name under /run/netns, or a [`path`].
pub(in crate::cli) fn netns(text: &str) -> Result<String, String> {
    if text.is_empty() {
        return Err("the name is empty: give a namespace name, or a path that contains a slash".into());
    }
    if !text.contains('/') {
        return Ok(text.into());
    }
    path(text)
}

/// A path, made absolute because the daemon has another working directory than the caller.
pub(in crate::cli) fn path(text: &str) -> Result<String, String> {
    let path = std::path::absolute(text).map_err(|e| e.to_string())?;
    if path.starts_with("/proc/self") || path.starts_with("/proc/thread-self") {
        return Err("/proc/self would refer to the daemon's own process: use /proc/PID or --pid".into());
    }
    path.into_os_string().into_string().map_err(|_| "the path is not UTF-8".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slips_are_explained() {
        assert!(subnet("10.1.0.0").unwrap_err().contains("prefix length"));
        assert!(subnet("10.1.0.0/33").is_err());
        assert!(address("10.1.0.2/24").unwrap_err().contains("without a prefix length"));
        assert!(vni("16777216").unwrap_err().contains("24 bits"));
        assert!(vni("-1").unwrap_err().contains("number"));
        assert!(key_value("=x").is_err());
        assert!(pool("fd00::/8").unwrap_err().contains("IPv4"));
    }

    #[test]
    fn hosts_are_names_or_addresses_with_or_without_a_port() {
        let good = ["host-a", "a.example:7947", "192.0.2.1", "192.0.2.1:1", "fd00::1", "[fd00::1]:7946"];
        for text in good {
            assert_eq!(host(text).as_deref(), Ok(text));
        }
        let bad = ["", ":7946", "a:", "a:0", "a:65536", "192.0.2.1:0", "a b", "[fd00::1]:0", "a/b", "a:1:2"];
        for text in bad {
            assert!(host(text).unwrap_err().contains("brackets"), "{text}");
        }
    }

    #[test]
    fn a_key_may_stand_alone() {
        assert_eq!(key_value("multicast").unwrap(), ("multicast".into(), String::new()));
        assert_eq!(key_value("a=b=c").unwrap(), ("a".into(), "b=c".into()));
    }

    #[test]
    fn names_stay_and_paths_become_absolute() {
        assert_eq!(netns("box1").unwrap(), "box1");
        assert_eq!(netns("/run/netns/box1").unwrap(), "/run/netns/box1");
        let here = std::env::current_dir().unwrap().join("ns/box1");
        assert_eq!(netns("./ns/box1").unwrap(), here.to_str().unwrap());
        assert!(netns("").is_err());
        assert!(netns("/proc/self/ns/net").unwrap_err().contains("--pid"));
    }
}
