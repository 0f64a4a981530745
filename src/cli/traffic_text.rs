//! Compact formatting of traffic for `top`, `flows` and `capture`.

use std::collections::BTreeSet;

use super::output;
use crate::api::MissingNode;

/// Bytes in six characters at most, with the units of `docker stats`.
pub(super) fn bytes(bytes: u64) -> String {
    count(bytes) + "B"
}

/// A number in five characters at most, with three digits.
pub(super) fn count(number: u64) -> String {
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
pub(super) fn host_port(name: &str, port: Option<u16>) -> String {
    match port {
        None => name.to_owned(),
        Some(port) if name.contains(':') => format!("[{name}]:{port}"),
        Some(port) => format!("{name}:{port}"),
    }
}

/// The warning about a host whose data is missing.
pub(super) fn warning(missing: &MissingNode) -> String {
    output::escape_control(&format!("warning: without {}: {}", missing.node_name, missing.reason))
}

/// Warns on stderr about hosts whose data is missing, once for each.
#[derive(Debug, Default)]
pub(super) struct MissingNodeWarnings(BTreeSet<String>);

impl MissingNodeWarnings {
    pub(super) fn tell(&mut self, missing: &[MissingNode]) {
        let now: BTreeSet<String> = missing.iter().map(warning).collect();
        now.difference(&self.0).for_each(|line| anstream::eprintln!("{line}"));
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
