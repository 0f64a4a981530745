//! Reads the targets of `--allow`, `--deny`, `--ignore-refusal` and `--allow-file`. An earlier command may have written
//! that file.

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use vxmesh_datapath::core::policy::{Action, Direction, Peer, Ports, Rule, Target, parse_targets};
use vxmesh_datapath::wire::frame::protocol::TCP;

const LOCALHOST_NAME: &str = "localhost";
const IGNORE_KEYWORD: &str = "ignore";
const TAB_WIDTH: usize = 8;

/// The lines of an `--allow-file`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct FileLists {
    /// Each as a value of `--allow`.
    pub(super) allowed: Vec<String>,
    /// Each as a value of `--ignore-refusal`.
    pub(super) ignored: Vec<String>,
}

enum FileLine {
    Empty,
    Allowed(String),
    Ignored(String),
}

/// Checks the form of a list of targets.
pub(super) fn targets(list: &str) -> Result<String, String> {
    parse_targets(list).map(|_| list.to_owned())
}

/// Checks a list of `--allow`, and writes `localhost` as its address, since a container's rules refuse the word.
pub(super) fn allowed_targets(list: &str) -> Result<String, String> {
    let words = list.split_inclusive(|c: char| c == ',' || c.is_whitespace()).map(with_loopback_address);
    targets(&words.collect::<Result<String, String>>()?)
}

/// Checks a list of `--ignore-refusal` as strictly as an allowlist, since a typo could hide every refusal.
pub(super) fn ignored_targets(list: &str) -> Result<String, String> {
    let list = allowed_targets(list)?;
    for Rule { target, .. } in Rule::parse_list(Action::Allow, Direction::Egress, &list)? {
        if matches!(target.peer, Peer::Network(_) | Peer::Label(..)) {
            return Err(format!("refusals of {target} cannot be ignored: use a name, an address or a subnet"));
        }
    }
    Ok(list)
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

/// The one name that a target is about. `None` for wildcards, addresses and keywords.
pub(super) fn exact_name(target: &Target) -> Option<&str> {
    match without_subnet(&target.peer) {
        Peer::Domain(name) | Peer::Name(name) if !target.may_mean_host() => Some(name),
        _ => None,
    }
}

/// Whether a target has this name, exactly or by a wildcard, at whichever ports and addresses.
pub(super) fn covers_name(target: &Target, name: &str) -> bool {
    exact_name(target) == Some(name) || covers_domain(without_subnet(&target.peer), name)
}

fn without_subnet(peer: &Peer) -> &Peer {
    if let Peer::DomainIn(domain, _) = peer { domain } else { peer }
}

/// Whether a target is the host at the addresses of its interfaces.
pub(super) fn is_own_host(target: &Target) -> bool {
    target.peer == Peer::Host || target.may_mean_host()
}

/// Whether a target's `ports` include those that a connection has `used`. There, a port without a protocol is TCP's.
pub(super) fn covers_ports(ports: Ports, used: Ports) -> bool {
    let has_port = |(first, last)| used.range.is_some_and(|(port, _)| (first..=last).contains(&port));
    ports.protocol.is_none_or(|protocol| protocol == used.protocol.unwrap_or(TCP)) && ports.range.is_none_or(has_port)
}

pub(super) fn tcp_ports(ports: Ports) -> Option<RangeInclusive<u16>> {
    let (first, last) = ports.range.unwrap_or((1, u16::MAX));
    if matches!(ports.protocol, None | Some(TCP)) { Some(first..=last) } else { None }
}

/// Reads an `--allow-file`. An error begins with the number of its line.
pub(super) fn lists_in_file(text: &str) -> Result<FileLists, String> {
    let mut lists = FileLists::default();
    let mut unfinished_ignore = None;
    for (index, line) in text.lines().flat_map(|line| line.split('\r')).enumerate() {
        let number = index + 1;
        let content = line.split('#').next().unwrap_or_default();
        match read_line(content).map_err(|why| format!("line {number}: {why}"))? {
            FileLine::Empty => {}
            FileLine::Ignored(list) => {
                let ends_in_comma = content.trim_end_matches(is_padding).ends_with(',');
                unfinished_ignore = if ends_in_comma { Some((number, indentation(content))) } else { None };
                lists.ignored.push(list);
            }
            FileLine::Allowed(list) => {
                // The second half of a wrapped `ignore` line would open the very sites that were to stay closed.
                if let Some((ignore_number, ignore_indentation)) = unfinished_ignore.take()
                    && indentation(content) > ignore_indentation
                {
                    return Err(format!(
                        "line {number}: {list} would be allowed, because `ignore` covers only line {ignore_number}: \
                         start this line with `ignore` too, or remove its indentation"
                    ));
                }
                lists.allowed.push(list);
            }
        }
    }
    Ok(lists)
}

/// `content` is a line without its comment.
fn read_line(content: &str) -> Result<FileLine, String> {
    let mut words: Vec<&str> =
        content.split(',').map(|it| it.trim_matches(is_padding)).filter(|it| !it.is_empty()).collect();
    let Some(first) = words.first_mut() else { return Ok(FileLine::Empty) };

    // Alone or before a comma, the word is the name of a server. Users' files may have such a line.
    match first.split_once(is_padding) {
        Some((keyword, target)) if keyword.eq_ignore_ascii_case(IGNORE_KEYWORD) => {
            *first = target.trim_matches(is_padding);
            Ok(FileLine::Ignored(ignored_targets(&list_of(&words)?)?))
        }
        _ => Ok(FileLine::Allowed(list_of(&words)?)),
    }
}

/// The width of the white space before a line's first word.
fn indentation(line: &str) -> usize {
    let spaces = line.chars().take_while(|c| is_padding(*c)).filter(|c| c.is_whitespace());
    spaces.fold(0, |width, c| if c == '\t' { (width / TAB_WIDTH + 1) * TAB_WIDTH } else { width + 1 })
}

/// Files that were joined have a byte order mark in the middle, and spreadsheets add quotes.
fn is_padding(c: char) -> bool {
    c.is_whitespace() || ['\u{feff}', '"', '\''].contains(&c)
}

/// Checks the comma-separated words of a line, and joins them.
fn list_of(words: &[&str]) -> Result<String, String> {
    // Each word of a remark would be a target: "pypi.org for any package" would open everything, as would a bullet.
    if let Some(word) = words.iter().find(|word| word.contains(is_padding) || **word == "*") {
        return Err(format!("{word:?} is not a single target: write one target per line, and start comments with #"));
    }
    let list = allowed_targets(&words.join(","))?;
    Rule::parse_list(Action::Allow, Direction::Egress, &list)?;
    Ok(list)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_as_people_mean_it() {
        let text = "\u{feff}# any site\r\n\r\n a.org:443 # or any\r\nb.org:80, 443,\r,,\n\"localhost:5432\",db#any";
        assert_eq!(lists_in_file(text).unwrap().allowed, ["a.org:443", "b.org:80,443", "127.0.0.1:5432,db"]);
    }

    #[test]
    fn a_line_that_could_open_more_than_it_says_is_an_error_with_its_number() {
        for line in ["b.org for any package", "b.org 443", "443", ":443", "*", "* b.org", "localhost", "b.org;any"] {
            let error = lists_in_file(&format!("a.org:80\r\n\r\n{line}\r\n")).unwrap_err();
            assert!(error.starts_with("line 3: "), "{line}: {error}");
        }
    }

    #[test]
    fn ignore_covers_its_whole_line_and_is_a_name_without_a_target() {
        let text = "\u{feff}IGNORE\t a.org, b.org:80,443 # why\r\n\"ignore localhost:9\"\nignore\nignore , c.org";
        let lists = lists_in_file(text).unwrap();
        assert_eq!(lists.ignored, ["a.org,b.org:80,443", "127.0.0.1:9"]);
        assert_eq!(lists.allowed, ["ignore", "ignore,c.org"]);

        for line in ["ignore any telemetry", "a.org, ignore b.org", "ignore :443", "ignore *", "ignore team=a"] {
            assert!(lists_in_file(line).unwrap_err().starts_with("line 1: "), "{line}");
        }
    }

    #[test]
    fn a_wrapped_ignore_line_is_an_error() {
        for text in [
            "c.org\nignore a.org,\n       b.org",
            "\u{feff}ignore a.org, # why\r\n\r\n b.org",
            "  ignore a.org,\r# why\r\tb.org",
            "ignore c.org,\n\"ignore a.org,\"\n\"\u{a0}b.org\"",
        ] {
            let error = lists_in_file(text).unwrap_err();
            assert!(error.starts_with("line 3: b.org would be allowed"), "{text}: {error}");
        }
    }

    #[test]
    fn a_comma_or_an_indentation_alone_wraps_no_ignore_line() {
        for text in [
            "ignore a.org,\n\u{feff}b.org",
            "  ignore a.org,\n  b.org",
            "ignore a.org # why,\n  b.org",
            "ignore a.org,\n  # why\n  \nb.org",
            "ignore a.org,\n  ignore c.org\n  b.org",
            "ignore a.org,\nc.org,\n  b.org",
        ] {
            assert_eq!(lists_in_file(text).unwrap().allowed.last().unwrap(), "b.org", "{text}");
        }
    }
}
