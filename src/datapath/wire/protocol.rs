//! Transport protocols, by name.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::frame::protocol::{SCTP, TCP, UDP};

/// A protocol with ports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// TCP.
    #[default]
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

/// Each protocol with its name and its number in IP headers, in the order of the variants.
const PROTOCOL_TABLE: [(Protocol, &str, u8); 3] =
    [(Protocol::Tcp, "tcp", TCP), (Protocol::Udp, "udp", UDP), (Protocol::Sctp, "sctp", SCTP)];

impl Protocol {
    /// The protocol with this name, in lower case.
    pub fn named(name: &str) -> Option<Protocol> {
        PROTOCOL_TABLE.iter().find(|(_, own, _)| *own == name).map(|(protocol, ..)| *protocol)
    }

    /// The protocol with this number in IP headers.
    pub fn numbered(number: u8) -> Option<Protocol> {
        PROTOCOL_TABLE.iter().find(|(.., own)| *own == number).map(|(protocol, ..)| *protocol)
    }

    /// The protocol's number in IP headers.
    pub fn number(self) -> u8 {
        PROTOCOL_TABLE[self as usize].2
    }

    /// Whether hosts open published ports of this protocol.
    pub fn opens_on_hosts(self) -> bool {
        matches!(self, Protocol::Tcp | Protocol::Udp)
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(PROTOCOL_TABLE[*self as usize].1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_numbers_lead_back_to_their_protocol() {
        for (protocol, name, _) in PROTOCOL_TABLE {
            assert_eq!(Protocol::named(&protocol.to_string()), Some(protocol));
            assert_eq!(Protocol::numbered(protocol.number()), Some(protocol));
            assert_eq!(serde_json::to_value(protocol).unwrap(), name);
        }
        assert_eq!((Protocol::named("icmp"), Protocol::numbered(1)), (None, None));
    }
}
