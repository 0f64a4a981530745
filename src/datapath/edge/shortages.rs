//! Resources that the kernel has refused to this process. The daemon hears of each once a second, for `status`.

use rustix::io::Errno;

use crate::core::edge::message::{EdgeReport, EdgeShortage};
use crate::core::limits::bounds::is_overload;

#[derive(Debug, Default)]
pub(super) struct ShortageTracker {
    found: Vec<EdgeShortage>,
    /// Messages that receive buffers have dropped in this second.
    overflowed: u64,
    /// Datagrams to the outside in this second: those that left, and those that met a full send buffer or qdisc.
    sent: u64,
    unsent: u64,
    /// Datagrams to containers that the inner socket has refused. The daemon watches the TAP's queue behind it.
    undelivered: u64,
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

    /// Notes what a socket has dropped and received in this second.
    pub(super) fn note_overflow(&mut self, dropped: u64, received: u64) {
        self.overflowed += dropped;
        if is_overload(dropped, received) {
            self.note(EdgeShortage::ReceiveBuffer);
        }
    }

    pub(super) fn note_sent(&mut self, datagrams: usize) {
        self.sent += datagrams as u64;
    }

    pub(super) fn note_unsent(&mut self, datagrams: usize) {
        self.unsent += datagrams as u64;
    }

    pub(super) fn note_undelivered(&mut self, datagrams: usize) {
        self.undelivered += datagrams as u64;
    }

    /// Ends a second. Returns its drops, if there were any.
    pub(super) fn take_drops(&mut self) -> Option<EdgeReport> {
        let [receive, send, sent] = [&mut self.overflowed, &mut self.unsent, &mut self.sent].map(std::mem::take);
        if is_overload(send, sent) {
            self.note(EdgeShortage::SendBuffer);
        }
        let send = send + std::mem::take(&mut self.undelivered);
        let [receive, send] = [receive, send].map(|drops| u32::try_from(drops).unwrap_or(u32::MAX));
        (receive > 0 || send > 0).then_some(EdgeReport::UdpDrops { receive, send })
    }

    pub(super) fn take(&mut self) -> Vec<EdgeShortage> {
        std::mem::take(&mut self.found)
    }
}
