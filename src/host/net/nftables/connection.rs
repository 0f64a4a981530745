//! Sends requests to nftables.

use std::io::{self, Read};

use libc::c_int;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Protocol, Socket, Type};
use vxmesh_datapath::core::family::IpFamily;

use super::message::{NFT_NLMSGHDR_LEN, NftTable, message};
use crate::host::error::{Error, failed};

/// A connection to the nftables of one namespace.
pub(in crate::host) struct Nftables(Socket);

impl Nftables {
    /// Connects in the calling thread's namespace.
    pub(in crate::host) fn open() -> Result<Nftables, Error> {
        let netfilter = Some(Protocol::from(libc::NETLINK_NETFILTER));
        let socket = Socket::new(Domain::from(libc::AF_NETLINK), Type::RAW.nonblocking(), netfilter);
        socket.map(Nftables).map_err(failed("cannot open a netlink socket for nftables"))
    }

    pub(in crate::host) fn has_table(&self, table: NftTable) -> bool {
        self.send(&table.lookup()).is_ok()
    }

    /// Whether the kernel has nf_tables. Its netlink for netfilter also serves conntrack and ipset.
    pub(in crate::host) fn is_in_kernel(&self) -> bool {
        let answer = self.send(&NftTable { family: IpFamily::V4, name: "vxmesh" }.lookup());
        answer.err().is_none_or(|e| e.kind() == io::ErrorKind::NotFound)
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
