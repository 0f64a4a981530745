//! Compact formatting of traffic for `top`, `flows` and `capture`.

use std::collections::BTreeSet;

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::shown_name::ELLIPSIS;

use crate::api::MissingNode;
use crate::cli::output;

/// A shorter name would say nothing.
const MIN_NAME_WIDTH: usize = 5;

/// Bytes in six characters at most, with the units of `docker stats`.
pub(in crate::cli) fn bytes(bytes: u64) -> String {
    count(bytes) + "B"
}

/// A number in five characters at most, with three digits.
pub(in crate::cli) fn count(number: u64) -> String {
    let mut value = number as f64;
    for unit in ["", "k", "M", "G", "T", "P", "E"] {
        match value {
            ..999.5 if unit.is_empty() => break,
            ..9.995 => return format!("{value:.2}{unit}"),
            ..99.95 => return format!("{value:.1}{unit}"),
            ..999.5 => return format!("{value:.0}{unit}"),
            _ => value /= 1000.0,
        }
    }
    number.to_string()
}

/// A name or an address, and a port.
pub(in crate::cli) fn host_port(name: &str, port: Option<u16>) -> String {
    match port {
        None => name.to_owned(),
        Some(port) if name.contains(':') => format!("[{name}]:{port}"),
        Some(port) => format!("{name}:{port}"),
    }
}

/// The columns and rows of stdout, if it is a terminal.
pub(in crate::cli) fn terminal_size() -> Option<(usize, usize)> {
    terminal_size::terminal_size_of(std::io::stdout()).map(|(width, height)| (width.0.into(), height.0.into()))
}

/// A name without its middle, if it is longer than `width`. Replicas differ at the end.
pub(in crate::cli) fn abridged(name: &str, width: usize) -> String {
    let chars = name.chars().collect::<Vec<_>>();
    let width = width.max(MIN_NAME_WIDTH);
    if chars.len() <= width {
        return name.to_owned();
    }
    let head = &chars[..width / 2];
    let tail = &chars[chars.len() - (width - 1) / 2..];
    head.iter().chain([&ELLIPSIS]).chain(tail).collect()
}

/// Divides `room` between two columns. Each gets what it needs, or at least half.
pub(in crate::cli) fn share_width([first, second]: [usize; 2], room: usize) -> [usize; 2] {
    let first = first.min(room.saturating_sub(second).max(room / 2));
    [first, second.min(room - first)]
}

/// Breaks a text into lines: between words, and within one that is longer than a line.
pub(in crate::cli) fn wrapped(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        for piece in word.chars().collect::<Vec<_>>().chunks(width.max(1)) {
            match lines.last_mut() {
                Some(line) if line.chars().count() + piece.len() < width => {
                    line.extend([&' '].into_iter().chain(piece))
                }
                _ => lines.push(piece.iter().collect()),
            }
        }
    }
    lines
}

/// The warnings about hosts whose data is missing although they are not `away`, and `others`.
pub(in crate::cli) fn warnings(missing: &[MissingNode], away: &[String], others: &[String]) -> Vec<String> {
    let failed = missing.iter().filter(|missing| !away.contains(&missing.node_name));
    let missing = failed.map(|missing| format!("no data from {}: {}", missing.node_name, missing.reason));
    missing.chain(others.iter().cloned()).map(|text| output::escape_control(&format!("warning: {text}"))).collect()
}

/// Prints [`warnings`] on stderr, each once for as long as it lasts.
#[derive(Debug, Default)]
pub(in crate::cli) struct TrafficWarnings(BTreeSet<String>);

impl TrafficWarnings {
    pub(in crate::cli) fn tell(&mut self, missing: &[MissingNode], away: &[String], others: &[String]) {
        let now: BTreeSet<String> = warnings(missing, away, others).into_iter().into_set();
        for line in now.difference(&self.0) {
            anstream::eprintln!("{line}");
        }
        self.0 = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_have_three_digits() {
        let all = [0, 999, 1000, 9996, 12_345, 999_499, 999_500, 48_000_000, u64::MAX].map(bytes);
        assert_eq!(all, ["0B", "999B", "1.00kB", "10.0kB", "12.3kB", "999kB", "1.00MB", "48.0MB", "18.4EB"]);
    }
}
