//! What protects the frames of unencrypted networks between this host and another member: a tag, or a seal.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use super::stats::drops::DropReason;
use crate::wire::pair_tag::PairTag;

/// After this many wrong tags from a member's address, the right one no longer counts. So one attack in four million
/// guesses it.
pub const MAX_WRONG_TAGS: u32 = 1000;

/// The tag of this host and a member, with the attempts to guess it. All workers and plans share it.
#[derive(Debug)]
pub struct TagLock {
    tag: PairTag,
    wrong_tags: AtomicU32,
}

impl TagLock {
    pub fn new(tag: PairTag) -> TagLock {
        TagLock { tag, wrong_tags: AtomicU32::new(0) }
    }

    #[inline]
    pub fn tag(&self) -> PairTag {
        self.tag
    }

    /// Whether the tag has been guessed too often to prove anything. The pair must then seal.
    #[inline]
    pub fn is_spent(&self) -> bool {
        self.wrong_tags.load(Ordering::Relaxed) >= MAX_WRONG_TAGS
    }

    /// Checks a plain frame's tag. A missing one is no guess: a member sends none until it has heard of an upgrade.
    #[inline]
    pub(crate) fn check(&self, tag: Option<PairTag>) -> Result<(), DropReason> {
        if tag.is_none() || self.is_spent() {
            return Err(DropReason::WrongTag);
        }
        if tag != Some(self.tag) {
            self.wrong_tags.fetch_add(1, Ordering::Relaxed);
            return Err(DropReason::WrongTag);
        }
        Ok(())
    }
}

/// How frames travel between this host and a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GuardMode {
    Standard,
    Tagged,
    /// Only probes have the tag.
    Sealed,
}

/// Another member, if neither host is behind NAT.
#[derive(Clone, Debug)]
pub struct PeerGuard {
    pub mode: GuardMode,
    /// Whether the member has been silent for so long that a foreign VTEP may have its address.
    pub is_away: bool,
    pub lock: Arc<TagLock>,
}

impl PartialEq for PeerGuard {
    fn eq(&self, other: &PeerGuard) -> bool {
        (self.mode, self.is_away) == (other.mode, other.is_away) && Arc::ptr_eq(&self.lock, &other.lock)
    }
}
