//! What the data plane counts: drops by reason, traffic by network and peer, and frames of encrypted networks.

pub mod drops;
pub mod encryption;
pub mod traffic;
