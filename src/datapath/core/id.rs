//! Identifiers of networks, services and endpoints.

use std::cmp::Ordering;
use std::fmt;

use data_encoding::HEXLOWER;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

/// The last two bytes of an encrypted network's id, and of no other network's.
const ENCRYPTED_ID_SUFFIX: [u8; 2] = [0x5e, 0xa1];
/// The four bytes before them, if the network's default MTU is one of whole AES blocks. Any other id has them by a
/// chance of 2^-32.
const BLOCK_MTU_ID_MARK: [u8; 4] = [0xb1, 0x0c, 0x00, 0x16];

/// 32 random bytes. People see 64 hexadecimal digits, as with Docker.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Id(pub [u8; 32]);

/// The order of the bytes. The derived one calls memcmp(3), which takes most of the time of a search among ids.
impl Ord for Id {
    #[inline]
    fn cmp(&self, other: &Id) -> Ordering {
        let head = |id: &Id| id.0.first_chunk().copied().map(u64::from_be_bytes);
        head(self).cmp(&head(other)).then_with(|| self.0.cmp(&other.0))
    }
}

impl PartialOrd for Id {
    #[inline]
    fn partial_cmp(&self, other: &Id) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Id {
    /// The lowest id.
    pub const FIRST: Id = Id([0; 32]);
    /// The highest id.
    pub const LAST: Id = Id([0xff; 32]);

    /// Makes the id of a network. The last two bytes say whether the network is encrypted, so
    /// nobody can change that later.
    pub fn of_network(random: [u8; 32], encrypted: bool) -> Id {
        let mut bytes = random;
        let ends = bytes[30..] == ENCRYPTED_ID_SUFFIX;
        if encrypted {
            bytes[30..].copy_from_slice(&ENCRYPTED_ID_SUFFIX);
        } else if ends {
            bytes[31] ^= 1;
        }
        Id(bytes)
    }

    /// Whether this is the id of an encrypted network.
    pub fn is_encrypted(&self) -> bool {
        self.0[30..] == ENCRYPTED_ID_SUFFIX
    }

    /// Marks the random bytes for an encrypted network's id, for [`Id::has_block_mtu`].
    #[doc(hidden)]
    pub fn mark_block_mtu(random: &mut [u8; 32]) {
        random[26..30].copy_from_slice(&BLOCK_MTU_ID_MARK);
    }

    /// Whether this network's default MTU is rounded down to whole AES blocks. An MTU in the record would not follow
    /// the underlay, and an extension could arrive after the network.
    #[doc(hidden)]
    pub fn has_block_mtu(&self) -> bool {
        self.is_encrypted() && self.0[26..30] == BLOCK_MTU_ID_MARK
    }

    /// Whether a user may mean this id by its first digits.
    pub fn begins_with(&self, digits: &str) -> bool {
        let own =
            self.0.iter().flat_map(|byte| [byte >> 4, byte & 15]).map(|digit| b"0123456789abcdef"[usize::from(digit)]);
        !digits.is_empty() && own.take(digits.len()).eq(digits.bytes())
    }

    /// The first twelve digits, for people.
    pub fn short(&self) -> String {
        HEXLOWER.encode(&self.0[..6])
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

impl fmt::Debug for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.short())
    }
}

/// Digits in JSON, bytes between hosts.
impl Serialize for Id {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        if to.is_human_readable() { to.collect_str(self) } else { self.0.serialize(to) }
    }
}

impl<'de> Deserialize<'de> for Id {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Id, D::Error> {
        if !from.is_human_readable() {
            return Deserialize::deserialize(from).map(Id);
        }
        let digits = String::deserialize(from)?;
        let bytes = HEXLOWER.decode(digits.as_bytes()).ok().and_then(|b| b.try_into().ok());
        bytes.map(Id).ok_or_else(|| D::Error::custom("an id has 64 hexadecimal digits"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_of_a_network_says_whether_it_is_encrypted() {
        for random in [[0; 32], [0x5e; 32], [0xa1; 32]] {
            let mut marked = random;
            marked[30..].copy_from_slice(&[0x5e, 0xa1]);
            for bytes in [random, marked] {
                for encrypted in [true, false] {
                    let id = Id::of_network(bytes, encrypted);
                    assert_eq!(id.is_encrypted(), encrypted, "{id}");
                    assert_eq!(id.to_string().ends_with("5ea1"), encrypted);
                    assert_eq!(id.0[..30], bytes[..30]);
                }
            }
        }
        assert_eq!(Id::of_network([7; 32], false), Id([7; 32]));
    }

    #[test]
    fn json_has_digits_and_other_formats_have_bytes() {
        let id = Id([0xab; 32]);
        let json = serde_json::to_string(&id).unwrap();
        assert_eq!(json, format!("\"{}\"", "ab".repeat(32)));
        assert_eq!(serde_json::from_str::<Id>(&json).unwrap(), id);
        assert_eq!(postcard::to_vec(&id).unwrap(), id.0);
        for wrong in
            ["\"\"", "\"ab\"", "7", &json.to_uppercase(), &json.replacen('a', "g", 1), &json.replace('b', "bb")]
        {
            assert!(serde_json::from_str::<Id>(wrong).is_err(), "{wrong}");
        }
    }
}
