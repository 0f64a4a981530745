//! This host's address may come late, or change by another lease or another network. The daemon follows with its
//! sockets and its node's entry.
//!
//! Without an address, the sockets are bound to the last one all the same (IP_FREEBIND). A daemon that starts so is in
//! the state of one that has lost its address, and other hosts never hear of a placeholder.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::pending;
use futures_util::{Stream, StreamExt};
use rtnetlink::MulticastGroup::{Ipv4Ifaddr, Ipv4Route, Ipv6Ifaddr, Ipv6Route, Link};
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage::{self, DelRoute, NewRoute};
use tokio::time::{sleep, timeout};

use super::Control;
use super::cluster::driver::{self, Sockets};
use super::state::{State, StoredIdentity};
use crate::core::tables;
use crate::host::config::Options;
use crate::host::error::{Error, failed};
use crate::host::netlink::Netlink;
use crate::host::netns::Namespace;
use crate::host::store::{self, Store};
use crate::host::underlay::{self, Selection, Underlay};
use crate::host::{arp, interface};

/// How long to wait after the kernel's first message, because an address changes in several steps.
const PAUSE: Duration = Duration::from_millis(100);
/// The time between two checks while something is wrong.
const RETRY: Duration = Duration::from_secs(1);

/// The underlay to start with, and the problem for `status` if this host does not have it yet. Blocks.
pub(super) fn at_start(own: &Namespace, options: &Options, store: &Store) -> Result<(Underlay, Option<String>), Error> {
    let identity: Option<(String, StoredIdentity)> = store.all(store::NODE)?.pop();
    let me = identity.map(|(_, stored)| stored.identity().id());
    let (mine, others): (Vec<_>, Vec<_>) = store.nodes()?.into_iter().partition(|(id, _)| Some(*id) == me);
    let last = mine.first().map(|(_, node)| Underlay::absent(node.vtep, node.mtu));
    let peers: Vec<IpAddr> = others.iter().map(|(_, node)| node.vtep).collect();
    let advertise = options.advertise.as_deref();
    let selection = Selection { advertise, last: last.as_ref(), peers: &peers };
    match own.run(|| underlay::select(&Netlink::open()?, &selection)) {
        Err(e @ Error::Refused(_)) => Ok((Underlay::awaited(advertise, last.as_ref())?, Some(unreachable(&e)))),
        found => Ok((found?, None)),
    }
}

fn unreachable(why: &Error) -> String {
    format!("other hosts cannot reach this one: {why}")
}

/// Runs the control traffic, and moves it when this host's address changes.
pub(super) async fn run(control: Arc<Control>, sockets: Sockets) {
    let mut driving = tokio::spawn(driver::run(control.clone(), sockets));
    let mut messages = None;
    loop {
        let groups = [Link, Ipv4Ifaddr, Ipv6Ifaddr, Ipv4Route, Ipv6Route];
        if messages.is_none()
            && let Ok((connection, _, heard)) = rtnetlink::new_multicast_connection(&groups)
        {
            tokio::spawn(connection);
            messages = Some(heard);
        }
        let (peers, was_lost) = {
            let state = control.lock();
            (state.peer_vteps(), state.may_have_lost_address())
        };
        let looking = control.clone();
        match tokio::task::spawn_blocking(move || looking.follow_address()).await {
            Ok(Some(sockets)) => {
                driving.abort();
                driving = tokio::spawn(driver::run(control.clone(), sockets));
            }
            Ok(None) => {}
            Err(_) => return, // the daemon ends
        }
        // Containers may not call the host's new addresses either.
        control.edge_changed.notify_one();
        while timeout(RETRY, changed(&mut messages)).await.is_err() {
            let state = control.lock();
            // The routes to the peers decide the MTU, and may have come just now, from BGP or a VPN.
            let is_stale = was_lost || state.peer_vteps() != peers;
            if messages.is_none() || is_stale || state.may_have_lost_address() {
                break;
            }
        }
        sleep(PAUSE).await;
        while messages.as_mut().is_some_and(|messages| messages.try_recv().is_ok()) {}
    }
}

/// Waits until the kernel tells of an interface, an address or a default route. The messages end if the kernel had to
/// leave some out.
async fn changed<A>(messages: &mut Option<impl Stream<Item = (NetlinkMessage<RouteNetlinkMessage>, A)> + Unpin>) {
    let Some(heard) = messages else { return pending().await };
    while let Some((message, _)) = heard.next().await {
        match message.payload {
            // A host that speaks BGP gets other routes all the time.
            NetlinkPayload::InnerMessage(NewRoute(route) | DelRoute(route))
                if route.header.destination_prefix_length > 0 => {}
            _ => return,
        }
    }
    *messages = None;
}

impl State {
    /// Whether no other host answers, or this host was found to have no address of its own.
    fn may_have_lost_address(&self) -> bool {
        let machine = &self.host.machine;
        let is_alone = machine.replica().members().count() > 1 && machine.up().is_empty();
        is_alone || self.problems.address.is_some()
    }

    fn set_underlay(&mut self, underlay: Underlay) {
        let Underlay { vtep, mtu, .. } = underlay;
        self.host.tables.set_underlay(tables::Underlay { vtep, mtu });
        (self.underlay, self.host.stale) = (underlay, true);
    }

    /// The other members' VTEPs, and the foreign ones.
    fn peer_vteps(&self) -> Vec<IpAddr> {
        let replica = self.host.machine.replica();
        let members = replica.others().filter_map(|id| replica.node(&id)).map(|node| node.vtep);
        members.chain(self.host.tables.all_foreign()).collect()
    }
}

impl Control {
    /// Looks for this host's address. Returns the sockets of the control traffic if the address is
    /// another one. Blocks.
    fn follow_address(&self) -> Option<Sockets> {
        let (before, peers, suspicious) = {
            let state = self.lock();
            (state.underlay.clone(), state.peer_vteps(), state.may_have_lost_address())
        };
        let advertise = self.options.advertise.as_deref();
        let selection = Selection { advertise, last: Some(&before), peers: &peers };
        let found = self.own.run(|| underlay::select(&Netlink::open()?, &selection));
        let moved = found.and_then(|found| self.adopt_underlay(&before, found));
        let problem = match &moved {
            Err(e) => Some(unreachable(e)),
            Ok(None) if suspicious => self.find_double(&before),
            Ok(_) => None,
        };
        self.lock().problems.address = problem;
        moved.unwrap_or_default()
    }

    /// A sentence about another machine that has this host's address.
    fn find_double(&self, underlay: &Underlay) -> Option<String> {
        let IpAddr::V4(ip) = underlay.vtep else { return None }; // The kernel checks IPv6.
        // Without the right to send ARP, nothing is known.
        let asked = self.own.run(|| Ok(arp::find_double(&underlay.interface, ip).ok().flatten()));
        let mac = asked.ok().flatten()?;
        Some(format!(
            "the machine with MAC {mac} has this host's address {ip} too, and gets its packets: give one of the two another address"
        ))
    }

    /// Returns new sockets if the address is another one.
    fn adopt_underlay(&self, before: &Underlay, found: Underlay) -> Result<Option<Sockets>, Error> {
        if found == *before {
            return Ok(None);
        }
        let Underlay { vtep, mtu, .. } = found;
        // An IPv6 header leaves containers 20 bytes less.
        let resized = (mtu, vtep.is_ipv6()) != (before.mtu, before.vtep.is_ipv6());
        let sockets = if vtep == before.vtep {
            self.take_in(|state| {
                state.host.machine.set_mtu(self.now(), mtu);
                state.set_underlay(found);
            });
            None
        } else {
            Some(self.move_to(found)?)
        };
        if resized {
            tracing::info!(mtu, "the underlay has another MTU, and containers follow");
            self.resize_interfaces();
        }
        Ok(sockets)
    }

    fn resize_interfaces(&self) {
        let attached: Vec<_> = {
            let state = self.lock();
            state.endpoints_here().filter_map(|e| state.attached(&e.id)).collect()
        };
        for (endpoint, attachment, mtu) in attached {
            // Its packets that are too big get an ICMP error.
            if let Err(e) = interface::set_mtu(&attachment, &endpoint, mtu) {
                tracing::warn!(endpoint = endpoint.name, "its interface keeps its MTU: {e}");
            }
        }
    }

    fn move_to(&self, underlay: Underlay) -> Result<Sockets, Error> {
        let vtep = underlay.vtep;
        let _runtime = self.runtime.enter();
        let sockets = Sockets::bind(SocketAddr::new(vtep, self.options.gossip_port))?;
        self.dataplane.rebind(vtep).map_err(failed("the data port cannot be moved"))?;
        self.take_in(|state| {
            state.set_underlay(underlay);
            self.start_again(state)
        })?;
        // A virtual machine gets another address when it starts from another one's memory.
        self.renew_keys()?;
        tracing::info!(%vtep, "this host has another address, and follows");
        Ok(sockets)
    }
}
