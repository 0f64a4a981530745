//! Release numbers, by which nodes gate features in a cluster of mixed versions.

use std::fmt;

/// Major and minor version, such as 0.2. Patch releases change no format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release(u32, u32);

impl Release {
    /// The oldest release that forms a cluster with this one, and that a host can go back to. Each release moves it to
    /// its predecessor, and deletes the code that only earlier programs need.
    pub const OLDEST_SUPPORTED: Release = Release(0, 10);

    /// The first release that seals frames across the internet, and tags plain ones.
    pub const WITH_PEER_GUARDS: Release = Release(0, 11);

    /// The first release whose rules hold on Docker's bridges.
    pub const WITH_BRIDGE_GUARDS: Release = Release(0, 11);

    /// The first release that tells other hosts whether a new backend has rules of its own.
    pub const WITH_FIRST_RULES: Release = Release(0, 11);

    /// The first release that drains single containers, and gives a database's names to one host.
    pub const WITH_ROTATION: Release = Release(0, 11);

    /// Parses a version such as `0.2.0`. Anything unparsable counts as 0.1.
    pub fn of(program: &str) -> Release {
        let mut numbers = program.split('.').map_while(|part| part.parse().ok());
        match (numbers.next(), numbers.next()) {
            (Some(major), Some(minor)) => Release(major, minor),
            _ => Release(0, 1),
        }
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_ordered_as_numbers() {
        assert!(Release::of("0.10.1") > Release::of("0.9.0"));
        assert!(Release::of("1.0.0") > Release::of("0.10.0"));
        assert_eq!(Release::of("0.2.0"), Release::of("0.2.7-rc1"));
        assert_eq!(Release::of("0.2.0").to_string(), "0.2");
        for unreadable in ["", "0", "simulated", "x.1", "0.x", "99999999999.1"] {
            assert_eq!(Release::of(unreadable), Release::of("0.1.0"), "{unreadable}");
        }
    }
}
