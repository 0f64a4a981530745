//! TAP devices: *fast* ones with offloads (TSO, USO, checksum), *plain* ones without, and those of VMs.
//!
//! The fast kind needs IFF_VNET_HDR and TUNSETOFFLOAD, with which super-frames of up to 64 KiB pass
//! without checksums. No crate sets these options, so this module opens the TAP by ioctl. The plain
//! kind comes from the tun-tap crate, and passes one complete frame a call.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;

use nix::fcntl::{FcntlArg, OFlag, fcntl};

use super::delegates::TAP_DELEGATES;
use super::fallback::KernelFeature;
use super::packet_socket;
use super::queue_limit::TapQueueLimit;
use crate::core::Now;
use crate::core::frames::guest_nat::GuestNat;
use crate::core::tap_kind::TapKind;
use crate::sys::fd_passing::SharedFd;
use crate::wire::vnet;

/// An open TAP. Reads and writes never block.
#[derive(Debug)]
pub struct Tap {
    kind: TapKind,
    device: TapDevice,
    queue_limit: Option<TapQueueLimit>,
    guest: Option<GuestNat>,
    /// Frames that were read ahead, and that their batch has left.
    unread: RefCell<VecDeque<Vec<u8>>>,
}

#[derive(Debug)]
enum TapDevice {
    Fast(Arc<File>),
    Plain(Arc<File>),
    Machine(Box<packet_socket::PacketSocket>),
}

/// From linux/if_tun.h; the libc crate lacks it.
const IFF_NAPI: libc::c_int = 0x0010;

/// TUNSETSNDBUF: bytes that may wait in the kernel on their way into a slow container, with the kernel's own overhead.
/// A write beyond this limit fails at once with `EAGAIN`.
const THREADED_TAP_SNDBUF: libc::c_int = 2 << 20;

/// A frame of up to this many bytes is copied behind its virtio header: write(2) is cheaper than writev(2) by more than
/// the copy costs.
const TAP_WRITE_COPYBREAK: usize = 256;

/// Longest name of an interface, in bytes.
const MAX_TAP_NAME_LEN: usize = libc::IFNAMSIZ - 1;

impl Tap {
    /// Bytes in front of a frame in the buffer of [`Tap::read`].
    pub(super) const HEADROOM: usize = vnet::LEN;

    fn of(kind: TapKind, device: TapDevice, budget: Option<TapQueueLimit>) -> Tap {
        Tap { kind, device, queue_limit: budget, guest: None, unread: RefCell::default() }
    }

    /// Opens the TAP `name` in the calling thread's network namespace, and creates it if it does not exist. Also
    /// returns a message for the user if the kernel lacks an offload (USO before Linux 6.2).
    ///
    /// The device is gone when the last descriptor closes, unless [`Tap::persist`] was called. The descriptor keeps its
    /// namespace alive.
    pub fn open(name: &str, kind: TapKind) -> io::Result<(Tap, Option<String>)> {
        if name.is_empty() || name.len() > MAX_TAP_NAME_LEN || name.contains('\0') {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("'{name}' is not a valid TAP name: use 1 to {MAX_TAP_NAME_LEN} bytes"),
            ));
        }

        // `Fast` and `Threaded` have virtio-net headers and offloads, and `Plain` has neither. `Machine` is the TAP of
        // a VM: the VMM has it open, so the daemon uses a packet socket on the interface.
        let opened = match kind {
            TapKind::Fast | TapKind::Threaded => open_fast(name, kind).map(Arc::new).map(TapDevice::Fast),
            TapKind::Plain => open_plain(name).map(Arc::new).map(TapDevice::Plain),
            TapKind::Machine => packet_socket::open(name).map(|socket| TapDevice::Machine(Box::new(socket))),
        };
        let device = opened.map_err(|e| explain(name, kind, &e))?;
        let missing_offload = device.set_offloads().map_err(|e| explain(name, kind, &e))?;

        // A packet socket needs no queue limit, because its buffer already has one in bytes.
        if kind == TapKind::Machine {
            return Ok((Tap::of(kind, device, None), missing_offload));
        }

        // Without an owner, any user could open a persistent TAP by its name. `None` stands for the daemon's user.
        set_owner(&device, None).map_err(|e| explain(name, kind, &e))?;
        // `txqueuelen` counts only frames, so an eBPF filter limits the queued bytes.
        let queue_limit = TapQueueLimit::attach(device.as_raw_fd());
        Ok((Tap::of(kind, device, queue_limit), missing_offload))
    }

    /// Adopts the descriptor of a TAP that another process had open. `None` if the device is gone, or was not opened
    /// as this kind: only a new open can add or remove the virtio header.
    pub fn resume(file: OwnedFd, kind: TapKind) -> Option<Tap> {
        let device = match kind {
            TapKind::Machine => TapDevice::Machine(Box::new(file.into())),
            _ if has_virtio_header(&file).ok()? == (kind == TapKind::Plain) => return None,
            TapKind::Fast | TapKind::Threaded => TapDevice::Fast(Arc::new(file.into())),
            TapKind::Plain => TapDevice::Plain(Arc::new(file.into())),
        };
        device.set_offloads().ok()?;

        let budget = match kind {
            TapKind::Machine => None,
            _ => TapQueueLimit::attach(device.as_raw_fd()),
        };
        Some(Tap::of(kind, device, budget))
    }

    /// Creates a persistent TAP that a VMM can open by its name. Users other than `owner`, or else the daemon's, need
    /// CAP_NET_ADMIN to open it. The kernel refuses a VMM whose IFF_MULTI_QUEUE differs from `multi_queue`.
    pub fn make_for_machine(name: &str, owner: Option<u32>, multi_queue: bool) -> io::Result<()> {
        let flags = if multi_queue { libc::IFF_MULTI_QUEUE } else { 0 };
        let made = open_with_header(name, flags).and_then(|file| {
            set_owner(&file, owner)?;
            // SAFETY: TUNSETPERSIST takes its argument by value; the descriptor is open.
            check(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETPERSIST, 1 as libc::c_ulong) })
        });
        made.map_err(|e| explain(name, TapKind::Machine, &e))
    }

    /// Translates the addresses of a VM that was restored from a snapshot.
    pub fn translate(self, guest: GuestNat) -> Tap {
        Tap { guest: Some(guest), ..self }
    }

    /// Frames that the interface may keep for the worker (`txqueuelen`).
    ///
    /// If other threads use its CPU, the worker may wait for some milliseconds, while a container sends thousands of
    /// small frames. Without the BPF byte limit, only this number bounds the queue. Each frame may then have 64 KiB,
    /// and 400 frames are 26 MB.
    pub fn queue(&self) -> u32 {
        if self.queue_limit.is_some() { 4000 } else { 400 }
    }

    /// Credits a batch that was read to the byte limit. `empty` is the time of a read that returned EAGAIN, if one did.
    pub(super) fn record_read(&self, frames: usize, bytes: usize, empty: Option<Now>) {
        if let Some(budget) = &self.queue_limit {
            budget.record(frames, bytes, empty);
        }
    }

    /// Whether another read would certainly find nothing, after these frames of a batch.
    pub(super) fn is_empty_after(&self, frames: usize, bytes: usize) -> bool {
        self.queue_limit.as_ref().is_some_and(|budget| budget.is_empty_after(frames, bytes))
    }

    /// See [`packet_socket::PacketSocket::take_stats`]. `None` unless this is a VM's TAP.
    pub(super) fn take_vm_stats(&self) -> Option<(u64, u64)> {
        let TapDevice::Machine(end) = &self.device else { return None };
        end.take_stats()
    }

    /// TUNSETPERSIST: sets whether the device outlives its descriptors.
    pub fn persist(&self, yes: bool) -> io::Result<()> {
        if self.kind == TapKind::Machine {
            // The interface is persistent from the beginning, and nobody's descriptor keeps it.
            return if yes { Ok(()) } else { Err(io::ErrorKind::Unsupported.into()) };
        }
        // SAFETY: TUNSETPERSIST takes its argument by value; the descriptor is open.
        check(unsafe { libc::ioctl(self.as_raw_fd(), libc::TUNSETPERSIST, libc::c_ulong::from(yes)) })
    }

    /// The TAP's descriptor, which stays open for as long as the TAP or the result lives.
    pub fn share(&self) -> SharedFd {
        match &self.device {
            TapDevice::Fast(file) | TapDevice::Plain(file) => file.clone(),
            TapDevice::Machine(end) => end.socket.clone(),
        }
    }

    pub fn kind(&self) -> TapKind {
        self.kind
    }

    /// Reads one frame, and returns its length. The first [`Tap::HEADROOM`] bytes of `slot` get the
    /// virtio header, and the frame follows. A plain TAP has no such header, so the bytes are zero,
    /// which means that no offload is left to do. Returns `WouldBlock` if there is no frame, and
    /// `InvalidInput` if the frame needs [`Tap::fragment_datagram`]. Any other error means that the device is gone.
    pub(super) fn read(&self, slot: &mut [u8]) -> io::Result<usize> {
        if let Some(frame) = self.unread.borrow_mut().pop_front() {
            return Tap::copy(&frame, slot);
        }
        match &self.device {
            TapDevice::Fast(file) => Ok(file.as_ref().read(slot)?.saturating_sub(Tap::HEADROOM)),
            TapDevice::Machine(end) => {
                let length = end.read(slot)?.saturating_sub(Tap::HEADROOM);
                if let (Some(guest), Some((header, frame))) = (&self.guest, slot.split_first_chunk_mut()) {
                    guest.leave(*header, &mut frame[..length]);
                }
                Ok(length)
            }
            TapDevice::Plain(file) => {
                let (header, frame) = slot.split_at_mut(Tap::HEADROOM);
                header.fill(0);
                file.as_ref().read(frame)
            }
        }
    }

    /// The descriptor from which the next frames can be read as they are, with virtio headers.
    pub(super) fn for_read_ahead(&self) -> Option<RawFd> {
        match &self.device {
            TapDevice::Fast(file) if self.unread.borrow().is_empty() => Some(file.as_raw_fd()),
            _ => None,
        }
    }

    /// Keeps a frame that was read ahead for [`Tap::read`].
    pub(super) fn put_back(&self, header_and_frame: &[u8]) {
        self.unread.borrow_mut().push_back(header_and_frame.to_vec());
    }

    /// Fills a slot as [`Tap::read`] does, with a frame that was read ahead.
    pub(super) fn copy(mut header_and_frame: &[u8], slot: &mut [u8]) -> io::Result<usize> {
        Ok(header_and_frame.read(slot)?.saturating_sub(Tap::HEADROOM))
    }

    /// Fragments a VM's UFO datagram; the next reads return the fragments. Returns `false` if the frame is dropped. An
    /// error means that the device is gone.
    #[cold]
    pub(super) fn fragment_datagram(&self, mtu: u16) -> io::Result<bool> {
        match &self.device {
            TapDevice::Machine(end) => end.fragment_datagram(mtu),
            _ => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Writes a frame. The first iovec is the virtio header, which a plain TAP ignores.
    ///
    /// # Errors
    /// `EINVAL` if the kernel does not take such a super-frame, `EIO` if the interface is down,
    /// `EBADFD` if the interface is gone.
    pub(super) fn write(&self, header_and_frame: &[IoSlice<'_>]) -> io::Result<()> {
        if let ([header, iov @ ..], Some(guest)) = (header_and_frame, &self.guest)
            && let Some(header) = header.first_chunk()
        {
            return guest.addresses().try_for_each(|ip| {
                let mut frame = concat(iov);
                guest.enter(*header, &mut frame, ip);
                self.put(&[IoSlice::new(header), IoSlice::new(&frame)])
            });
        }
        self.put(header_and_frame)
    }

    fn put(&self, header_and_frame: &[IoSlice<'_>]) -> io::Result<()> {
        match &self.device {
            TapDevice::Fast(file) => match header_and_frame {
                [header, frame] if frame.len() <= TAP_WRITE_COPYBREAK => {
                    let mut both = [0; vnet::LEN + TAP_WRITE_COPYBREAK];
                    both[..vnet::LEN].copy_from_slice(header);
                    both[vnet::LEN..][..frame.len()].copy_from_slice(frame);
                    file.as_ref().write(&both[..vnet::LEN + frame.len()])?
                }
                _ => file.as_ref().write_vectored(header_and_frame)?,
            },
            TapDevice::Machine(end) => end.socket.send_vectored(header_and_frame)?,
            TapDevice::Plain(file) => match header_and_frame {
                [_, frame] => file.as_ref().write(frame)?,
                [_, iov @ ..] => file.as_ref().write(&concat(iov))?,
                [] => 0,
            },
        };
        Ok(())
    }
}

impl AsRawFd for Tap {
    fn as_raw_fd(&self) -> RawFd {
        self.device.as_raw_fd()
    }
}

impl AsFd for Tap {
    fn as_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the descriptor is open for as long as the TAP is borrowed.
        unsafe { BorrowedFd::borrow_raw(self.as_raw_fd()) }
    }
}

impl TapDevice {
    /// Sets the offloads that this way of reading can take, and returns a sentence about missing ones. They belong to
    /// the interface and outlive its descriptors: a plain reader would get the super-frames of the reader before.
    fn set_offloads(&self) -> io::Result<Option<String>> {
        match self {
            TapDevice::Fast(file) => return enable_offloads(file),
            // A kernel that refuses the call has never switched any on.
            TapDevice::Plain(file) => _ = set_offload(file, 0),
            // The VMM sets them.
            TapDevice::Machine(_) => {}
        }
        Ok(None)
    }
}

impl AsRawFd for TapDevice {
    fn as_raw_fd(&self) -> RawFd {
        match self {
            TapDevice::Fast(file) | TapDevice::Plain(file) => file.as_raw_fd(),
            TapDevice::Machine(end) => end.socket.as_raw_fd(),
        }
    }
}

pub(super) fn concat(iov: &[IoSlice<'_>]) -> Vec<u8> {
    let mut whole = Vec::with_capacity(iov.iter().map(|iovec| iovec.len()).sum());
    for iovec in iov {
        whole.extend_from_slice(iovec);
    }
    whole
}

/// Creates or reopens a TAP without offloads, in the calling thread's namespace.
pub fn open_plain(name: &str) -> io::Result<File> {
    if let Some(delegates) = TAP_DELEGATES.get() {
        return (delegates.open_plain)(name);
    }
    let iface = tun_tap::Iface::without_packet_info(name, tun_tap::Mode::Tap)?;
    // SAFETY: the descriptor is open for as long as `iface` is borrowed here.
    let fd = unsafe { BorrowedFd::borrow_raw(iface.as_raw_fd()) };
    fcntl(fd, FcntlArg::F_SETFL(OFlag::O_RDWR | OFlag::O_NONBLOCK))?;
    fd.try_clone_to_owned().map(File::from)
}

/// Opens /dev/net/tun. The descriptor can only make TAPs in the calling thread's namespace.
pub fn open_tun() -> io::Result<File> {
    match TAP_DELEGATES.get() {
        Some(delegates) => (delegates.open_tun)(),
        None => OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun"),
    }
}

/// Opens the other end of a VM's TAP, as a VMM does. Frames have a virtio header, but all offloads are off.
pub(super) fn open_as_vmm(name: &str) -> io::Result<File> {
    let opened = open_with_header(name, 0).and_then(|file| {
        // An earlier VMM may have left offloads on.
        set_offload(&file, 0)?;
        Ok(file)
    });
    opened.map_err(|e| explain(name, TapKind::Machine, &e))
}

/// Opens a TAP whose frames have virtio headers.
fn open_with_header(name: &str, flags: libc::c_int) -> io::Result<File> {
    let file = open_tun()?;
    attach(&file, name, flags)?;
    let header = vnet::LEN as libc::c_int;
    // SAFETY: TUNSETVNETHDRSZ reads one int from the pointer, which outlives the call.
    check(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETVNETHDRSZ, &raw const header) })?;
    Ok(file)
}

fn open_fast(name: &str, kind: TapKind) -> io::Result<File> {
    let file = open_with_header(name, if kind == TapKind::Threaded { IFF_NAPI } else { 0 })?;
    if kind == TapKind::Threaded {
        let buffer = THREADED_TAP_SNDBUF;
        // SAFETY: TUNSETSNDBUF reads one int from the pointer, which outlives the call.
        check(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETSNDBUF, &raw const buffer) })?;
    }
    Ok(file)
}

/// TUNGETIFF: whether the TAP was opened with IFF_VNET_HDR.
fn has_virtio_header(tap: &OwnedFd) -> io::Result<bool> {
    // SAFETY: ifreq is plain data for which all-zero is a value.
    let mut answer: libc::ifreq = unsafe { std::mem::zeroed() };
    // SAFETY: TUNGETIFF writes one ifreq, which outlives the call.
    check(unsafe { libc::ioctl(tap.as_raw_fd(), libc::TUNGETIFF, &raw mut answer) })?;
    // SAFETY: the call has set this member of the union.
    let flags = unsafe { answer.ifr_ifru.ifru_flags };
    Ok(libc::c_int::from(flags) & libc::IFF_VNET_HDR != 0)
}

/// TUNSETIFF: creates the device, or attaches to a persistent one.
fn attach(file: &File, name: &str, more: libc::c_int) -> io::Result<()> {
    // SAFETY: ifreq is plain data for which all-zero is a value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = from as libc::c_char;
    }
    let flags = libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR | more;
    request.ifr_ifru.ifru_flags = flags as libc::c_short;
    // SAFETY: TUNSETIFF reads and writes one ifreq, which outlives the call.
    check(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) })
}

/// TUNSETOWNER, to `owner` or else the daemon's user. Without an owner, any user can open a persistent TAP by its name
/// while the daemon is away.
fn set_owner(device: &impl AsRawFd, owner: Option<u32>) -> io::Result<()> {
    // Root stays the owner if the daemon has given up root, and can open the TAP by CAP_NET_ADMIN.
    let own = if TAP_DELEGATES.get().is_some() { 0 } else { nix::unistd::geteuid().as_raw() };
    let user = libc::c_ulong::from(owner.unwrap_or(own));
    // SAFETY: TUNSETOWNER takes its argument by value; the descriptor is open.
    check(unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETOWNER, user) })
}

/// TUNSETOFFLOAD: turns on all offloads that the kernel has, and returns a sentence about missing ones.
fn enable_offloads(file: &File) -> io::Result<Option<String>> {
    const TSO_FLAGS: libc::c_uint = libc::TUN_F_TSO4 | libc::TUN_F_TSO6 | libc::TUN_F_TSO_ECN;
    const USO_FLAGS: libc::c_uint = libc::TUN_F_USO4 | libc::TUN_F_USO6;
    let Err(error) = set_offload(file, libc::TUN_F_CSUM | TSO_FLAGS | USO_FLAGS) else { return Ok(None) };
    KernelFeature::TapUso.record_missing(&error);
    if set_offload(file, libc::TUN_F_CSUM | TSO_FLAGS).is_ok() {
        let lack = "the kernel's TAP driver does not support UDP segmentation (USO needs Linux 6.2)";
        return Ok(Some(lack.into()));
    }
    set_offload(file, libc::TUN_F_CSUM)?;
    Ok(Some("the kernel's TAP driver does not support segmentation offload, so only checksums are offloaded".into()))
}

fn set_offload(file: &File, flags: libc::c_uint) -> io::Result<()> {
    // SAFETY: TUNSETOFFLOAD takes its argument by value; the descriptor is open.
    check(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETOFFLOAD, libc::c_ulong::from(flags)) })
}

fn check(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn explain(name: &str, kind: TapKind, error: &io::Error) -> io::Error {
    let advice = match error.raw_os_error() {
        Some(libc::ENOENT | libc::ENODEV | libc::ENXIO) => "; load the tun module or give the sandbox /dev/net/tun",
        Some(libc::EPERM | libc::EACCES) => "; CAP_NET_ADMIN and access to /dev/net/tun are needed",
        Some(libc::EINVAL) if kind == TapKind::Machine => {
            "; the interface may not be a TAP, or may have been created with --multi-queue"
        }
        Some(libc::EINVAL) => "; a different type of interface with this name may exist",
        Some(libc::EBUSY) => "; another program has it open",
        _ => "",
    };
    let kind = match kind {
        TapKind::Fast | TapKind::Threaded => "with offloads",
        TapKind::Plain => "without offloads",
        TapKind::Machine => "for a virtual machine",
    };
    io::Error::new(error.kind(), format!("cannot open TAP {name} {kind}: {error}{advice}"))
}
