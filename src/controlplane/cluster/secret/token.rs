//! The join token, `vxmesh-1-<cluster>-<secret>`. A host needs the token to join a cluster, and users copy
//! the text from one terminal to another.
//!
//! The cluster's tag is 8 characters of base32 (RFC 4648, lower case). The last part is 56 characters: 32 secret bytes,
//! and 3 bytes of a checksum over tag and secret. The checksum tells a typo from a wrong token, without contacting the
//! cluster.

use std::fmt;

use data_encoding::{BASE32, DecodeKind};
use zeroize::Zeroizing;

use vxmesh_datapath::core::keys::derive;

#[cfg(test)]
mod tests;

/// The prefix of all tokens in this format.
const PREFIX: &str = "vxmesh-1-";
const CLUSTER_TAG_LEN: usize = 5;
const TOKEN_CHECKSUM_LEN: usize = 3;
const TOKEN_SECRET_PART_LEN: usize = 32 + TOKEN_CHECKSUM_LEN;

/// The tag of a cluster: random, made with the cluster, not secret.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterTag(pub [u8; CLUSTER_TAG_LEN]);

/// Prints eight characters, as in the token.
impl fmt::Display for ClusterTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&encode(&self.0))
    }
}

impl fmt::Debug for ClusterTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

pub struct JoinToken {
    tag: ClusterTag,
    secret: Zeroizing<[u8; 32]>,
}

impl JoinToken {
    /// Returns a new token of a cluster. The bytes must be random, and used for nothing else.
    pub fn new(random: [u8; 32], tag: ClusterTag) -> Self {
        JoinToken { tag, secret: Zeroizing::new(random) }
    }

    /// Reads the token in a text, such as the whole output of `vxmesh cluster token`. Ignores case.
    pub fn parse(text: &str) -> Result<Self, TokenError> {
        let text = Zeroizing::new(text.to_ascii_lowercase());
        let words = text.split(|c: char| !c.is_alphanumeric() && c != '-');
        let mut tokens = words.filter_map(|word| word.strip_prefix(PREFIX));
        let parts = tokens.next().ok_or(TokenError::NotAToken)?;
        if tokens.any(|other| other != parts) {
            return Err(TokenError::Several);
        }

        let (tag, secret) = parts.split_once('-').ok_or(TokenError::Incomplete)?;
        let tag = ClusterTag(decode(tag)?);
        let bytes = Zeroizing::new(decode::<TOKEN_SECRET_PART_LEN>(secret)?);
        let mut secret = Zeroizing::new([0; 32]);
        secret.copy_from_slice(&bytes[..32]);
        let token = JoinToken { tag, secret };
        if bytes[32..] != token.checksum() {
            return Err(TokenError::Typo);
        }
        Ok(token)
    }

    /// Returns the token as text. Anybody who sees the text can join.
    pub fn reveal(&self) -> Zeroizing<String> {
        let mut bytes = Zeroizing::new([0; TOKEN_SECRET_PART_LEN]);
        bytes[..32].copy_from_slice(&*self.secret);
        bytes[32..].copy_from_slice(&self.checksum());
        let secret = Zeroizing::new(encode(&*bytes));
        Zeroizing::new([PREFIX, &encode(&self.tag.0), "-", &secret].concat())
    }

    /// Returns the tag of the token's cluster.
    pub fn tag(&self) -> ClusterTag {
        self.tag
    }

    /// The pre-shared key of the XXpsk0 handshake.
    pub fn psk(&self) -> &[u8; 32] {
        &self.secret
    }

    fn checksum(&self) -> [u8; TOKEN_CHECKSUM_LEN] {
        let sum = derive(&self.secret, &format!("vxmesh token 1 checksum {}", self.tag));
        let mut checksum = [0; TOKEN_CHECKSUM_LEN];
        checksum.copy_from_slice(&sum[..TOKEN_CHECKSUM_LEN]);
        checksum
    }
}

/// Prints only the cluster.
impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinToken").field("tag", &self.tag).finish_non_exhaustive()
    }
}

/// Why a text is no token. The error messages do not repeat the text, which may hold a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The text is something else.
    #[error(
        "this is not a join token (tokens start with \"{PREFIX}\"): run \"vxmesh cluster token\" on a cluster member \
         to get one"
    )]
    NotAToken,
    /// The token is too short or too long.
    #[error(
        "the join token is truncated or has trailing text: copy exactly the {} characters of the token",
        PREFIX.len() + 8 + 1 + 56
    )]
    Incomplete,
    /// The text has different tokens.
    #[error("found several join tokens: keep only the one that \"vxmesh cluster token\" prints")]
    Several,
    /// A character is wrong.
    #[error("the join token has a typo: copy it again rather than typing it")]
    Typo,
}

fn encode(bytes: &[u8]) -> String {
    let mut text = BASE32.encode(bytes);
    text.make_ascii_lowercase();
    text
}

fn decode<const N: usize>(text: &str) -> Result<[u8; N], TokenError> {
    let text = Zeroizing::new(text.to_ascii_uppercase());
    let bytes = Zeroizing::new(BASE32.decode(text.as_bytes()).map_err(|error| match error.kind {
        DecodeKind::Length => TokenError::Incomplete,
        _ => TokenError::Typo,
    })?);
    bytes.as_slice().try_into().map_err(|_| TokenError::Incomplete)
}
