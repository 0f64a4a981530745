//! Links, addresses and routes of one network namespace, over rtnetlink.
//!
//! All calls block. Each connection has a runtime of its own, because it is used on a short-lived
//! thread of [`crate::host::sandbox::netns::Namespace::run`]. The socket belongs to the namespace in which it was
//! opened.

mod configure;
mod host_port;
mod lan;
mod reply_routes;
mod route_override;
mod route_watch;
mod routes;
pub(in crate::host) mod socket;
mod veth;

use std::fs;
use std::io;
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::path::Path;
use std::pin::Pin;

use futures_util::TryStreamExt;
use ipnet::IpNet;
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage, AddressScope};
use rtnetlink::packet_route::link::{InfoKind, LinkAttribute, LinkFlags, LinkInfo, LinkMessage, State};
use rtnetlink::packet_route::neighbour::NeighbourMessage;
use rtnetlink::packet_route::tc::{TcAttribute, TcHandle, TcMessage, TcOption};
use rtnetlink::{Handle, LinkGetRequest, LinkUnspec, NeighbourMessageBuilder};
use tokio::runtime::Runtime;
use vxmesh_datapath::wire::mac::Mac;

use crate::host::error::{Error, failed};
pub(crate) use reply_routes::{ReplyNeeds, ReplyPorts};
pub(crate) use route_override::{BridgeLink, MovedTraffic, RouteOverride, WayOut, can_route_by_port};
pub(crate) use route_watch::{RouteExcerpt, RouteWatch};
pub(crate) use routes::DefaultRoutePriority;
pub use routes::KernelRoute;
use socket::DumpOutcome;
pub(crate) use socket::{InterfaceChanges, KernelEvents};

/// The IFLA_IFALIAS that marks vxmesh's interfaces. `ip link` shows it.
const VXMESH_IFALIAS: &str = "vxmesh";

/// An rtnetlink socket.
#[derive(Debug)]
pub struct Netlink {
    runtime: Runtime,
    handle: Handle,
    /// For whole tables: see [`socket`].
    dumps: socket2::Socket,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KernelLink {
    pub index: u32,
    /// The interface's name.
    pub name: String,
    pub mac: Option<Mac>,
    /// The MTU in bytes.
    pub mtu: u32,
    /// IFF_UP.
    pub up: bool,
    /// Whether the operational state is IF_OPER_UP.
    pub operational: bool,
    /// Whether the interface is up and has a carrier (IFF_LOWER_UP). Unlike `operational`, this holds for tunnels and
    /// `lo`.
    pub carrier: bool,
    /// Whether the interface leads nowhere, as `lo` and dummy interfaces do. Routed hosts have their address on one.
    pub dead_end: bool,
    /// Whether the interface is a Linux bridge.
    pub bridge: bool,
    /// The index of the bridge or bond of which the interface is a port (IFLA_MASTER).
    pub master: Option<u32>,
    /// Whether the interface is a veth or a TAP, by which containers and VMs are plugged in.
    pub veth_or_tap: bool,
    /// The index of a veth's other end, in the namespace of that end (IFLA_LINK).
    pub peer: Option<u32>,
    /// IFLA_GROUP.
    pub group: u32,
    /// IFLA_IFALIAS.
    pub alias: Option<String>,
}

impl KernelLink {
    /// Whether vxmesh has made the interface.
    pub fn is_ours(&self) -> bool {
        self.alias.as_deref() == Some(VXMESH_IFALIAS)
    }

    /// Whether the interface forwards IPv6, or that cannot be read. Call this in the interface's namespace.
    pub(crate) fn may_forward_ipv6(&self) -> bool {
        let setting = fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{}/forwarding", self.name));
        !setting.is_ok_and(|setting| setting.trim() == "0")
    }
}

/// An address of this namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KernelAddress {
    /// The ifindex.
    pub index: u32,
    /// The address with its prefix length.
    pub net: IpNet,
    /// Whether other hosts can reach the address: its scope is global.
    pub global: bool,
    /// The kernel's IFA_F_* flags. `Secondary` is also IFA_F_TEMPORARY, for IPv6.
    pub flags: AddressHeaderFlags,
}

impl KernelAddress {
    /// Whether it is an IPv6 privacy address (RFC 8981).
    pub(crate) fn is_temporary(&self) -> bool {
        self.net.addr().is_ipv6() && self.flags.contains(AddressHeaderFlags::Secondary)
    }

    /// The Subnet-Router anycast address (RFC 4291, section 2.6.1), at which Linux also answers while the interface
    /// forwards IPv6. A /127 has none (RFC 6164).
    pub(crate) fn subnet_anycast(&self) -> Option<IpAddr> {
        (self.net.addr().is_ipv6() && self.net.prefix_len() < 127).then(|| self.net.network())
    }
}

/// The configuration of a container's interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InterfaceSetup {
    /// The interface's name.
    pub ifname: String,
    pub mac: Mac,
    /// The MTU in bytes.
    pub mtu: u16,
    /// The largest super-frame that the kernel may hand over, in bytes, without Ethernet header;
    /// `None` for the kernel's default.
    pub gso_max_size: Option<u32>,
    /// The addresses. If empty, the interface has no address at all, not even a link-local one.
    pub addresses: Vec<IpNet>,
    /// The gateways of the default routes, at most one for each family.
    pub gateways: Vec<IpAddr>,
}

impl Netlink {
    /// Connects in the calling thread's namespace.
    pub fn open() -> Result<Netlink, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .build()
            .map_err(failed("cannot start a runtime for netlink"))?;
        let inside = runtime.enter();
        let (connection, handle, _) = rtnetlink::new_connection().map_err(failed("cannot open a netlink socket"))?;
        runtime.spawn(connection);
        drop(inside);

        let dumps = socket::open(libc::NETLINK_ROUTE).map_err(failed("cannot open a netlink socket"))?;
        Ok(Netlink { runtime, handle, dumps })
    }

    /// Blocks on a request. The box keeps `block_on` from being monomorphized for each request.
    fn wait<T>(&self, answer: impl Future<Output = T>) -> T {
        let answer: Pin<Box<dyn Future<Output = T> + '_>> = Box::pin(answer);
        self.runtime.block_on(answer)
    }

    /// Finds an interface by its name.
    pub fn link(&self, name: &str) -> Result<Option<KernelLink>, Error> {
        self.find(self.handle.link().dump().match_name(name), name)
    }

    /// Finds an interface by its index.
    pub(crate) fn link_at(&self, index: u32) -> Result<Option<KernelLink>, Error> {
        self.find(self.handle.link().dump().match_ifindex(index), &index.to_string())
    }

    fn find(&self, request: LinkGetRequest, which: &str) -> Result<Option<KernelLink>, Error> {
        match self.wait(request.execute().try_collect::<Vec<_>>()) {
            Ok(found) => Ok(found.into_iter().next().map(link)),
            Err(e) if errno(&e) == Some(libc::ENODEV) => Ok(None),
            Err(e) => Err(refused(format!("cannot look up interface {which}"))(e)),
        }
    }

    pub fn links(&self) -> Result<Vec<KernelLink>, Error> {
        let messages = self.dump(&RouteNetlinkMessage::GetLink(LinkMessage::default()));

        let mut links = Vec::new();
        for message in messages.map_err(failed("cannot list interfaces"))? {
            if let RouteNetlinkMessage::NewLink(message) = message {
                links.push(link(message));
            }
        }
        Ok(links)
    }

    /// Dumps a whole table (NLM_F_DUMP).
    fn dump(&self, query: &RouteNetlinkMessage) -> io::Result<Vec<RouteNetlinkMessage>> {
        consistent_dump(|rows| {
            socket::dump(&self.dumps, query.clone(), &mut |row| {
                rows.push(row);
                ControlFlow::Continue(())
            })
        })
    }

    /// Sends a request for which rtnetlink has no method, and returns its answer, if it has one.
    fn ask(&self, message: RouteNetlinkMessage, flags: u16) -> Result<Option<RouteNetlinkMessage>, rtnetlink::Error> {
        let mut request = NetlinkMessage::from(message);
        request.header.flags = NLM_F_REQUEST | flags;
        let mut replies: Vec<_> = self.wait(self.handle.request(request)?.try_collect())?;
        match replies.pop().map(|reply| reply.payload) {
            Some(NetlinkPayload::InnerMessage(answer)) => Ok(Some(answer)),
            _ => Ok(None),
        }
    }

    pub fn addresses(&self) -> Result<Vec<KernelAddress>, Error> {
        let all = self.dump(&RouteNetlinkMessage::GetAddress(AddressMessage::default()));
        Ok(all.map_err(failed("cannot list addresses"))?.into_iter().filter_map(parse_address).collect())
    }

    /// Sets what survives a move to another namespace: MAC, MTU, txqueuelen, alias and `gso_max_size`.
    pub fn prepare(&self, setup: &InterfaceSetup, queue: u32) -> Result<KernelLink, Error> {
        let name = &setup.ifname;
        let Some(link) = self.link(name)? else {
            return Err(Error::Failed(format!("interface {name} disappeared before it was configured")));
        };

        self.change(
            LinkUnspec::new_with_ifindex(link.index)
                .address(setup.mac.0.to_vec())
                .mtu(setup.mtu.into())
                .append_attribute(LinkAttribute::TxQueueLen(queue))
                .append_attribute(LinkAttribute::IfAlias(VXMESH_IFALIAS.to_owned()))
                .build(),
            format!("cannot set MAC {} and MTU {} on {name}", setup.mac, setup.mtu),
        )?;

        if let Some(size) = setup.gso_max_size {
            let message = LinkUnspec::new_with_ifindex(link.index).append_attribute(LinkAttribute::GsoMaxSize(size));
            // Old kernels refuse it; then super-frames take two sends.
            let _ = self.change(message.build(), "");
        }
        Ok(link)
    }

    /// Sets the root qdisc to `noqueue`. A TAP's own ring holds the frames, and never stops the queue, so a qdisc would
    /// only cost memory and CPU time. Call this before the interface is up: the kernel then attaches no default qdisc.
    pub(crate) fn without_qdisc(&self, link: &KernelLink) {
        // After a refusal the kernel uses its default, which works too.
        let _ = self.add_qdisc(link, "noqueue", Vec::new());
    }

    /// Sets the root qdisc to a FIFO, which hides from senders that a TAP without a reader drops their frames. TCP
    /// forgets a handshake if the retransmission of its SYN-ACK fails, and a client that only listens then hangs.
    pub(crate) fn set_fifo_qdisc(&self, link: &KernelLink) {
        // A kernel that refuses this has refused `noqueue` too, and its default does the same.
        let _ = self.add_qdisc(link, "pfifo", Vec::new());
    }

    /// Adds a root qdisc, with its options as the kernel encodes them.
    pub(crate) fn add_qdisc(&self, link: &KernelLink, kind: &str, options: Vec<TcOption>) -> io::Result<()> {
        let mut message = TcMessage::with_index(link.index as i32);
        message.header.parent = TcHandle::ROOT;
        message.attributes.push(TcAttribute::Kind(kind.to_owned()));
        if !options.is_empty() {
            message.attributes.push(TcAttribute::Options(options));
        }

        let request = RouteNetlinkMessage::NewQdisc(message);
        self.ask(request, NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE).map(drop).map_err(reason)
    }

    /// Sets IFF_NOARP, because all frames go to the switch.
    pub(crate) fn without_neighbours(&self, name: &str) -> Result<(), Error> {
        let quiet = LinkUnspec::new_with_name(name).arp(false).build();
        self.change(quiet, format!("cannot disable ARP on {name}"))
    }

    /// Keeps this host's IP stack off a VM's interface: no ARP, no IPv6, and no packets to the host's own addresses in
    /// broadcast frames. The VM does not know the interface's MAC.
    pub(crate) fn isolate(&self, name: &str) -> Result<(), Error> {
        self.without_neighbours(name)?;

        for key in ["ipv4/conf/*/drop_unicast_in_l2_multicast", "ipv4/conf/*/rp_filter", "ipv6/conf/*/disable_ipv6"] {
            let path = format!("/proc/sys/net/{}", key.replace('*', name));
            // A file is missing if this kernel has no IPv6.
            if let Err(e) = fs::write(&path, "1")
                && e.kind() != io::ErrorKind::NotFound
            {
                return Err(Error::Failed(format!("cannot write to {path}: {e}")));
            }
        }
        Ok(())
    }

    pub(crate) fn add_link(&self, message: LinkMessage) -> io::Result<()> {
        let request = self.handle.link().add(message).execute();
        self.wait(request).map_err(reason)
    }

    pub(crate) fn set_mtu(&self, link: &KernelLink, mtu: u16) -> Result<(), Error> {
        let message = LinkUnspec::new_with_ifindex(link.index).mtu(mtu.into()).build();
        self.change(message, format!("cannot set MTU {mtu} on {}", link.name))
    }

    /// Sets how many frames an interface queues (`txqueuelen`).
    pub(crate) fn set_queue(&self, name: &str, frames: u32) -> Result<(), Error> {
        let length = LinkAttribute::TxQueueLen(frames);
        let message = LinkUnspec::new_with_name(name).append_attribute(length).build();
        self.change(message, format!("cannot set txqueuelen {frames} on {name}"))
    }

    /// Marks an interface that 0.1 has made without the alias. An alias of the user stays.
    pub fn adopt(&self, link: &KernelLink) -> Result<(), Error> {
        if link.alias.is_some() {
            return Ok(());
        }
        let alias = LinkAttribute::IfAlias(VXMESH_IFALIAS.to_owned());
        let message = LinkUnspec::new_with_ifindex(link.index).append_attribute(alias).build();
        self.change(message, format!("cannot set the alias of {}", link.name))
    }

    pub fn set_up(&self, name: &str) -> Result<(), Error> {
        self.change(LinkUnspec::new_with_name(name).up().build(), format!("cannot bring {name} up"))
    }

    pub(crate) fn set_down(&self, link: &KernelLink) -> Result<(), Error> {
        let message = LinkUnspec::new_with_ifindex(link.index).down().build();
        self.change(message, format!("cannot bring {} down", link.name))
    }

    pub fn delete(&self, link: &KernelLink) -> Result<(), Error> {
        let request = self.handle.link().del_ifindex(link.index).execute();
        self.wait(request).map_err(refused(format!("cannot delete interface {}", link.name)))
    }

    /// Changes an interface. An error begins with `what`.
    pub fn change(&self, message: LinkMessage, what: impl std::fmt::Display) -> Result<(), Error> {
        self.wait(self.handle.link().change(message).execute()).map_err(refused(what))
    }

    /// Adds a permanent neighbour entry.
    pub(crate) fn add_neighbour(&self, link: &KernelLink, ip: IpAddr, mac: Mac) -> Result<(), Error> {
        let request = self.handle.neighbour().add(neighbour(link, ip, mac));
        self.wait(request.execute()).map_err(refused(format!("cannot add the neighbour {ip}")))
    }

    /// Gives an interface an address, which can be used at once.
    pub fn add_address(&self, link: &KernelLink, address: IpNet) -> Result<(), Error> {
        let mut request = self.handle.address().add_ip(link.index, address.addr(), address.prefix_len());
        if address.addr().is_ipv6() {
            if !has_ipv6() {
                return Err(Error::Failed(format!(
                    "cannot assign address {address} to {}, because this kernel has no IPv6: boot without \
                     ipv6.disable=1, or choose an IPv4-only network",
                    link.name
                )));
            }
            // IFA_F_NODAD: IPAM keeps addresses unique, and duplicate address detection would only delay them.
            request.message_mut().header.flags |= AddressHeaderFlags::NoDad;
        }
        self.wait(request.execute()).map_err(refused(format!("cannot assign address {address} to {}", link.name)))
    }
}

/// Whether the kernel has IPv6. Hardened hosts often boot with `ipv6.disable=1`.
pub fn has_ipv6() -> bool {
    // After another error than ENOENT, the calls that need IPv6 say whether it works.
    Path::new("/proc/net/if_inet6").try_exists().unwrap_or(true)
}

/// Leaves out the addresses or subnets of IPv6 if the kernel has no IPv6.
pub(crate) fn usable(all: impl IntoIterator<Item = impl Into<IpNet>>) -> Vec<IpNet> {
    let ipv6 = has_ipv6();
    all.into_iter().map(Into::into).filter(|net| ipv6 || net.addr().is_ipv4()).collect()
}

/// The limit of attempts at a consistent dump. After that, the last dump is taken as it is.
const MAX_DUMP_ATTEMPTS: usize = 10;

/// Repeats a dump until it is consistent. `dump` fills an empty list.
fn consistent_dump<Row>(mut dump: impl FnMut(&mut Vec<Row>) -> io::Result<DumpOutcome>) -> io::Result<Vec<Row>> {
    let mut rows = Vec::new();
    for _ in 0..MAX_DUMP_ATTEMPTS {
        rows.clear();
        if dump(&mut rows)? == DumpOutcome::Consistent {
            break;
        }
    }
    Ok(rows)
}

/// A permanent neighbour entry.
fn neighbour(link: &KernelLink, ip: IpAddr, mac: Mac) -> NeighbourMessage {
    NeighbourMessageBuilder::new().ifindex(link.index).destination(ip).link_layer_address(&mac.0).build()
}

fn parse_address(message: RouteNetlinkMessage) -> Option<KernelAddress> {
    let RouteNetlinkMessage::NewAddress(message) = message else { return None };

    let mut ip = None;
    for attribute in &message.attributes {
        match attribute {
            // On a point-to-point link, IFA_ADDRESS is the peer's address, and IFA_LOCAL is ours.
            AddressAttribute::Local(local) => ip = Some(*local),
            AddressAttribute::Address(address) => ip = ip.or(Some(*address)),
            _ => {}
        }
    }

    Some(KernelAddress {
        index: message.header.index,
        net: IpNet::new(ip?, message.header.prefix_len).ok()?,
        global: message.header.scope == AddressScope::Universe,
        flags: message.header.flags,
    })
}

/// Reduces the kernel's RTM_NEWLINK message to what vxmesh needs to know of an interface.
fn link(message: LinkMessage) -> KernelLink {
    let flags = message.header.flags;
    let mut link = KernelLink {
        index: message.header.index,
        name: String::new(),
        mac: None,
        mtu: 0,
        up: flags.contains(LinkFlags::Up),
        operational: message.attributes.contains(&LinkAttribute::OperState(State::Up)),
        carrier: flags.contains(LinkFlags::LowerUp),
        dead_end: flags.contains(LinkFlags::Loopback),
        bridge: false,
        master: None,
        veth_or_tap: false,
        peer: None,
        group: 0,
        alias: None,
    };

    for attribute in message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name = name,
            LinkAttribute::IfAlias(alias) => link.alias = Some(alias),
            LinkAttribute::Mtu(mtu) => link.mtu = mtu,
            LinkAttribute::Link(index) => link.peer = Some(index),
            LinkAttribute::Group(group) => link.group = group,
            LinkAttribute::Controller(index) => link.master = Some(index),
            LinkAttribute::Address(bytes) if bytes.len() == 6 => link.mac = Mac::read(&bytes),
            LinkAttribute::LinkInfo(info) => {
                link.dead_end |= info.contains(&LinkInfo::Kind(InfoKind::Dummy));
                link.bridge = info.contains(&LinkInfo::Kind(InfoKind::Bridge));
                link.veth_or_tap = info.iter().any(|it| matches!(it, LinkInfo::Kind(InfoKind::Veth | InfoKind::Tun)));
            }
            _ => {}
        }
    }
    link
}

fn errno(e: &rtnetlink::Error) -> Option<i32> {
    match e {
        rtnetlink::Error::NetlinkError(message) => Some(message.code.abs()),
        _ => None,
    }
}

/// For `map_err`: reports the errno's text instead of the raw netlink message.
fn refused(what: impl std::fmt::Display) -> impl FnOnce(rtnetlink::Error) -> Error {
    move |e| failed(what)(reason(e))
}

fn reason(e: rtnetlink::Error) -> io::Error {
    match errno(&e) {
        Some(errno) => io::Error::from_raw_os_error(errno),
        None => io::Error::other(e),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_that_changes_while_it_is_read_is_read_again() {
        let indexes = |interrupted: usize| {
            let mut asked = 0;
            let read = consistent_dump(|rows| {
                asked += 1;
                rows.extend([asked, 100]);
                Ok(if asked <= interrupted { DumpOutcome::Interrupted } else { DumpOutcome::Consistent })
            });
            read.unwrap()
        };
        assert_eq!(indexes(0), [1, 100]);
        assert_eq!(indexes(2), [3, 100]);
        assert_eq!(indexes(usize::MAX), [MAX_DUMP_ATTEMPTS, 100]);
    }
}
