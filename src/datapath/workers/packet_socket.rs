//! The AF_PACKET socket on a TAP that a VMM has open.
//!
//! A TAP has two ends: the VMM's descriptor, and the interface in the kernel. The daemon is at the interface, with a
//! packet socket that passes super-frames with virtio headers (PACKET_VNET_HDR), as a TAP's descriptor does. The host's
//! IP stack is at the interface, too: `host::net::netlink::Netlink::isolate` keeps the VM away
//! from it.
//!
//! The kernel accepts UFO datagrams from a VMM, but cannot write a virtio header for them: the read fails with EINVAL,
//! and loses the datagram. The daemon therefore peeks (MSG_PEEK) before each read, and reads such a datagram without a
//! header.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, Read};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use nix::net::if_::if_nametoindex;
use socket2::{Domain, Protocol, SockAddr, SockFilter, Socket, Type};

use super::udp::set;
use crate::wire::frame::{SMALLEST_MTU_V6, View};
use crate::wire::{ufo, vnet};

/// Bytes that may wait for the worker, with the kernel's own overhead.
const PACKET_SOCKET_RCVBUF: libc::c_int = 8 << 20;
/// The longest frame: Ethernet, the header of IPv6, and its longest payload.
const MAX_UFO_FRAME_LEN: usize = View::L3 + 40 + 65_535;

/// The daemon's end of a VM's TAP.
#[derive(Debug)]
pub(super) struct PacketSocket {
    pub(super) socket: Arc<Socket>,
    /// The unread fragments of one datagram.
    fragments: RefCell<VecDeque<Vec<u8>>>,
}

impl From<OwnedFd> for PacketSocket {
    fn from(socket: OwnedFd) -> PacketSocket {
        PacketSocket { socket: Arc::new(socket.into()), fragments: RefCell::default() }
    }
}

impl PacketSocket {
    /// Reads a virtio header and a frame. After `InvalidInput`, call [`PacketSocket::fragment_datagram`].
    pub(super) fn read(&self, slot: &mut [u8]) -> io::Result<usize> {
        if let Some(fragment) = self.fragments.borrow_mut().pop_front() {
            let (header, frame) = slot.split_at_mut(vnet::LEN);
            header.fill(0);
            return Ok(vnet::LEN + fragment.as_slice().read(frame)?);
        }
        self.socket.peek(&mut [MaybeUninit::uninit(); vnet::LEN])?;
        self.socket.as_ref().read(slot)
    }

    /// Frames that the socket has queued and dropped since the last call: reading PACKET_STATISTICS resets it.
    pub(super) fn take_stats(&self) -> Option<(u64, u64)> {
        let mut stats = libc::tpacket_stats { tp_packets: 0, tp_drops: 0 };
        let fd = self.socket.as_raw_fd();
        let mut len = size_of_val(&stats) as libc::socklen_t;
        // SAFETY: the kernel writes at most `len` bytes to `stats`, which is that long.
        let result = unsafe {
            libc::getsockopt(fd, libc::SOL_PACKET, libc::PACKET_STATISTICS, (&raw mut stats).cast(), &raw mut len)
        };
        if result != 0 {
            return None;
        }
        // `tp_packets` includes the drops.
        let queued = stats.tp_packets.wrapping_sub(stats.tp_drops);
        Some((queued.into(), stats.tp_drops.into()))
    }

    /// Reads the next frame without a virtio header, and keeps its IP fragments for the next reads. Returns `false` if
    /// the frame cannot be fragmented.
    pub(super) fn fragment_datagram(&self, mtu: u16) -> io::Result<bool> {
        let mut frame = vec![0; MAX_UFO_FRAME_LEN];
        set(&self.socket, libc::SOL_PACKET, libc::PACKET_VNET_HDR, 0)?;
        let length = self.socket.as_ref().read(&mut frame);
        set(&self.socket, libc::SOL_PACKET, libc::PACKET_VNET_HDR, 1)?;
        // The VM's path MTU (`gso_size`) is lost with the header.
        let mtu = mtu.min(SMALLEST_MTU_V6);
        let id = getrandom::u32().map_err(io::Error::other)?;
        let Some(fragments) = ufo::cut(&mut frame[..length?], mtu, id) else { return Ok(false) };
        self.fragments.replace(fragments.into());
        Ok(true)
    }
}

/// Opens a packet socket on an interface of the calling thread's namespace.
pub(super) fn open(name: &str) -> io::Result<PacketSocket> {
    let index = if_nametoindex(name)?;
    // With protocol 0, nothing arrives before the socket is bound.
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(Protocol::from(0)))?;
    socket.set_nonblocking(true)?;
    set(&socket, libc::SOL_PACKET, libc::PACKET_VNET_HDR, 1)?;
    ignore_outgoing(&socket)?;
    set(&socket, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, PACKET_SOCKET_RCVBUF)?;
    socket.bind(&all_protocols_at(index)?)?;
    Ok(PacketSocket::from(OwnedFd::from(socket)))
}

/// Keeps frames to the VM out of the socket.
fn ignore_outgoing(socket: &Socket) -> io::Result<()> {
    use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, SKF_AD_OFF, SKF_AD_PKTTYPE};
    if set(socket, libc::SOL_PACKET, libc::PACKET_IGNORE_OUTGOING, 1).is_ok() {
        return Ok(());
    }
    // PACKET_IGNORE_OUTGOING came with Linux 4.20. A socket filter does the same, after the kernel has cloned the
    // frame.
    socket.attach_filter(&[
        SockFilter::new((BPF_LD | BPF_ABS) as u16, 0, 0, (SKF_AD_OFF + SKF_AD_PKTTYPE).cast_unsigned()),
        SockFilter::new((BPF_JMP | BPF_JEQ) as u16, 0, 1, libc::PACKET_OUTGOING.into()),
        SockFilter::new(BPF_RET as u16, 0, 0, 0),        // outgoing: drop it
        SockFilter::new(BPF_RET as u16, 0, 0, u32::MAX), // else keep all of it
    ])
}

/// The `sockaddr_ll` for ETH_P_ALL on an interface.
fn all_protocols_at(index: u32) -> io::Result<SockAddr> {
    // SAFETY: the storage is zeroed, larger than sockaddr_ll and aligned for it. The length is that of the type.
    let (_, address) = unsafe {
        SockAddr::try_init(|storage, length| {
            let link = storage.cast::<libc::sockaddr_ll>();
            (*link).sll_family = libc::AF_PACKET as libc::sa_family_t;
            (*link).sll_protocol = (libc::ETH_P_ALL as u16).to_be();
            (*link).sll_ifindex = index as libc::c_int;
            *length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
            Ok(())
        })
    }?;
    Ok(address)
}
