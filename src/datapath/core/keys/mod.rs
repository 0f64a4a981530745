//! Key material and primitives that sealed frames share with the control plane.

mod kdf;
pub mod resolver;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use kdf::derive;

/// A key of the ring, or the secret of the join token. `Debug` does not print the bytes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, zeroize::ZeroizeOnDrop)]
pub struct ClusterSecret(pub [u8; 32]);

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}
