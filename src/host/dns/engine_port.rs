//! The firewall rules in a Docker container that lead its queries to us. Under rules about names, they also close the
//! port of Docker's own resolver: any process can find it in /proc/net/udp, and dockerd asks upstream from the host.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use arc_swap::ArcSwapOption;
use vxmesh_controlplane::node::{NamespaceId, Sandbox};

use super::address::OtherPorts;
use super::iptables;
use crate::host::error::Error;
use crate::host::net::nftables::Nftables;
use crate::host::sandbox::netns;

/// Our ports at 127.0.0.11: for UDP, and for TCP.
pub(super) type ResolverPorts = [u16; 2];

/// The firewall rules of one sandbox.
#[derive(Debug)]
pub(super) struct EngineRedirect {
    pub(super) sandbox: Sandbox,
    pub(super) identity: NamespaceId,
    ports: ResolverPorts,
    /// `None` after [`EngineRedirect::withdraw`]. Locked during changes.
    installed: Mutex<Option<OtherPorts>>,
    /// Whether the daemon serves Docker's API in this sandbox. It takes effect with [`EngineRedirect::set_closed`].
    pub(super) has_api: AtomicBool,
    /// Whether the engine's port should be closed as of the last change, also if that has failed. For tasks, which must
    /// not wait for the lock.
    is_closed: AtomicBool,
    failure: ArcSwapOption<String>,
}

impl EngineRedirect {
    /// Takes charge of the rules that [`install`] has made.
    pub(super) fn new(sandbox: Sandbox, identity: NamespaceId, ports: ResolverPorts, closed: bool) -> EngineRedirect {
        let installed = Mutex::new(Some(other_ports(closed, false)));
        let has_api = AtomicBool::new(false);
        let is_closed = AtomicBool::new(closed);
        EngineRedirect { sandbox, identity, ports, installed, has_api, is_closed, failure: ArcSwapOption::empty() }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.failure.load().as_deref().cloned()
    }

    /// Closes or opens the engine's port, as `is_wanted` says once other changes are done. Blocks.
    pub(super) fn set_closed(&self, is_wanted: impl FnOnce() -> bool) {
        let mut installed = self.installed();
        let closed = is_wanted();
        let wanted = other_ports(closed, self.has_api.load(Ordering::Acquire));
        let ports = self.ports;

        let mut failure = None;
        if let Some(old) = installed.filter(|old| *old != wanted) {
            let is_closing = old == OtherPorts::Open;
            let changed = self.in_sandbox(|| match Nftables::in_use()? {
                Some(nftables) => nftables.dnat_to(ports, wanted),
                None if is_closing && install_by_nftables(ports, wanted).is_ok() => Ok(()),
                None => iptables::filter(ports, wanted),
            });
            match changed {
                Ok(()) => *installed = Some(wanted),
                Err(e) if is_closing => {
                    failure = Some(format!("Docker's resolver can be used to bypass name-based rules: {e}"))
                }
                Err(e) if closed => failure = Some(format!("cannot open or close the port of Docker's API: {e}")),
                Err(e) => {
                    failure = Some(format!("Docker's resolver is still blocked, so external names do not resolve: {e}"))
                }
            }
        }

        self.failure.store(failure.map(Into::into));
        self.is_closed.store(closed, Ordering::Release);
    }

    /// Gives the queries back to the engine, for good. The container may go on running, on other networks. Blocks.
    pub(super) fn withdraw(&self) {
        let mut installed = self.installed();
        let was_closed = installed.take().is_some_and(|others| others != OtherPorts::Open);
        if let Err(e) = self.in_sandbox(|| withdraw(self.ports, was_closed)) {
            tracing::warn!("cannot remove the DNAT rule for DNS, so DNS may fail in a detached container: {e}");
        }
    }

    fn in_sandbox(&self, work: impl FnOnce() -> Result<(), Error> + Send) -> Result<(), Error> {
        netns::find(&self.sandbox, self.identity)?.map_or(Ok(()), |namespace| namespace.run(work))
    }

    fn installed(&self) -> MutexGuard<'_, Option<OtherPorts>> {
        self.installed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn other_ports(is_closed: bool, has_api: bool) -> OtherPorts {
    match (is_closed, has_api) {
        (false, _) => OtherPorts::Open,
        (true, false) => OtherPorts::Closed,
        (true, true) => OtherPorts::ClosedExceptApi,
    }
}

/// Redirects a sandbox's DNS queries to our `ports`. If `closed`, also blocks the way to Docker's own resolver. If the
/// ports `are_inherited` from an earlier daemon, its iptables rules may still be right, and are then left alone.
/// Call this on a thread in the sandbox's namespace.
pub(super) fn install(ports: ResolverPorts, are_inherited: bool, closed: bool) -> Result<(), Error> {
    let others = other_ports(closed, false);
    if let Some(nftables) = Nftables::in_use()? {
        return nftables.dnat_to(ports, others);
    }
    if (closed || Nftables::has_only_engines_iptables_rule()) && install_by_nftables(ports, others).is_ok() {
        return Ok(());
    }

    // Each call of iptables is a process, and after a restart all later sandboxes wait for it. A new container's rules
    // are not listed first, because its first queries would get past us meanwhile.
    let had_rules = if are_inherited && iptables::has_dnat_to(ports)? {
        true
    } else {
        iptables::check_engine()?;
        iptables::dnat_to(ports)?
    };
    match closed {
        true => iptables::filter(ports, others),
        // This fails without a filter table, in which no earlier daemon can have left anything.
        false if had_rules => iptables::filter(ports, others).or(Ok(())),
        false => Ok(()),
    }
}

/// Redirects, and filters the other ports. It needs no process, and works before the engine has its own rules,
/// whichever firewall they are for. Call this on a thread in the sandbox's namespace.
pub(super) fn install_by_nftables(ports: ResolverPorts, others: OtherPorts) -> Result<(), Error> {
    Nftables::open()?.dnat_to(ports, others)
}

fn withdraw(ports: ResolverPorts, was_closed: bool) -> Result<(), Error> {
    match Nftables::in_use()? {
        Some(nftables) if nftables.is_of_engine()? || Nftables::has_only_engines_iptables_rule() => {
            return nftables.withdraw();
        }
        // Rules in iptables may date from before the container had rules about names.
        Some(nftables) => nftables.withdraw()?,
        None if was_closed => iptables::filter(ports, OtherPorts::Open)?,
        None => {}
    }
    iptables::withdraw()
}
