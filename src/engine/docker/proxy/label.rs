//! The label that publishes a service's ports.
//!
//! An entry with an address or an interface is *bound*. Docker's own ports have no such field, so a bound entry must
//! never be shown as one: the client would send it back, and it would open at all addresses.

use std::collections::BTreeSet;

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{Bind, Protocol, Published};

/// A service's published ports, such as `8080:80/tcp,5353:53/udp,127.0.0.1:5432:5432`.
pub const PUBLISH_LABEL: &str = "vxmesh.publish";
/// The advice for a label that cannot be read.
pub(in crate::engine::docker) const PUBLISH_LABEL_FORMS: &str =
    "use the form vxmesh.publish=8080:80/tcp, or vxmesh.publish=127.0.0.1:8080:80/tcp";

/// Parses the label's value.
pub fn published(value: &str) -> Option<Vec<Published>> {
    value.split(',').map(one).collect()
}

/// The bound entries of a label's value, as the user wrote them: tools such as Terraform compare the text. Empty if
/// there are none.
pub(super) fn bound_entries(value: &str) -> String {
    let bound = value.split(',').filter(|entry| one(entry).is_some_and(|port| port.bind.is_some()));
    bound.collect::<Vec<&str>>().join(",").trim().to_owned()
}

/// The label's value for [`bound_entries`], and for ports without an address that all have a number on the hosts.
pub(super) fn value(bound: &str, ports: &[Published]) -> String {
    let mut entries = Vec::new();
    if !bound.is_empty() {
        entries.push(bound.to_owned());
    }
    for port in ports {
        entries.push(format!("{}:{}/{}", port.published.unwrap_or_default(), port.target, port.protocol));
    }
    entries.join(",")
}

/// The host ports that a service has bound. It must not also publish them at all addresses.
pub(in crate::engine::docker) struct BoundNumbers(BTreeSet<(Protocol, Option<u16>)>);

impl BoundNumbers {
    pub(in crate::engine::docker) fn of(ports: &[Published]) -> BoundNumbers {
        let bound = ports.iter().filter(|port| port.bind.is_some());
        BoundNumbers(bound.map(|port| (port.protocol, port.published)).into_set())
    }

    /// Whether `port` would open one of them to everybody.
    pub(in crate::engine::docker) fn is_exposed_by(&self, port: &Published) -> bool {
        port.bind.is_none() && self.0.contains(&(port.protocol, port.published))
    }
}

/// `[ADDRESS:]PORT:TARGET[/PROTOCOL]`, where the address can also be an interface.
fn one(entry: &str) -> Option<Published> {
    let entry = entry.trim();
    let (mapping, protocol) = entry.split_once('/').unwrap_or((entry, "tcp"));
    let (outside, target) = mapping.rsplit_once(':')?;
    let (bind, published) = match outside.rsplit_once(':') {
        Some((address, published)) => (Some(Bind::from_mapping(address)?), published),
        None => (None, outside),
    };
    if matches!(&bind, Some(Bind::Interface(name)) if !is_usual_interface_name(name)) {
        return None;
    }

    let port = Published::new(Some(port_number(published)?), port_number(target)?, Protocol::named(protocol)?);
    Some(Published { bind, ..port })
}

/// Whether a name looks like `wg0` or `eth0.100`. Linux allows almost any, but `127.0.0.l` or `${HOST_IP}` was meant as
/// an address. No host has such an interface, so the port would stay closed in silence.
fn is_usual_interface_name(name: &str) -> bool {
    let parent = name.split_once('.').map_or(name, |(parent, _)| parent);
    parent.contains(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        && !name.eq_ignore_ascii_case("localhost")
}

fn port_number(text: &str) -> Option<u16> {
    text.parse().ok().filter(|number| *number != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_survive_the_label() {
        let text = "8080:80/tcp,5353:53/udp,9:9/sctp";
        assert_eq!(value("", &published(text).unwrap()), text);
        assert_eq!(value("", &published("8080:80, 81:81").unwrap()), "8080:80/tcp,81:81/tcp");
    }

    #[test]
    fn an_entry_may_name_an_address_or_an_interface() {
        let text = "80:80, 127.0.0.1:5432:5433, tailscale0:53:53/udp,81:81,[::1]:1:2";
        let shown: Vec<String> = published(text).unwrap().iter().map(ToString::to_string).collect();
        let bound = ["127.0.0.1:5432->5433/tcp", "tailscale0:53->53/udp", "[::1]:1->2/tcp"];
        assert_eq!(shown, ["*:80->80/tcp", bound[0], bound[1], "*:81->81/tcp", bound[2]]);
        assert_eq!(bound_entries(text), "127.0.0.1:5432:5433, tailscale0:53:53/udp,[::1]:1:2");
    }

    #[test]
    fn a_mistyped_address_never_means_all_addresses() {
        for text in [":80:80", "[]:80:80", "127.0.0.1:80", "127.0.0.1::80", "[::1]:80", "10.0.0.0/8:80:80", "a b:80:80"]
        {
            assert_eq!(published(text), None, "{text:?}");
        }
    }

    #[test]
    fn a_mistyped_address_is_no_interface() {
        for text in ["localhost:80:80", "127.0.0.256:80:80", "8010:8011:80", "127.0.0.l:80:80", "${HOST_IP}:80:80"] {
            assert_eq!(published(text), None, "{text:?}");
        }
        for text in ["eth0.100:80:80", "6in4:80:80", "br-lan:80:80", "wg_home:80:80"] {
            assert!(published(text).is_some(), "{text:?}");
        }
    }

    #[test]
    fn other_text_has_no_ports() {
        for text in ["", "80", "0:80", "80:0", "80:65536", "80:80/icmp", "80:80,", "a:b"] {
            assert_eq!(published(text), None, "{text:?}");
        }
    }
}
