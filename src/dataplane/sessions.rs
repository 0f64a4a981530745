//! A shard's part of the encrypted sessions. The common shard owns handshakes and timers. Each shard owns its lanes.

use std::net::{IpAddr, SocketAddr};

use crate::core::Now;
use crate::core::seal::{OpenedFrame, Seal, SealedRoute, ShardSeal};
use crate::core::shard::ShardId;
use crate::core::stats::drops::DropReason;
use crate::wire::sealed::{self, Header};
use crate::wire::vxlan::Vni;

pub(super) enum ShardSessions {
    Common(Box<Seal>),
    OfShard(ShardSeal),
}

impl ShardSessions {
    /// As [`Seal::seal`].
    pub(super) fn seal(
        &mut self,
        now: Now,
        to: (IpAddr, ShardId),
        vni: Vni,
        datagram: &mut [u8],
    ) -> Result<SealedRoute, DropReason> {
        match self {
            ShardSessions::Common(seal) => seal.seal(now, to, vni, datagram),
            ShardSessions::OfShard(seal) => seal.seal(now, to, vni, datagram),
        }
    }

    /// Decrypts a sealed frame, or handles a handshake or a keepalive.
    pub(super) fn open(
        &mut self,
        now: Now,
        source: SocketAddr,
        datagram: &mut [u8],
    ) -> Result<Option<OpenedFrame>, DropReason> {
        match self {
            ShardSessions::Common(seal) if datagram[0] == sealed::DATA => seal.open(now, source, datagram),
            ShardSessions::Common(seal) => seal.handshake(now, source, datagram).map(|()| None),
            ShardSessions::OfShard(seal) => {
                let header = Header::parse(datagram).ok_or(DropReason::SealedMalformed)?;
                seal.open(now, source, &header, datagram)
            }
        }
    }

    /// When the next timer expires.
    pub(super) fn due(&self) -> Option<Now> {
        match self {
            ShardSessions::Common(seal) => seal.due(),
            ShardSessions::OfShard(seal) => seal.due(),
        }
    }
}
