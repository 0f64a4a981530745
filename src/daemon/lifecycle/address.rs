//! Tracks this host's underlay address and MTU over rtnetlink. The address may appear late, or change with a DHCP lease
//! or another network. The daemon then rebinds its sockets and updates its node's entry.
//!
//! Without an address, the sockets are bound to the last known one with IP_FREEBIND. Starting without an address is
//! thus the same state as losing it, and peers never see a placeholder.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::pending;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::node::Attachment;
use vxmesh_controlplane::tables::{self, EndpointRecord, Id};
use vxmesh_datapath::core::hidden::is_hidden;
use vxmesh_datapath::sys::fd_passing::SharedFd;

use crate::daemon::Control;
use crate::daemon::cluster::driver::{self, ControlSockets};
use crate::daemon::monitor::problem::{ActiveProblem, ProblemSource, codes};
use crate::daemon::monitor::supervisor::Job;
use crate::daemon::shared::state::{DaemonState, StoredIdentity};
use crate::host::config::DaemonOptions;
use crate::host::error::{Error, failed};
use crate::host::net::arp;
use crate::host::net::netlink::{KernelEvents, Netlink, RouteWatch};
use crate::host::net::underlay::{self, HostUnderlay, VtepSelection};
use crate::host::process::fd_store::FdKey;
use crate::host::sandbox::interface;
use crate::host::sandbox::netns::Namespace;
use crate::host::storage::store::{self, Store};
use crate::host::thread_pools::{TRAFFIC_THREADS, blocking_reserved};

/// Debounces netlink notifications, because an address changes in several steps.
const NETLINK_DEBOUNCE: Duration = Duration::from_millis(100);

/// Selects the address and MTU that this host uses for VXLAN (its underlay) when the daemon starts, from the options,
/// the stored members and the kernel's tables. Blocks.
///
/// If the host does not have the address yet, the daemon starts all the same: the result is then the address to wait
/// for, with a problem for `status`.
pub(super) fn initial_underlay(
    own: &Namespace,
    options: &DaemonOptions,
    store: &Store,
) -> Result<(HostUnderlay, Option<ActiveProblem>), Error> {
    let PreviousRun { vtep: last_vtep, underlay: last, peers } = PreviousRun::load(store)?;

    // Two addresses may be fixed: the local one, to which the sockets are bound, and the public one, by which the peers
    // know this host. Behind NAT the latter is only a name, which the host must keep while it has peers. Without peers,
    // it may still change between IPv4 and IPv6.
    let local = options.local_address();
    let name_behind_nat = if options.behind_nat && !peers.is_empty() { last_vtep } else { None };
    let public = options.public_address().or(name_behind_nat);
    let is_hidden = options.behind_nat;
    let selection = VtepSelection { advertise: local, public, is_hidden, last: last.as_ref(), peers: &peers };

    match own.run(|| underlay::select(&Netlink::open()?, &mut RouteWatch::default(), &selection, options.data_port)) {
        Ok(found) => Ok((found, None)),
        // The host has no suitable address at present.
        Err(refusal @ Error::Refused(_)) => {
            let awaited = match (public, local) {
                (Some(public), Some(local)) => HostUnderlay::awaited_behind(public, local, last.as_ref())?,
                _ => HostUnderlay::awaited(local, last.as_ref())?,
            };
            let problem = codes::address_missing(awaited.vtep, refusal);
            Ok((awaited, Some(problem)))
        }
        Err(e) => Err(e),
    }
}

/// The addresses that the previous run of the daemon has stored. All is empty at the first start.
struct PreviousRun {
    /// The address by which the peers knew this host.
    vtep: Option<IpAddr>,
    /// The local address and MTU, marked as absent: the host is not known to have that address now.
    underlay: Option<HostUnderlay>,
    /// The other members' VTEPs.
    peers: Vec<IpAddr>,
}

impl PreviousRun {
    fn load(store: &Store) -> Result<PreviousRun, Error> {
        let identity: Option<(String, StoredIdentity)> = store.all(store::NODE)?.pop();
        let me = identity.map(|(_, stored)| stored.identity().id());
        let (mine, others): (Vec<_>, Vec<_>) = store.nodes()?.into_iter().partition(|(id, _)| Some(*id) == me);
        let own_entry = mine.first();

        Ok(PreviousRun {
            vtep: own_entry.map(|(_, node)| node.vtep),
            underlay: own_entry.map(|(id, node)| HostUnderlay::absent(last_local_address(id, node.vtep), node.mtu)),
            peers: others.iter().map(|(_, node)| node.vtep).collect(),
        })
    }
}

/// The local address that a node's stored VTEP stands for. A hidden node's VTEP is only a name, and no address to wait
/// for. Loopback keeps its family.
fn last_local_address(id: &NodeId, vtep: IpAddr) -> IpAddr {
    if !is_hidden(id, vtep) {
        return vtep;
    }
    match vtep {
        IpAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
    }
}

/// Keeps up with changes of the host's underlay address and MTU, and never returns. Whenever the address
/// changes, it restarts `gossip_driver`, the task that talks to the other members, on new sockets.
pub(in crate::daemon) async fn run(control: Arc<Control>, mut gossip_driver: JoinHandle<()>) {
    let mut job = control.supervisor.runner(Job::ADDRESS);
    let mut netlink_events = None;
    let mut routes = RouteWatch::default();
    let mut suspicion = UnderlaySuspicion { must_recheck: true, known_peers: Vec::new() };

    loop {
        // Subscribe to changes of links, addresses, routes and rules. After a failure, the next round tries again.
        if netlink_events.is_none() {
            netlink_events = KernelEvents::open(&control.runtime, KernelEvents::ALL | KernelEvents::RULES).ok();
        }

        // Select the address again after a netlink event, a change of peers, or a sign that the address is lost, all of
        // which `suspicion` tracks, and after a change of the routes that the last selection has read. Without a
        // subscription, a change would go unnoticed, so every round refreshes.
        let needs_refresh = suspicion.take(&control) || routes.is_outdated() || netlink_events.is_none();
        job.run(async {
            if needs_refresh {
                refresh_and_rebind(&control, &mut routes, &mut gossip_driver).await?;
            }
            // Where a network's MTU has risen with a path's, raise that of its containers' interfaces too.
            if !control.lock().grown_networks.is_empty() {
                let resizer = control.clone();
                blocking_reserved(&TRAFFIC_THREADS, move || resizer.grow_interfaces()).await?;
            }
            Ok::<(), Error>(())
        })
        .await;

        // Wait for the job's next round, or for netlink. A burst of events causes only one refresh.
        tokio::select! {
            () = job.pause() => {}
            events = changed(netlink_events.as_ref()) => {
                sleep(NETLINK_DEBOUNCE).await;
                events.discard();
                suspicion.must_recheck = true;
            }
        }
    }
}

/// Tracks the reasons to suspect that the selected underlay is out of date.
struct UnderlaySuspicion {
    /// The next round must select the underlay again in any case.
    must_recheck: bool,
    /// The peers' VTEPs in the last round.
    known_peers: Vec<IpAddr>,
}

impl UnderlaySuspicion {
    /// Whether anything since the last call suggests to select the underlay again.
    fn take(&mut self, control: &Control) -> bool {
        let (peers, may_have_lost_address) = {
            let state = control.lock();
            (state.peer_vteps(), state.may_have_lost_address())
        };
        // A change of peers counts too: the routes to them determine the MTU, and BGP or a VPN may have only just added
        // those.
        let is_suspect = self.must_recheck || may_have_lost_address || peers != self.known_peers;

        // Check once more in the round after a suspected loss, even if the suspicion has ended by then.
        self.must_recheck = may_have_lost_address;
        self.known_peers = peers;
        is_suspect
    }
}

/// Selects the underlay again, and restarts the gossip driver on new sockets if the address has changed.
async fn refresh_and_rebind(
    control: &Arc<Control>,
    routes: &mut RouteWatch,
    gossip_driver: &mut JoinHandle<()>,
) -> Result<(), Error> {
    let refresher = control.clone();
    let mut lent_routes = std::mem::take(routes);
    let refresh = move || (refresher.refresh_underlay(&mut lent_routes), lent_routes);
    let (new_sockets, returned_routes) = blocking_reserved(&TRAFFIC_THREADS, refresh).await?;
    *routes = returned_routes;

    if let Some(sockets) = new_sockets {
        gossip_driver.abort();
        *gossip_driver = tokio::spawn(driver::run(control.clone(), sockets));
    }
    // The edge process, which proxies egress, must deny containers the host's new addresses too.
    control.supervisor.wake(Job::EDGE);
    Ok(())
}

/// Waits for a change of a link, an address, a rule or a default route. Never returns without a subscription.
async fn changed(events: Option<&KernelEvents>) -> &KernelEvents {
    let Some(events) = events else { return pending().await };
    events.changed().await;
    events
}

impl DaemonState {
    /// Whether all peers are down, or the last check found a problem with the address.
    fn may_have_lost_address(&self) -> bool {
        let machine = &self.node.machine;
        let is_alone = machine.replica().members().count() > 1 && machine.up().is_empty();
        is_alone || self.address_problem().is_some()
    }

    fn set_underlay(&mut self, underlay: HostUnderlay) {
        self.node.tables.set_underlay(tables::LocalUnderlay { vtep: self.vtep(), mtu: underlay.mtu });
        self.underlay = underlay;
        self.node.stale = true;
    }

    /// The other members' VTEPs, and the foreign ones.
    fn peer_vteps(&self) -> Vec<IpAddr> {
        let replica = self.node.machine.replica();
        let members = replica.others().filter_map(|id| replica.node(&id)).map(|node| node.vtep);
        members.chain(self.node.tables.all_foreign()).collect()
    }
}

impl Control {
    /// Selects this host's underlay address and MTU again, applies a change, and reports a missing or duplicate address
    /// as a problem. Returns new control sockets if the address has changed. Blocks.
    fn refresh_underlay(&self, routes: &mut RouteWatch) -> Option<ControlSockets> {
        let state = self.lock();
        let peers = state.peer_vteps();
        // Peers know a hidden host by a placeholder address, which it must keep. Without peers, it may still change
        // between IPv4 and IPv6.
        let hidden_name = if self.options.behind_nat && !peers.is_empty() { Some(state.vtep()) } else { None };
        let before = state.underlay.clone();
        let may_have_lost_address = state.may_have_lost_address();
        drop(state);

        let advertise = self.options.local_address();
        let public = self.options.public_address().or(hidden_name);
        let is_hidden = self.options.behind_nat;
        let selection = VtepSelection { advertise, public, is_hidden, last: Some(&before), peers: &peers };
        let found = self.own.run(|| underlay::select(&Netlink::open()?, routes, &selection, self.options.data_port));
        let new_sockets = found.and_then(|found| self.adopt_underlay(&before, found));

        let problem = match &new_sockets {
            Err(e) => Some(codes::address_missing(before.vtep, e)),
            // If all peers are down although this host still has its address, another machine may be using it too.
            Ok(None) if may_have_lost_address => self.detect_duplicate_address(&before),
            Ok(_) => None,
        };
        self.report_problems(ProblemSource::Address, Vec::from_iter(problem));

        // The data plane needs the present LAN subnets, which are exempt from the rate of `--uplink`.
        self.apply_uplink();
        if self.options.behind_nat {
            self.refresh_lan_addresses();
        }
        new_sockets.unwrap_or_default()
    }

    /// Gives the data plane this host's LAN addresses. After an error, the next change of an address tries again.
    fn refresh_lan_addresses(&self) {
        let first = self.lock().underlay.vtep;
        if let Ok(addresses) = self.own.run(|| underlay::lan_addresses(&Netlink::open()?, first)) {
            self.dataplane.set_local_addresses(addresses);
        }
    }

    /// Duplicate address detection by ARP (RFC 5227). Returns a problem if another host has this host's address.
    fn detect_duplicate_address(&self, underlay: &HostUnderlay) -> Option<ActiveProblem> {
        let IpAddr::V4(ip) = underlay.vtep else { return None }; // The kernel checks IPv6.
        // Without CAP_NET_RAW, skip the detection.
        let asked = self.own.run(|| Ok(arp::find_address_conflict(&underlay.interface, ip).ok().flatten()));
        Some(codes::address_taken(ip, asked.ok().flatten()?))
    }

    /// Switches from the underlay `before` to the one just `found`, if its address or MTU differs. Returns new control
    /// sockets if a public host's address has changed.
    fn adopt_underlay(&self, before: &HostUnderlay, found: HostUnderlay) -> Result<Option<ControlSockets>, Error> {
        if found == *before {
            return Ok(None);
        }

        let HostUnderlay { vtep, mtu, .. } = found;
        // The address family matters too: an outer IPv6 header is 20 bytes longer.
        let resized = (mtu, vtep.is_ipv6()) != (before.mtu, before.vtep.is_ipv6());
        let bound = self.options.bound_address(vtep);
        let has_moved = vtep != before.vtep;

        // Members know a hidden host by its placeholder address, so only a public host has to move in the cluster.
        let sockets = if !has_moved || self.options.behind_nat {
            if bound != self.options.bound_address(before.vtep) {
                self.rebind(bound)?;
            }
            self.change_nowait(|state| {
                state.node.machine.set_mtu(self.now(), mtu);
                state.set_underlay(found);
            });
            if has_moved {
                // A new address may mean that this VM was cloned, with its keys. `move_to` renews them too.
                self.renew_keys()?;
                self.relays_changed.notify_one();
                tracing::info!(address = %vtep, "this host's address has changed");
            }
            None
        } else {
            Some(self.move_to(found)?)
        };

        if resized {
            tracing::info!(mtu, "the underlay's MTU has changed: updating the containers' interfaces");
            self.resize_interfaces(&|_| true, interface::set_mtu);
        }
        Ok(sockets)
    }

    fn rebind(&self, vtep: IpAddr) -> Result<(), Error> {
        self.dataplane.rebind(vtep).map_err(failed(format!("cannot rebind the VXLAN socket to {vtep}")))?;
        self.keep_vxlan_sockets();
        Ok(())
    }

    /// Gives the fd store the sockets that receive VXLAN.
    pub(super) fn keep_vxlan_sockets(&self) {
        let receivers = self.dataplane.receivers().into_iter().map(|socket| socket as SharedFd);
        let keys = (0..).map(|shard| FdKey::underlay(self.own.id(), shard));
        let descriptors: Vec<_> = keys.zip(receivers).collect();
        self.fd_store.keep(&descriptors);
    }

    /// Lets containers follow the paths that have grown. None shrinks: the search on a path that has narrowed also
    /// rises, from a size far below its result.
    fn grow_interfaces(&self) {
        let grown = std::mem::take(&mut self.lock().grown_networks);
        self.resize_interfaces(&|network| grown.contains(network), interface::raise_mtu);
    }

    /// Calls `resize` with its network's MTU for each interface on the chosen networks. Blocks.
    fn resize_interfaces(
        &self,
        is_chosen: &dyn Fn(&Id) -> bool,
        resize: fn(&Attachment, &EndpointRecord, u16) -> Result<(), Error>,
    ) {
        let attached: Vec<_> = {
            let state = self.lock();
            state.endpoints_here().filter(|e| is_chosen(&e.network)).filter_map(|e| state.attached(&e.id)).collect()
        };
        for (endpoint, attachment, mtu) in attached {
            // Not fatal: the container's oversized packets get an ICMP error.
            if let Err(e) = resize(&attachment, &endpoint, mtu) {
                tracing::warn!(endpoint = endpoint.name, "cannot set the interface's MTU to {mtu}: {e}");
            }
        }
    }

    fn move_to(&self, underlay: HostUnderlay) -> Result<ControlSockets, Error> {
        let vtep = underlay.vtep;
        let _runtime = self.runtime.enter();
        let sockets = ControlSockets::bind(SocketAddr::new(vtep, self.options.gossip_port))?;
        self.rebind(vtep)?;
        self.change_nowait(|state| {
            state.set_underlay(underlay);
            self.start_again(state)
        })?;
        // A new address may mean that this VM was cloned from another's memory snapshot, with its keys.
        self.renew_keys()?;
        tracing::info!(%vtep, "this host's address has changed: the sockets have been rebound");
        Ok(sockets)
    }
}
