//! A container's bandwidth limits, in the units of tc(8).

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The bounds of Kubernetes' bandwidth annotations, in bits per second.
const BIT_RATE_RANGE: std::ops::RangeInclusive<u64> = 1_000..=1_000_000_000_000_000;
/// The prefixes of tc's units, the decimal ones first and in rising order.
const RATE_PREFIXES: [(&str, u64); 9] = [
    ("", 1),
    ("k", 1_000),
    ("m", 1_000_000),
    ("g", 1_000_000_000),
    ("t", 1_000_000_000_000),
    ("ki", 1 << 10),
    ("mi", 1 << 20),
    ("gi", 1 << 30),
    ("ti", 1 << 40),
];
/// tc's units without a prefix, each with its bits.
const RATE_UNITS: [(&str, u64); 3] = [("bit", 1), ("bit/s", 1), ("bps", 8)];

/// A rate in bits per second, including Ethernet headers. At least 1000.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(try_from = "u64")]
pub struct BitRate(u64);

impl BitRate {
    /// The rate as a number.
    pub fn bits_per_second(self) -> u64 {
        self.0
    }

    /// A warning if `text` is a rate in bytes. tc reads "18Mbps" so, and a speed test means bits by it.
    #[doc(hidden)]
    pub fn unit_warning(text: &str) -> Option<String> {
        let lower = text.trim().to_ascii_lowercase();
        let in_bits = format!("{}bit", lower.strip_suffix("bps")?.replace(' ', ""));
        let rate: BitRate = text.parse().ok()?;

        Some(format!(
            "{:?} is in bytes per second (as in tc), which is {rate}: if you meant bits, write {in_bits}",
            text.trim()
        ))
    }
}

impl TryFrom<u64> for BitRate {
    type Error = String;

    fn try_from(bits: u64) -> Result<BitRate, String> {
        match BIT_RATE_RANGE.contains(&bits) {
            true => Ok(BitRate(bits)),
            false => {
                Err(format!("a rate of {bits} bits per second is out of range: use 1kbit to 1000tbit, such as 50mbit"))
            }
        }
    }
}

impl FromStr for BitRate {
    type Err = String;

    /// As in tc, a bare number means bits, and `bps` means bytes.
    fn from_str(text: &str) -> Result<BitRate, String> {
        match parse_bits(&text.trim().to_ascii_lowercase()) {
            Some(bits) => BitRate::try_from(bits),
            None => Err(format!("{text:?} is not a valid rate: use a number with kbit, mbit or gbit, such as 50mbit")),
        }
    }
}

/// Bits per second, of a number with a unit in lower case.
fn parse_bits(text: &str) -> Option<u64> {
    let unit_at = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(unit_at);
    let number: f64 = number.parse().ok()?;

    let (prefix, bits_per_unit) = match unit.trim_start() {
        "" => ("", 1),
        unit => RATE_UNITS.into_iter().find_map(|(name, bits)| Some((unit.strip_suffix(name)?, bits)))?,
    };
    let (_, factor) = RATE_PREFIXES.into_iter().find(|(known, _)| *known == prefix)?;
    Some((number * (factor * bits_per_unit) as f64).round() as u64)
}

impl fmt::Display for BitRate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut decimal = RATE_PREFIXES[..5].iter().copied().rev();
        let (prefix, factor) = decimal.find(|(_, factor)| self.0 >= *factor).unwrap_or(RATE_PREFIXES[0]);
        write!(f, "{}{prefix}bit", self.0 as f64 / factor as f64)
    }
}

/// An endpoint's bandwidth limits. A direction without a rate is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Bandwidth {
    /// The limit on outgoing traffic.
    #[serde(default, rename = "out", skip_serializing_if = "Option::is_none")]
    pub egress: Option<BitRate>,
    /// The limit on incoming traffic.
    #[serde(default, rename = "in", skip_serializing_if = "Option::is_none")]
    pub ingress: Option<BitRate>,
}

impl Bandwidth {
    /// The limits out of a container, and into it.
    pub fn new(egress: Option<BitRate>, ingress: Option<BitRate>) -> Bandwidth {
        Bandwidth { egress, ingress }
    }

    /// Whether neither direction has a rate.
    pub fn is_unlimited(&self) -> bool {
        *self == Bandwidth::default()
    }

    /// Takes the rate of `other` for each direction that has none.
    #[doc(hidden)]
    pub fn or(self, other: Bandwidth) -> Bandwidth {
        Bandwidth::new(self.egress.or(other.egress), self.ingress.or(other.ingress))
    }
}

impl fmt::Display for Bandwidth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} out, {} in", rate_text(self.egress), rate_text(self.ingress))
    }
}

fn rate_text(rate: Option<BitRate>) -> String {
    rate.map_or("unlimited".to_owned(), |rate| rate.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_rate_in_bytes_gets_a_warning() {
        let warning =
            "\"18 Mbps\" is in bytes per second (as in tc), which is 144mbit: if you meant bits, write 18mbit";
        assert_eq!(BitRate::unit_warning("18 Mbps ").as_deref(), Some(warning));
        for quiet in ["18mbit", "18 Mbit/s", "18000", "bps", "off"] {
            assert_eq!(BitRate::unit_warning(quiet), None, "{quiet}");
        }
    }

    #[test]
    fn rates_are_read_as_tc_reads_them() {
        let bits = |text: &str| text.parse().map(BitRate::bits_per_second);
        for (text, expected) in [
            ("50mbit", 50_000_000),
            (" 50 Mbit/s ", 50_000_000),
            ("1.5gbit", 1_500_000_000),
            ("2mbps", 16_000_000),
            ("1Kibit", 1024),
            ("64000", 64_000),
        ] {
            assert_eq!(bits(text), Ok(expected), "{text}");
        }
        for text in ["", "fast", "50m", "50MB", "-1mbit", "1.2.3mbit", "mbit", "1e9", "5äbit"] {
            assert!(bits(text).unwrap_err().contains("is not a valid rate"), "{text}");
        }
        for text in ["0", "50", "0mbit", "99999999999tbit"] {
            assert!(bits(text).unwrap_err().contains("use 1kbit to"), "{text}");
        }
        assert!(serde_json::from_str::<Bandwidth>(r#"{"out":0}"#).is_err());
    }

    #[test]
    fn a_printed_rate_can_be_typed() {
        for text in ["1kbit", "1.024kbit", "50mbit", "1.5gbit", "1000tbit"] {
            assert_eq!(text.parse::<BitRate>().unwrap().to_string(), text);
        }
    }
}
