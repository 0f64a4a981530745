//! Parses and prints published ports (`--publish`), in Docker's short and long syntax.

use std::collections::BTreeMap;

use vxmesh_controlplane::compact::CollectBTree;

use crate::api::{Bind, ClosedPort, KnownOrLater, PortRange, Protocol, PublishMode, Published, Target};
use crate::cli::output;

/// The value's name in help texts.
pub(in crate::cli) const PUBLISH_VALUE_NAME: &str = "[[ADDRESS:]PORT:]TARGET[/PROTOCOL]";
/// The short help of the option.
pub(in crate::cli) const PUBLISH_HELP: &str = "Publish a container port on every host (repeatable)";
/// All forms, for the long help.
pub(in crate::cli) const PUBLISH_LONG_HELP: &str = "Publish a container port on every host (repeatable)

Containers see each client's real address. Forms:
  8080:80                 forward port 8080 on every host to port 80
  80                      vxmesh chooses a port from 30000 to 32767
  53:53/udp               UDP instead of TCP
  8000-8003:80-83         a port range, which may contain thousands of ports
  192.0.2.1:8080:80       listen only on this address or interface
  mode=host,published=8080,target=80,protocol=tcp,bind=192.0.2.1
                          Docker's long form; with mode=host, the port is open only on hosts that
                          run a backend, and traffic goes to the local backend";

/// The ports of one `--publish` option. They stay a range until all are counted: a small file can name millions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::cli) struct PublishSpec(PortRange);

impl PublishSpec {
    /// All ports of several options.
    pub(in crate::cli) fn all(options: Vec<PublishSpec>) -> anyhow::Result<Vec<Published>> {
        Published::check_count(options.iter().map(|ports| usize::from(ports.0.count)).sum())?;
        Ok(options.iter().flat_map(PublishSpec::ports).collect())
    }

    /// Unlike a stored range, this may leave the published numbers to the cluster.
    fn ports(&self) -> impl Iterator<Item = Published> {
        let PortRange { first, count } = &self.0;
        (0..*count).map(|n| Published {
            published: first.published.map(|port| port + n),
            target: first.target + n,
            ..first.clone()
        })
    }
}

/// Published ports in one cell of a table, the closed ones with the reason.
pub(in crate::cli) fn shown(published: &[KnownOrLater<Published>], closed: &[ClosedPort]) -> String {
    output::list(ranges(published, closed).into_iter().map(|(range, reason)| match reason {
        Some(reason) => format!("{range} ({reason})"),
        None => range,
    }))
}

/// The open published ports, for a table cell.
pub(in crate::cli) fn open(published: &[KnownOrLater<Published>], closed: &[ClosedPort]) -> String {
    let ranges = ranges(published, closed).into_iter();
    output::list(ranges.filter(|(_, reason)| reason.is_none()).map(|(range, _)| range))
}

/// The lines below a list of services, which are given by their names. Empty if no port is closed.
pub(in crate::cli) fn closed_on_this_host<'a>(
    owners: impl Iterator<Item = (&'a String, &'a Vec<ClosedPort>)>,
) -> String {
    let mut rows = Vec::new();
    for (name, ports) in owners {
        rows.extend(closed(ports).into_iter().map(|(range, reason)| vec![name.clone(), range, reason]));
    }

    match rows.is_empty() {
        true => String::new(),
        false => format!("\nClosed on this host\n{}", output::columns("  ", rows)),
    }
}

/// The closed published ports, each range with its reason.
fn closed(closed: &[ClosedPort]) -> Vec<(String, String)> {
    let ports: Vec<KnownOrLater<Published>> = closed.iter().map(|closed| closed.port.clone()).collect();
    let ranges = ranges(&ports, closed).into_iter();
    ranges.map(|(range, reason)| (range, reason.unwrap_or_default().to_owned())).collect()
}

/// Joins consecutive ports that are open, or closed for one reason.
fn ranges<'a>(published: &[KnownOrLater<Published>], closed: &'a [ClosedPort]) -> Vec<(String, Option<&'a str>)> {
    let explained = closed.iter().filter_map(|closed| Some((known(&closed.port)?, closed.reason.as_str())));
    let reasons: BTreeMap<&Published, &str> = explained.into_map();

    let mut ranges = Vec::new();
    for alike in published.chunk_by(|a, b| closed_reason(&reasons, a) == closed_reason(&reasons, b)) {
        let reason = closed_reason(&reasons, &alike[0]);
        for range in PortRange::join(alike.iter().filter_map(known).cloned()) {
            ranges.push((range.to_string(), reason));
        }
        // Ports in the form of a later version cannot be joined.
        for port in alike.iter().filter(|port| matches!(port, KnownOrLater::Later(_))) {
            ranges.push((port.to_string(), reason));
        }
    }
    ranges
}

fn closed_reason<'a>(reasons: &BTreeMap<&Published, &'a str>, port: &KnownOrLater<Published>) -> Option<&'a str> {
    reasons.get(known(port)?).copied()
}

/// `None` for a port of a later version.
fn known(port: &KnownOrLater<Published>) -> Option<&Published> {
    match port {
        KnownOrLater::Known(port) => Some(port),
        KnownOrLater::Later(_) => None,
    }
}

/// Reads the value of `--publish`.
pub(in crate::cli) fn ports(text: &str) -> Result<PublishSpec, String> {
    let read = if text.contains('=') { long(text) } else { short(text) };
    read.ok_or_else(|| {
        format!(
            "{text:?} is not a valid port mapping: write TARGET, PORT:TARGET or ADDRESS:PORT:TARGET with ports from 1 \
             to 65535, and add /udp for UDP"
        )
    })
}

fn short(text: &str) -> Option<PublishSpec> {
    let (text, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = Protocol::named(protocol)?;
    let Some((outside, target)) = text.rsplit_once(':') else {
        return spec(None, range(text)?, protocol, PublishMode::Ingress, None);
    };
    let (bind, published) = match outside.rsplit_once(':') {
        Some((address, published)) => (Some(Bind::from_mapping(address)?), published),
        None => (None, outside),
    };
    // Docker takes `192.0.2.1::80` for any port of that address.
    let any = published.is_empty() && bind.is_some();
    let published = if any { None } else { Some(range(published)?) };
    spec(published, range(target)?, protocol, PublishMode::Ingress, bind)
}

fn long(text: &str) -> Option<PublishSpec> {
    let mut published = None;
    let mut target = None;
    let mut place = None;
    let mut mode = PublishMode::Ingress;
    let mut protocol = Protocol::Tcp;
    for part in text.split(',') {
        match part.split_once('=')? {
            ("published", value) => published = Some(range(value)?),
            ("target", value) => target = Some(range(value)?),
            ("protocol", value) => protocol = Protocol::named(value)?,
            ("mode", "host") => mode = PublishMode::Host,
            ("mode", "ingress") => mode = PublishMode::Ingress,
            ("bind", value) => place = Some(Bind::from_mapping(value)?),
            _ => return None,
        }
    }
    spec(published, target?, protocol, mode, place)
}

/// Both ranges must have the same length.
fn spec(
    published: Option<(u16, u16)>,
    target: (u16, u16),
    protocol: Protocol,
    mode: PublishMode,
    bind: Option<Bind>,
) -> Option<PublishSpec> {
    let len = target.1 - target.0;
    if published.is_some_and(|(first, last)| last - first != len) {
        return None;
    }
    let first = Published { published: published.map(|(first, _)| first), target: target.0, protocol, mode, bind };
    Some(PublishSpec(PortRange { first, count: len + 1 }))
}

/// `80` or `80-83`.
fn range(text: &str) -> Option<(u16, u16)> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first = number(first)?;
    let last = number(last)?;
    if first <= last { Some((first, last)) } else { None }
}

/// A port number, 1 to 65535.
pub(in crate::cli) fn number(text: &str) -> Option<u16> {
    text.parse().ok().filter(|port| *port != 0)
}

/// The ports of one `--publish-rm` option.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::cli) struct UnpublishSpec(pub(in crate::cli) Vec<Target>);

/// Reads the value of `--publish-rm`, which has the forms of `--publish`. As in Docker, only the target counts.
pub(in crate::cli) fn targets(text: &str) -> Result<UnpublishSpec, String> {
    let spec = ports(text)?;
    Ok(UnpublishSpec(spec.ports().map(|port| Target { target: port.target, protocol: port.protocol }).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(text: &str) -> Vec<String> {
        ports(text).unwrap().ports().map(|port| port.to_string()).collect()
    }

    #[test]
    fn ports_are_dockers() {
        for (text, port) in [
            ("8080:80", "*:8080->80/tcp"),
            ("53/udp", "53/udp"),
            ("1:2/sctp", "*:1->2/sctp"),
            ("192.0.2.1:8080:80", "192.0.2.1:8080->80/tcp"),
            ("[::1]:8080:80/udp", "[::1]:8080->80/udp"),
            ("eth1:8080:80", "eth1:8080->80/tcp"),
            ("192.0.2.1::80", "80/tcp"),
            ("target=80", "80/tcp"),
            ("mode=host,published=8080,target=80,protocol=udp,bind=::1", "[::1]:8080->80/udp"),
        ] {
            assert_eq!(shown(text), [port], "{text}");
        }
        assert_eq!(shown("8000-8001:80-81"), ["*:8000->80/tcp", "*:8001->81/tcp"]);
        assert_eq!(ports("mode=host,target=80").unwrap().0.first.mode, PublishMode::Host);
    }

    #[test]
    fn what_is_no_port_is_refused_with_the_forms() {
        for bad in [
            "",
            ":",
            "0",
            "0:80",
            "80:0",
            "80:",
            "a/b:2:3",
            "80/icmp",
            "80/",
            "65536",
            "a",
            "80-81:80",
            "81-80:81-80",
            "published=80",
            "target=80,mode=all",
            "target=80,x=1",
        ] {
            assert!(ports(bad).unwrap_err().contains("1 to 65535"), "{bad}");
        }
        assert!(targets("0").is_err() && targets("80/udp").is_ok());
        assert_eq!(targets("80-83").unwrap().0.len(), 4);
        assert_eq!(targets("443:2283/udp").unwrap(), targets("2283/udp").unwrap());
    }

    /// As single ports, they would take 200 GB.
    #[test]
    fn ranges_are_counted_before_they_are_expanded() {
        let many = (0..100_000).map(|_| ports("1-65535:1-65535").unwrap()).collect();
        assert!(PublishSpec::all(many).unwrap_err().to_string().contains("the maximum is 20000"));
    }

    #[test]
    fn ranges_are_shown_as_ranges() {
        let all: Vec<Published> = ports("30000-31999:10000-11999/udp").unwrap().ports().collect();
        let known: Vec<KnownOrLater<Published>> = all.iter().cloned().map(Into::into).collect();
        assert_eq!(open(&known, &[]), "*:30000-31999->10000-11999/udp");
        let reason = "sipd has it".to_owned();
        let closed = [ClosedPort { port: all[0].clone().into(), reason }];
        assert_eq!(open(&known, &closed), "*:30001-31999->10001-11999/udp");
        let shown = super::shown(&known, &closed);
        assert!(shown.contains("*:30000->10000/udp (sipd has it)"), "{shown}");
    }
}
