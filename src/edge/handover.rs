//! The old edge process gives everything to a new one: see [`crate::core::edge::handover`].
//!
//! The old process sends copies of its descriptors. If the new process fails, the old process can
//! therefore continue.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{RecvFlags, SendFlags, Shutdown, recv, send, shutdown};

use super::process::Identity;
use super::run::Edge;
use super::{Place, inside, socket};
use crate::core::edge::handover::{Item, READY, TAKEN};
use crate::core::edge::message::{decode, encode};

/// How long each process waits for the other. The connections stand still meanwhile.
const PATIENCE: Duration = Duration::from_secs(2);
/// Bytes of the longest item.
const LONGEST: usize = 64 << 10;

/// The connection between two edge processes.
#[derive(Debug)]
pub(super) struct Line {
    socket: OwnedFd,
    buffer: Vec<u8>,
}

impl Line {
    pub(super) fn new(socket: OwnedFd) -> io::Result<Line> {
        for direction in [Timeout::Recv, Timeout::Send] {
            set_socket_timeout(&socket, direction, Some(PATIENCE))?;
        }
        Ok(Line { socket, buffer: vec![0; LONGEST] })
    }

    /// Sends an item with its descriptors.
    pub(super) fn give(&self, item: &Item, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        let mut message = Vec::new();
        encode(item, &mut message);
        Ok(socket::send(&self.socket, &message, descriptors)?)
    }

    /// The next item with its descriptors.
    pub(super) fn take(&mut self) -> io::Result<(Item, Vec<OwnedFd>)> {
        let (length, descriptors) = socket::receive(&self.socket, &mut self.buffer)?;
        let item = decode(&self.buffer[..length]).next();
        Ok((item.ok_or_else(wrong)?, descriptors))
    }

    /// Takes what needs privileges from the old process.
    pub(super) fn take_place(&mut self, user: Identity) -> io::Result<Place> {
        self.say(READY)?;
        let (item, descriptors) = self.take()?;
        let mut descriptors = descriptors.into_iter();
        let (Item::Process { next }, Some(namespace), Some(daemons)) = (item, descriptors.next(), descriptors.next())
        else {
            return Err(wrong());
        };
        let sockets = std::iter::from_fn(|| Some([descriptors.next()?, descriptors.next()?]));
        let sockets = sockets.collect();
        let (namespace, inside) = inside::enter(namespace.into(), sockets, user)?;
        Ok(Place { daemons, namespace, inside, next: Some(next) })
    }

    /// Sends [`READY`] or [`TAKEN`].
    fn say(&self, word: &[u8]) -> io::Result<()> {
        send(&self.socket, word, SendFlags::NOSIGNAL)?;
        Ok(())
    }

    fn hear(&mut self, word: &[u8]) -> io::Result<()> {
        let (heard, _) = recv(&self.socket, &mut self.buffer[..], RecvFlags::empty())?;
        match &self.buffer[..heard] == word {
            true => Ok(()),
            false => Err(io::Error::other("the new edge process has ended")),
        }
    }

    /// Waits for [`TAKEN`].
    fn wait_taken(&mut self) -> io::Result<()> {
        self.hear(TAKEN).or_else(|_| {
            // After this call, the new process cannot send. Its answer may have arrived just before.
            shutdown(&self.socket, Shutdown::Both)?;
            self.hear(TAKEN)
        })
    }
}

impl Edge {
    /// Gives everything to the new process. Returns `false` if this process has to continue.
    pub(super) fn hand_over(&mut self, next: OwnedFd) -> bool {
        self.shared.link.hang_up();
        let given = Line::new(next).and_then(|mut line| {
            line.hear(READY)?;
            self.give(&line)?;
            line.wait_taken()
        });
        if let Err(e) = &given {
            tracing::warn!("this edge process stays, since the new one does not take over: {e}");
        }
        given.is_ok()
    }

    fn give(&self, line: &Line) -> io::Result<()> {
        let link = &self.shared.link;
        let inside = self.inside.iter();
        let sockets = inside.flat_map(|i| [i.listener.as_fd(), i.datagrams.as_fd()]);
        let own = [link.namespace.as_fd(), link.listener.as_fd()];
        let descriptors: Vec<_> = own.into_iter().chain(sockets).collect();
        line.give(&Item::Process { next: self.shared.numbers.next() }, &descriptors)?;
        self.listeners.give(line)?;
        self.datagrams.give(line, self.shared.now)?;
        self.tcp.give(line, self.shared.now)?;
        line.give(&Item::End, &[])
    }

    /// Takes over everything from the old process. The old process then ends.
    pub(super) fn take_over(&mut self, line: &mut Line) -> io::Result<()> {
        loop {
            let (item, descriptors) = line.take()?;
            if item == Item::End {
                return line.say(TAKEN);
            }
            self.take(item, descriptors).ok_or_else(wrong)?;
        }
    }

    fn take(&mut self, item: Item, descriptors: Vec<OwnedFd>) -> Option<()> {
        let shared = &mut self.shared;
        let mut descriptors = descriptors.into_iter();
        match item {
            Item::Listener { listener, v6 } => {
                self.listeners.open(listener, descriptors.next()?, v6, shared);
            }
            Item::Port { port, owner, v6 } => {
                self.datagrams.ports.take(port, descriptors.next()?, owner, v6, shared)?;
            }
            Item::Datagrams(flows) => {
                flows.into_iter().for_each(|flow| self.datagrams.take(flow, shared));
            }
            Item::Connection(connection) => {
                self.tcp.take_over(*connection, &mut descriptors, shared)?;
            }
            Item::Process { .. } | Item::End => return None,
        }
        Some(())
    }
}

fn wrong() -> io::Error {
    io::Error::other("the old edge process gives something that this one cannot read")
}

/// The time `age` ago.
pub(super) fn ago(now: Instant, age: Duration) -> Instant {
    now.checked_sub(age).unwrap_or(now)
}
