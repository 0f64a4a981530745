//! This host's address may change, by another lease or another network. The daemon follows with its
//! sockets and its node's entry.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::pending;
use futures_util::{Stream, StreamExt};
use rtnetlink::MulticastGroup::{Ipv4Ifaddr, Ipv6Ifaddr};
use tokio::time::{sleep, timeout};

use super::Control;
use super::cluster::driver::{self, Sockets};
use super::state::State;
use crate::core::tables;
use crate::host::arp;
use crate::host::error::{Error, failed};
use crate::host::netlink::Netlink;
use crate::host::underlay::{self, Underlay};

/// How long to wait after the kernel's first message, because an address changes in several steps.
const PAUSE: Duration = Duration::from_millis(100);
/// The time between two checks while something is wrong.
const RETRY: Duration = Duration::from_secs(1);

/// Runs the control traffic, and moves it when this host's address changes.
pub(super) async fn run(control: Arc<Control>, sockets: Sockets) {
    let mut driving = tokio::spawn(driver::run(control.clone(), sockets));
    let mut messages = None;
    loop {
        if messages.is_none()
            && let Ok((connection, _, heard)) =
                rtnetlink::new_multicast_connection(&[Ipv4Ifaddr, Ipv6Ifaddr])
        {
            tokio::spawn(connection);
            messages = Some(heard);
        }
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
            if messages.is_none() || control.lock().may_have_lost_address() {
                break;
            }
        }
        sleep(PAUSE).await;
        while messages.as_mut().is_some_and(|messages| messages.try_recv().is_ok()) {}
    }
}

/// Waits for a message of the kernel. The messages end if the kernel had to leave some out.
async fn changed(messages: &mut Option<impl Stream + Unpin>) {
    let Some(heard) = messages else { return pending().await };
    if heard.next().await.is_none() {
        *messages = None;
    }
}

impl State {
    /// Whether no other host answers, or this host was found to have no address of its own.
    fn may_have_lost_address(&self) -> bool {
        let machine = &self.host.machine;
        let is_alone = machine.replica().members().count() > 1 && machine.up().is_empty();
        is_alone || self.problems.address.is_some()
    }
}

impl Control {
    /// Looks for this host's address. Returns the sockets of the control traffic if the address is
    /// another one. Blocks.
    fn follow_address(&self) -> Option<Sockets> {
        let (before, suspicious) = {
            let state = self.lock();
            (state.underlay.clone(), state.may_have_lost_address())
        };
        let advertise = self.options.advertise.as_deref();
        let found = self.own.run(|| underlay::follow(&Netlink::open()?, &before, advertise));
        let moved = found
            .and_then(|found| (found.vtep != before.vtep).then(|| self.move_to(found)).transpose());
        let problem = match &moved {
            Err(e) => Some(format!("other hosts cannot reach this one: {e}")),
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

    fn move_to(&self, underlay: Underlay) -> Result<Sockets, Error> {
        let Underlay { vtep, mtu, .. } = underlay;
        let _runtime = self.runtime.enter();
        let sockets = Sockets::bind(SocketAddr::new(vtep, self.options.gossip_port))?;
        self.dataplane.rebind(vtep).map_err(failed("the data port cannot be moved"))?;
        self.take_in(|state| {
            state.host.tables.set_underlay(tables::Underlay { vtep, mtu });
            (state.underlay, state.host.stale) = (underlay, true);
            self.start_again(state)
        })?;
        // A virtual machine gets another address when it starts from another one's memory.
        self.renew_keys()?;
        tracing::info!(%vtep, "this host has another address, and follows");
        Ok(sockets)
    }
}
