//! Reads the targets of `--allow`, `--deny` and `--allow-file`. An earlier command may have written that file.

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use vxmesh_datapath::core::policy::{Action, Direction, Peer, Ports, Rule, Target, parse_targets};
use vxmesh_datapath::wire::frame::protocol::TCP;

const LOCALHOST_NAME: &str = "localhost";

/// Checks the form of a list of targets.
pub(super) fn targets(list: &str) -> Result<String, String> {
    parse_targets(list).map(|_| list.to_owned())
}

/// Checks a list of `--allow`, and writes `localhost` as its address, since a container's rules refuse the word.
pub(super) fn allowed_targets(list: &str) -> Result<String, String> {
    let words = list.split_inclusive(|c: char| c == ',' || c.is_whitespace()).map(with_loopback_address);
    targets(&words.collect::<Result<String, String>>()?)
}

/// `word` may end in its separator.
fn with_loopback_address(word: &str) -> Result<String, String> {
    let host_at = word.find("://").map_or(0, |at| at + "://".len());
    let (scheme, rest) = word.split_at(host_at);
    let host_len = rest.find(|c: char| ",:/".contains(c) || c.is_whitespace()).unwrap_or(rest.len());
    if !rest[..host_len].eq_ignore_ascii_case(LOCALHOST_NAME) {
        return Ok(word.to_owned());
    }

    let written = format!("{scheme}{}{}", Ipv4Addr::LOCALHOST, &rest[host_len..]);
    match written.trim_end().trim_end_matches(',').parse::<Target>() {
        Ok(target) if target.ports.range.is_some() && tcp_ports(target.ports).is_some() => Ok(written),
        _ => Err("localhost needs a TCP port or a range, as in localhost:5432".to_owned()),
    }
}

/// Whether a peer is this domain, or a wildcard above it.
pub(super) fn covers_domain(peer: &Peer, name: &str) -> bool {
    match peer {
        Peer::Domain(domain) => domain == name,
        Peer::Subdomains(parent) => name.strip_suffix(parent).is_some_and(|rest| rest.ends_with('.')),
        _ => false,
    }
}

pub(super) fn tcp_ports(ports: Ports) -> Option<RangeInclusive<u16>> {
    let (first, last) = ports.range.unwrap_or((1, u16::MAX));
    if matches!(ports.protocol, None | Some(TCP)) { Some(first..=last) } else { None }
}

/// The lines of an `--allow-file`, each as a value of `--allow`. An error begins with the number of its line.
pub(super) fn lists_in_file(text: &str) -> Result<Vec<String>, String> {
    let mut all = Vec::new();
    for (index, line) in text.lines().flat_map(|line| line.split('\r')).enumerate() {
        all.extend(list_in_line(line).map_err(|why| format!("line {}: {why}", index + 1))?);
    }
    Ok(all)
}

fn list_in_line(line: &str) -> Result<Option<String>, String> {
    let content = line.split('#').next().unwrap_or_default();
    // Files that were joined have a byte order mark in the middle, and spreadsheets add quotes.
    let is_padding = |c: char| c.is_whitespace() || ['\u{feff}', '"', '\''].contains(&c);
    let words: Vec<&str> =
        content.split(',').map(|it| it.trim_matches(is_padding)).filter(|it| !it.is_empty()).collect();
    if words.is_empty() {
        return Ok(None);
    }

    // Each word of a remark would be a target: "pypi.org for any package" would open everything, as would a bullet.
    if let Some(word) = words.iter().find(|word| word.contains(is_padding) || **word == "*") {
        return Err(format!("{word:?} is no single target: write one on a line, and # before a comment"));
    }
    let list = allowed_targets(&words.join(","))?;
    Rule::parse_list(Action::Allow, Direction::Egress, &list)?;
    Ok(Some(list))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_as_people_mean_it() {
        let text = "\u{feff}# any site\r\n\r\n a.org:443 # or any\r\nb.org:80, 443,\r,,\n\"localhost:5432\",db#any";
        assert_eq!(lists_in_file(text).unwrap(), ["a.org:443", "b.org:80,443", "127.0.0.1:5432,db"]);
    }

    #[test]
    fn a_line_that_could_open_more_than_it_says_is_an_error_with_its_number() {
        for line in ["b.org for any package", "b.org 443", "443", ":443", "*", "* b.org", "localhost", "b.org;any"] {
            let error = lists_in_file(&format!("a.org:80\r\n\r\n{line}\r\n")).unwrap_err();
            assert!(error.starts_with("line 3: "), "{line}: {error}");
        }
    }
}
