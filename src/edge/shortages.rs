//! Resources that the kernel has refused to this process. The daemon hears of each once a second, for `status`.

use std::collections::BTreeMap;

use mio::Token;
use rustix::io::Errno;

use crate::core::edge::message::EdgeShortage;
use crate::core::limits::bounds::is_overload;

#[derive(Debug, Default)]
pub(super) struct ShortageTracker {
    found: Vec<EdgeShortage>,
    /// UDP sockets that have ever dropped a message and were read lately, by their tokens.
    overflows: BTreeMap<Token, RcvbufOverflow>,
    /// Datagrams to the outside in this second: those that left, and those that met a full send buffer or qdisc.
    sent: u64,
    unsent: u64,
}

#[derive(Debug)]
struct RcvbufOverflow {
    /// The kernel's count of drops (SO_RXQ_OVFL) at the start of this second, and at the latest read.
    drops: (u32, u32),
    received: u64,
}

impl ShortageTracker {
    pub(super) fn note(&mut self, shortage: EdgeShortage) {
        if !self.found.contains(&shortage) {
            self.found.push(shortage);
        }
    }

    /// Notes the errno of `socket`, `connect`, `accept` or `epoll_ctl`, if this host is its cause.
    pub(super) fn note_error(&mut self, error: Errno) {
        match error {
            Errno::MFILE | Errno::NFILE => self.note(EdgeShortage::Files),
            Errno::ADDRNOTAVAIL | Errno::ADDRINUSE => self.note(EdgeShortage::Ports),
            // ENOSPC: fs.epoll.max_user_watches.
            Errno::NOMEM | Errno::NOBUFS | Errno::NOSPC => self.note(EdgeShortage::Memory),
            _ => {}
        }
    }

    /// Notes a batch of `received` messages from a socket that has dropped `drops` in all.
    pub(super) fn note_batch(&mut self, socket: Token, received: usize, drops: u32) {
        if drops > 0 {
            let first = RcvbufOverflow { drops: (drops, drops), received: 0 };
            let overflow = self.overflows.entry(socket).or_insert(first);
            overflow.drops.1 = drops;
            overflow.received += received as u64;
        }
    }

    pub(super) fn note_sent(&mut self, datagrams: usize) {
        self.sent += datagrams as u64;
    }

    pub(super) fn note_unsent(&mut self, datagrams: usize) {
        self.unsent += datagrams as u64;
    }

    pub(super) fn take(&mut self) -> Vec<EdgeShortage> {
        if is_overload(std::mem::take(&mut self.unsent), std::mem::take(&mut self.sent)) {
            self.note(EdgeShortage::SendBuffer);
        }
        self.overflows.retain(|_, overflow| overflow.received > 0);
        let mut overflows = false;
        for RcvbufOverflow { drops, received } in self.overflows.values_mut() {
            overflows |= is_overload(drops.1.wrapping_sub(drops.0).into(), *received);
            (drops.0, *received) = (drops.1, 0);
        }
        if overflows {
            self.note(EdgeShortage::ReceiveBuffer);
        }
        std::mem::take(&mut self.found)
    }
}
