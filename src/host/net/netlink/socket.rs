//! Plain netlink sockets, for dumps and events of any number. The rtnetlink crate would queue them all in memory, and
//! fail a whole dump for one message that it cannot decode.

use std::io::{self, Read};
use std::mem::MaybeUninit;
use std::ops::ControlFlow;
use std::os::fd::{AsFd, AsRawFd};
use std::thread;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{NetlinkAddr, bind};
use rtnetlink::packet_core::{
    Emitable, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NetlinkDeserializable, NetlinkHeader, NetlinkMessage,
    NetlinkMessagePayload, NetlinkPayload,
};
use socket2::{Domain, Socket, Type};
use tokio::net::UnixDatagram;
use tokio::runtime::Handle;

use crate::host::error::{Error, failed};

/// The kernel fills at most this much for one read of a dump.
pub(super) const NETLINK_READ_LEN: usize = 32 << 10;
/// The kernel answers at once. This only bounds a sandbox that ignores the request.
const NETLINK_DUMP_TIMEOUT: Duration = Duration::from_secs(1);
/// The most events that one call reads. A container or a routing daemon can make them faster than they are read.
pub(super) const MAX_EVENTS_PER_READ: usize = 16_384;
/// How often a thread looks for a change if the kernel has refused to report it.
const UNSUBSCRIBED_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A `nlmsghdr`, and the first two bytes of a `rtmsg`: the family and the length of the destination's prefix.
const ROUTE_EVENT_HEAD_LEN: usize = 18;

/// Opens a socket of a netlink `protocol` in the calling thread's namespace.
pub(in crate::host) fn open(protocol: libc::c_int) -> io::Result<Socket> {
    Socket::new(Domain::from(libc::AF_NETLINK), Type::RAW, Some(protocol.into()))
}

/// Subscribes to `RTMGRP_…` groups in the calling thread's namespace. Reads do not block.
pub(super) fn subscribe(groups: libc::c_int) -> io::Result<Socket> {
    let socket = open(libc::NETLINK_ROUTE)?;
    socket.set_nonblocking(true)?;
    bind(socket.as_raw_fd(), &NetlinkAddr::new(0, groups as u32))?;
    Ok(socket)
}

/// Whether a table has changed during its dump (NLM_F_DUMP_INTR), so that rows may be missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::host) enum DumpOutcome {
    Consistent,
    Interrupted,
}

/// Dumps a kernel table over netlink, and gives each row to `visit`. After a break or an error, the rest of the dump
/// stays unread, so the socket cannot be used for another.
pub(in crate::host) fn dump<M: NetlinkMessagePayload + NetlinkDeserializable>(
    mut socket: &Socket,
    query: M,
    visit: &mut dyn FnMut(M) -> ControlFlow<()>,
) -> io::Result<DumpOutcome> {
    let mut request = NetlinkMessage::new(NetlinkHeader::default(), NetlinkPayload::InnerMessage(query));
    request.header.flags = NLM_F_REQUEST | NLM_F_DUMP;
    let mut encoded = Vec::new();
    request.emit(&mut encoded).map_err(io::Error::other)?;
    socket.set_read_timeout(Some(NETLINK_DUMP_TIMEOUT))?;
    socket.send(&encoded)?;

    let mut buffer = vec![0; NETLINK_READ_LEN];
    let mut outcome = DumpOutcome::Consistent;
    loop {
        let length = socket.read(&mut buffer)?;
        for message in messages(&buffer[..length]) {
            if message.header.flags & NLM_F_DUMP_INTR != 0 {
                outcome = DumpOutcome::Interrupted;
            }
            let next = match message.payload {
                NetlinkPayload::InnerMessage(row) => visit(row),
                NetlinkPayload::Error(e) => return Err(io::Error::from_raw_os_error(-e.code)),
                NetlinkPayload::Done(done) => match done.code {
                    Some(code @ ..0) => return Err(io::Error::from_raw_os_error(-code)),
                    _ => ControlFlow::Break(()),
                },
                _ => ControlFlow::Continue(()),
            };
            if next.is_break() {
                return Ok(outcome);
            }
        }
    }
}

/// The messages of one datagram. One that cannot be decoded, such as an exotic route, must not hide the others.
pub(super) fn messages<M: NetlinkDeserializable>(mut datagram: &[u8]) -> impl Iterator<Item = NetlinkMessage<M>> {
    let encoded = std::iter::from_fn(move || {
        let length = u32::from_ne_bytes(*datagram.first_chunk()?) as usize;
        let message = datagram.get(..length).filter(|message| !message.is_empty())?;
        datagram = datagram.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(message)
    });
    encoded.filter_map(|message| NetlinkMessage::deserialize(message).ok())
}

/// A subscription that only tells whether anything has happened.
#[derive(Debug)]
pub(crate) struct InterfaceChanges(Option<Socket>);

impl InterfaceChanges {
    /// Subscribes to the links, addresses and IPv6 forwarding settings of the calling thread's namespace.
    pub(crate) fn subscribe() -> InterfaceChanges {
        let ipv6_settings = 1 << (libc::RTNLGRP_IPV6_NETCONF - 1);
        InterfaceChanges(subscribe(libc::RTMGRP_LINK | KernelEvents::ADDRESSES | ipv6_settings).ok())
    }

    /// Subscribes to the links and routes of the calling thread's namespace.
    pub(crate) fn of_links_and_routes() -> InterfaceChanges {
        InterfaceChanges(subscribe(libc::RTMGRP_LINK | libc::RTMGRP_IPV4_ROUTE | libc::RTMGRP_IPV6_ROUTE).ok())
    }

    /// Blocks until something has happened since the last call, or for `timeout` at most.
    pub(crate) fn wait(&self, timeout: Duration) {
        let Some(events) = &self.0 else { return thread::sleep(UNSUBSCRIBED_POLL_INTERVAL) };

        // After an error, the caller only looks once too often.
        let timeout = PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX);
        _ = poll(&mut [PollFd::new(events.as_fd(), PollFlags::POLLIN)], timeout);
        for _ in 0..MAX_EVENTS_PER_READ {
            if events.recv(&mut [MaybeUninit::uninit()]).is_err() {
                break;
            }
        }
    }

    /// Also true if the kernel has refused the subscription. Does not block.
    pub(crate) fn may_have_happened(&self) -> bool {
        let Some(events) = &self.0 else { return true };
        !events.peek(&mut [MaybeUninit::uninit()]).is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock)
    }
}

/// A subscription that wakes a task. Any of tokio's datagram sockets can stand for the netlink socket.
#[derive(Debug)]
pub(crate) struct KernelEvents(UnixDatagram);

impl KernelEvents {
    pub(crate) const ADDRESSES: libc::c_int = libc::RTMGRP_IPV4_IFADDR | libc::RTMGRP_IPV6_IFADDR;
    /// Links, addresses and routes.
    pub(crate) const ALL: libc::c_int =
        libc::RTMGRP_LINK | KernelEvents::ADDRESSES | libc::RTMGRP_IPV4_ROUTE | libc::RTMGRP_IPV6_ROUTE;
    /// The rules of policy routing. IPv6 has only a group's number for them, and no `RTMGRP_…` mask.
    pub(crate) const RULES: libc::c_int = libc::RTMGRP_IPV4_RULE | (1 << (libc::RTNLGRP_IPV6_RULE - 1));

    /// Subscribes in the calling thread's namespace.
    pub(crate) fn open(runtime: &Handle, groups: libc::c_int) -> Result<KernelEvents, Error> {
        let _inside = runtime.enter();
        let socket = subscribe(groups).and_then(|socket| UnixDatagram::from_std(socket.into()));
        socket.map(KernelEvents).map_err(failed("cannot subscribe to address changes"))
    }

    /// Waits for an event, and discards those that have come with it. Of routes, only default routes count: on a host
    /// that runs BGP, the others change all the time. An error is an overflow (ENOBUFS), and so stands for events too.
    pub(crate) async fn changed(&self) {
        let mut head = [0; ROUTE_EVENT_HEAD_LEN];
        while self.0.recv(&mut head).await.is_ok() && is_specific_route(head) {}
        self.discard();
    }

    /// Discards the events that are waiting.
    pub(crate) fn discard(&self) {
        for _ in 0..MAX_EVENTS_PER_READ {
            if self.0.try_recv(&mut [0]).is_err() {
                break;
            }
        }
    }
}

fn is_specific_route(head: [u8; ROUTE_EVENT_HEAD_LEN]) -> bool {
    let [_, _, _, _, type_0, type_1, .., prefix_len] = head;
    matches!(u16::from_ne_bytes([type_0, type_1]), libc::RTM_NEWROUTE | libc::RTM_DELROUTE) && prefix_len > 0
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_core::DoneMessage;
    use rtnetlink::packet_route::RouteNetlinkMessage::{self, GetLink, NewLink};
    use rtnetlink::packet_route::link::LinkMessage;

    use super::*;

    fn encoded(payload: NetlinkPayload<RouteNetlinkMessage>, flags: u16) -> Vec<u8> {
        let mut message = NetlinkMessage::new(NetlinkHeader::default(), payload);
        message.header.flags = flags;
        let mut bytes = Vec::new();
        message.emit(&mut bytes).unwrap();
        bytes
    }

    fn row(flags: u16) -> Vec<u8> {
        encoded(NewLink(LinkMessage::default()).into(), flags)
    }

    fn done(flags: u16) -> Vec<u8> {
        encoded(NetlinkPayload::Done(DoneMessage::default()), flags)
    }

    /// The number of rows in a dump that the kernel answers with these datagrams.
    fn count_rows(datagrams: &[Vec<u8>]) -> io::Result<(usize, DumpOutcome)> {
        let (ours, kernel) = Socket::pair(Domain::UNIX, Type::DGRAM, None).unwrap();
        for datagram in datagrams {
            kernel.send(datagram).unwrap();
        }

        let mut rows = 0;
        let outcome = dump(&ours, GetLink(LinkMessage::default()), &mut |_| {
            rows += 1;
            ControlFlow::Continue(())
        })?;
        Ok((rows, outcome))
    }

    #[test]
    fn an_interrupted_dump_is_read_to_its_end() {
        assert_eq!(count_rows(&[row(0), done(0)]).unwrap(), (1, DumpOutcome::Consistent));
        assert_eq!(count_rows(&[row(NLM_F_DUMP_INTR), row(0), done(0)]).unwrap(), (2, DumpOutcome::Interrupted));
        assert_eq!(count_rows(&[row(0), done(NLM_F_DUMP_INTR)]).unwrap(), (1, DumpOutcome::Interrupted));
    }

    #[test]
    fn a_row_that_cannot_be_decoded_hides_no_other() {
        const HEADER_LEN: u32 = 16;
        let mut without_body = row(0)[..HEADER_LEN as usize].to_vec();
        without_body[..4].copy_from_slice(&HEADER_LEN.to_ne_bytes());

        assert_eq!(count_rows(&[[without_body, row(0), done(0)].concat()]).unwrap().0, 1);
    }
}
