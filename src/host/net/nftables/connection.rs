//! Sends requests to nftables.

use std::io::{self, Read};
use std::thread;

use libc::c_int;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Protocol, Socket, Type};
use vxmesh_datapath::core::family::IpFamily;

use super::message::{NFT_NLMSGHDR_LEN, NftTable, message};
use crate::host::error::{Error, failed};

const CONNECT_FAILURE: &str = "cannot open a netlink socket for nftables";
/// The kernel fills at most this much for one read of a dump.
const MAX_DUMP_PART_LEN: usize = 32 << 10;
const NEW_RULE_KIND: c_int = (libc::NFNL_SUBSYS_NFTABLES << 8) | libc::NFT_MSG_NEWRULE;

/// A connection to the nftables of one namespace.
pub(in crate::host) struct Nftables(Socket);

impl Nftables {
    /// Connects in the calling thread's namespace.
    pub(in crate::host) fn open() -> Result<Nftables, Error> {
        Nftables::connect().map_err(failed(CONNECT_FAILURE))
    }

    /// As [`Nftables::open`], with `None` if the kernel has no nf_tables for this process. Kernels and security modules
    /// refuse with many errors, so only a shortage counts as a failure.
    pub(in crate::host) fn open_if_in_kernel() -> Result<Option<Nftables>, Error> {
        // The netlink for netfilter also serves conntrack and ipset, so it may be there without nf_tables.
        let any_table = NftTable { family: IpFamily::V4, name: "vxmesh" };
        match Nftables::connect().and_then(|nftables| nftables.look_up(any_table).map(|_| nftables)) {
            Err(e) if is_shortage(&e) => Err(failed(CONNECT_FAILURE)(e)),
            answered => Ok(answered.ok()),
        }
    }

    fn connect() -> io::Result<Nftables> {
        let netfilter = Some(Protocol::from(libc::NETLINK_NETFILTER));
        Socket::new(Domain::from(libc::AF_NETLINK), Type::RAW.nonblocking(), netfilter).map(Nftables)
    }

    pub(in crate::host) fn has_table(&self, table: NftTable) -> Result<bool, Error> {
        match self.look_up(table) {
            // Before Linux 4.16, each family is a module.
            Err(e) if e.raw_os_error() == Some(libc::EAFNOSUPPORT) => Ok(false),
            found => found.map_err(failed(format!("cannot look up the nftables table {}", table.name))),
        }
    }

    fn look_up(&self, table: NftTable) -> io::Result<bool> {
        match self.send(&table.lookup()) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            answer => answer.map(|()| true),
        }
    }

    /// Whether a chain of the calling thread's namespace has exactly one rule.
    pub(in crate::host) fn has_single_rule(table: NftTable, chain: &str) -> Result<bool, Error> {
        // The first part of the dump tells, and the rest goes with the socket.
        let count_rules = || {
            let Nftables(mut socket) = Nftables::connect()?;
            socket.send(&table.rule_dump(chain))?;
            let mut answer = vec![0; MAX_DUMP_PART_LEN];
            let length = socket.read(&mut answer)?;
            io::Result::Ok(message_kinds(&answer[..length]).filter(|kind| *kind == NEW_RULE_KIND).count())
        };
        Ok(count_rules().map_err(failed(format!("cannot list the nftables chain {chain}")))? == 1)
    }

    /// Makes all `requests` in one transaction.
    pub(in crate::host) fn commit(&self, requests: &[Vec<u8>]) -> io::Result<()> {
        let [begin, end] = [libc::NFNL_MSG_BATCH_BEGIN, libc::NFNL_MSG_BATCH_END]
            .map(|kind| message(kind, 0, libc::NFPROTO_UNSPEC, &[]));
        let batch = [begin, requests.concat(), end].concat();

        // A transaction is one datagram. If the buffer cannot grow, sending it fails.
        if batch.len() > self.0.send_buffer_size()? / 2 {
            _ = setsockopt(&self.0, sockopt::SndBufForce, &batch.len());
        }
        self.send(&batch)
    }

    /// Closes the connection on another thread. After a deletion, that waits some 20 ms for the kernel's readers.
    pub(in crate::host) fn close_in_background(self) {
        // Without a thread, it is closed here.
        _ = thread::Builder::new().name("nftables".to_owned()).spawn(move || drop(self));
    }

    /// Sends requests, and returns the first error. The kernel answers before the call to send returns.
    fn send(&self, requests: &[u8]) -> io::Result<()> {
        self.0.send(requests)?;
        // Read only the header and the errno: the kernel truncates each message to the buffer.
        let mut answer = [0; NFT_NLMSGHDR_LEN + 4];
        loop {
            match (&self.0).read_exact(&mut answer) {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                read => read?,
            }
            if c_int::from(u16::from_ne_bytes([answer[4], answer[5]])) == libc::NLMSG_ERROR {
                let [.., a, b, c, d] = answer;
                return Err(io::Error::from_raw_os_error(-i32::from_ne_bytes([a, b, c, d])));
            }
        }
    }
}

/// The `nlmsg_type` of each message in a datagram.
fn message_kinds(mut datagram: &[u8]) -> impl Iterator<Item = c_int> {
    std::iter::from_fn(move || {
        let [a, b, c, d, kind @ ..] = *datagram.first_chunk::<6>()?;
        let length = (u32::from_ne_bytes([a, b, c, d]) as usize).max(NFT_NLMSGHDR_LEN);
        datagram = datagram.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(u16::from_ne_bytes(kind).into())
    })
}

fn is_shortage(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM | libc::ENOBUFS))
}
