//! State that TCP, UDP and ping share: epoll, the daemon's connection, flow ids, quotas, and the time.

use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::time::Instant;

use mio::unix::SourceFd;
use mio::{Interest, Registry, Token};

use super::link::Link;
use super::numbers::Numbers;
use super::shares::Shares;
use super::shortages::Shortages;
use crate::core::edge::EdgeFlowId;
use crate::core::edge::message::EdgeShortage;

/// The socket that an epoll event belongs to. Its token has the kind in the upper 32 bits, and a number in the lower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// A daemon connects.
    Daemons,
    /// The daemon sends orders, or reads reports.
    Daemon,
    /// A container's connection arrives, over IPv4 (0) or IPv6 (1).
    Arrivals(usize),
    /// The daemon's listener of this number.
    Listener(u32),
    /// A connection's socket outside.
    Outer(EdgeFlowId),
    /// A connection's socket in the edge's namespace.
    Inner(EdgeFlowId),
    /// Datagrams from containers, over IPv4 (0) or IPv6 (1).
    Datagrams(usize),
    /// Datagrams at a socket outside.
    Port(u32),
    /// ICMP messages, over IPv4 (0) or IPv6 (1).
    Icmp(usize),
}

impl Source {
    pub(super) fn token(self) -> Token {
        let (kind, number) = match self {
            Source::Daemons => (0, 0),
            Source::Daemon => (1, 0),
            Source::Arrivals(family) => (2, family as u32),
            Source::Listener(listener) => (3, listener),
            Source::Outer(flow) => (4, flow.0),
            Source::Inner(flow) => (5, flow.0),
            Source::Datagrams(family) => (6, family as u32),
            Source::Port(port) => (7, port),
            Source::Icmp(family) => (8, family as u32),
        };
        Token(kind << 32 | number as usize)
    }

    pub(super) fn of(token: Token) -> Source {
        let number = token.0 as u32;
        match token.0 >> 32 {
            0 => Source::Daemons,
            1 => Source::Daemon,
            2 => Source::Arrivals(number as usize),
            3 => Source::Listener(number),
            4 => Source::Outer(EdgeFlowId(number)),
            5 => Source::Inner(EdgeFlowId(number)),
            6 => Source::Datagrams(number as usize),
            7 => Source::Port(number),
            _ => Source::Icmp(number as usize),
        }
    }
}

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) registry: Registry,
    pub(super) link: Link,
    pub(super) numbers: Numbers,
    pub(super) shares: Shares,
    pub(super) shortages: Shortages,
    /// Sockets of published ports that epoll has refused. [`Shared::unwatch`] removes one before it is closed.
    pub(super) unwatched: Vec<(RawFd, Source)>,
    /// The time when the loop last woke up.
    pub(super) now: Instant,
}

impl Shared {
    /// Registers a descriptor with epoll, edge-triggered, until it is closed. The daemon hears of a failure, which is
    /// ENOMEM, or ENOSPC for fs.epoll.max_user_watches.
    pub(super) fn watch(&mut self, descriptor: &impl AsRawFd, source: Source) -> io::Result<()> {
        let all = Interest::READABLE | Interest::WRITABLE | Interest::PRIORITY;
        let registered = self.registry.register(&mut SourceFd(&descriptor.as_raw_fd()), source.token(), all);
        registered.inspect_err(|_| self.shortages.note(EdgeShortage::Memory))
    }

    /// As [`Shared::watch`], until it succeeds. The daemon sends a published port's socket only once, so closing it
    /// would leave the port closed for good.
    pub(super) fn watch_published(&mut self, socket: &impl AsRawFd, source: Source) {
        if self.watch(socket, source).is_err() {
            self.unwatched.push((socket.as_raw_fd(), source));
        }
    }

    pub(super) fn retry_unwatched(&mut self) {
        for (socket, source) in std::mem::take(&mut self.unwatched) {
            self.watch_published(&socket, source);
        }
    }

    /// Removes a published port from epoll. Closing is not enough: the registration lasts while the daemon has a
    /// duplicate of the descriptor (epoll(7)).
    pub(super) fn unwatch(&mut self, socket: &impl AsRawFd) {
        self.unwatched.retain(|(waiting, _)| *waiting != socket.as_raw_fd());
        let _ = self.registry.deregister(&mut SourceFd(&socket.as_raw_fd()));
    }

    /// Registers without EPOLLOUT, which would wake this process each time that the daemon reads a report.
    pub(super) fn watch_orders(&self, daemon: &impl AsRawFd) -> io::Result<()> {
        let descriptor = daemon.as_raw_fd();
        let token = Source::Daemon.token();
        self.registry.register(&mut SourceFd(&descriptor), token, Interest::READABLE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_names_its_source() {
        let flow = EdgeFlowId(u32::MAX);
        let one = [Source::Daemons, Source::Daemon, Source::Arrivals(1), Source::Listener(7)];
        let more = [Source::Outer(flow), Source::Inner(flow), Source::Datagrams(1)];
        let sources = one.into_iter().chain(more).chain([Source::Port(9), Source::Icmp(1)]);
        for source in sources {
            assert_eq!(Source::of(source.token()), source);
        }
    }
}
