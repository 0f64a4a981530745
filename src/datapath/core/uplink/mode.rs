//! The values of `--uplink`.

use std::fmt;
use std::str::FromStr;

use crate::core::limits::bandwidth::BitRate;

/// When frames to other hosts wait in the daemon's fair queues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum UplinkMode {
    Off,
    /// While datagrams stand in this host's kernel, and the queues can shorten that.
    #[default]
    Auto,
    /// Frames to hosts behind a router always wait for this rate. The others are treated as with `Auto`.
    Rate(BitRate),
}

impl UplinkMode {
    pub fn rate(self) -> Option<BitRate> {
        match self {
            UplinkMode::Rate(rate) => Some(rate),
            UplinkMode::Off | UplinkMode::Auto => None,
        }
    }
}

impl FromStr for UplinkMode {
    type Err = String;

    fn from_str(text: &str) -> Result<UplinkMode, String> {
        match text.trim().to_ascii_lowercase().as_str() {
            "off" => Ok(UplinkMode::Off),
            "auto" => Ok(UplinkMode::Auto),
            _ => text.parse().map(UplinkMode::Rate).map_err(|why| format!("{why}; auto and off are also valid")),
        }
    }
}

impl fmt::Display for UplinkMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            UplinkMode::Off => f.write_str("off"),
            UplinkMode::Auto => f.write_str("auto"),
            UplinkMode::Rate(rate) => rate.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mode_is_a_word_or_a_rate_and_is_shown_in_bits() {
        for (text, shown) in [("off", "off"), (" Auto ", "auto"), ("18 Mbit", "18mbit"), ("18Mbps", "144mbit")] {
            assert_eq!(text.parse::<UplinkMode>().unwrap().to_string(), shown);
        }
        for wrong in ["on", "", "0"] {
            assert!(wrong.parse::<UplinkMode>().unwrap_err().ends_with("such as 50mbit; auto and off are also valid"));
        }
    }
}
