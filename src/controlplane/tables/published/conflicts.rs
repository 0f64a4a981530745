//! Checks new published ports for conflicts, and allocates port numbers.

use std::collections::{BTreeMap, BTreeSet};

use super::owner::PortPublisher;
use super::siblings::repeats_ports;
use crate::compact::CollectBTree;
use crate::tables::{AUTO_PORT_RANGE, EndpointLocation, Id, Protocol, Published, Refusal, Tables};

/// Published ports with their owners, by protocol and number: only ports with the same ones can clash.
type PortsByNumber<'a> = BTreeMap<(Protocol, Option<u16>), Vec<(Option<PortPublisher<'a>>, &'a Published)>>;

fn by_number<'a>(owners: impl Iterator<Item = PortPublisher<'a>>) -> PortsByNumber<'a> {
    let mut all = PortsByNumber::new();
    for owner in owners {
        for port in owner.published() {
            all.entry((port.protocol, port.published)).or_default().push((Some(owner), port));
        }
    }
    all
}

fn already_published(port: &Published, owner: PortPublisher<'_>) -> Refusal {
    let number = port.published.unwrap_or_default();
    let protocol = port.protocol;
    Refusal::Conflict(format!("port {number}/{protocol} is already published by {}: choose another", owner.name()))
}

/// Fails if one of `ports` conflicts with one that is `taken`, or with another of `ports`.
fn check_conflicts<'a>(
    ports: &'a [Published],
    mut taken: PortsByNumber<'a>,
    conflict: fn(&Published, &Published) -> bool,
) -> Result<(), Refusal> {
    // Each new port joins the index with `None` as its owner, which tells a duplicate within `ports` from a clash
    // with a rival.
    for port in ports {
        let same = taken.entry((port.protocol, port.published)).or_default();
        match same.iter().find(|(_, other)| conflict(other, port)) {
            None => same.push((None, port)),
            Some((None, _)) => {
                return Err(Refusal::Invalid(format!(
                    "port {port} is published twice: specify it only once, or unpublish it first"
                )));
            }
            Some((Some(other), _)) => return Err(already_published(port, *other)),
        }
    }
    Ok(())
}

impl Tables {
    /// Chooses missing port numbers of a service, and checks that hosts can open all its ports.
    pub(crate) fn assign_ports(&self, service: &Id, ports: &mut [Published]) -> Result<(), Refusal> {
        self.assign_and_check(ports, |other| other.id() != service)
    }

    /// Chooses missing port numbers of a new container of this host, and checks its ports. Containers of other hosts
    /// may have the same ports.
    pub(crate) fn assign_local_ports(&self, ports: &mut [Published]) -> Result<(), Refusal> {
        self.settle_container_ports(None, ports)
    }

    /// [`Tables::assign_local_ports`] for a container with this id in its engine, which may have the ports on another
    /// network already.
    pub(in crate::tables) fn settle_container_ports(
        &self,
        container: Option<&str>,
        ports: &mut [Published],
    ) -> Result<(), Refusal> {
        let mut siblings: BTreeSet<&Id> = BTreeSet::new();
        for owner in self.publishers() {
            if let PortPublisher::Endpoint(endpoint) = owner
                && repeats_ports(endpoint, container, ports)
            {
                siblings.insert(&endpoint.id);
            }
        }

        let is_rival = |other: &PortPublisher<'_>| !other.is_elsewhere() && !siblings.contains(other.id());
        self.assign_and_check(ports, is_rival)?;
        if ports.is_empty() {
            return Ok(());
        }

        // Ports of `mode=host` never clash, since a scheduler may keep them apart. These are on one host.
        let taken = by_number(self.publishers().filter(|other| is_rival(other) && self.has_container_here(*other)));
        check_conflicts(ports, taken, Published::overlaps)
    }

    /// Whether this host opens the owner's ports of `mode=host`, or will once a backend is ready.
    fn has_container_here(&self, owner: PortPublisher<'_>) -> bool {
        let PortPublisher::Service(service) = owner else { return owner.is_here() };
        let mut backends = service.networks.iter().flat_map(|network| self.backends_on(&service.id, *network));
        backends.any(|backend| backend.holder == EndpointLocation::Here)
    }

    /// Chooses a host port for each of the `ports` to publish that has none, and checks for conflicts. Fails if two of
    /// them clash with each other, or if one clashes with a port that is published already. Only the ports of the
    /// services and endpoints for which `is_rival` holds count, so that a service does not conflict with itself.
    fn assign_and_check(
        &self,
        ports: &mut [Published],
        is_rival: impl Fn(&PortPublisher<'_>) -> bool,
    ) -> Result<(), Refusal> {
        if ports.is_empty() {
            return Ok(());
        }
        Published::check_count(ports.len())?;
        ports.iter().try_for_each(Published::check)?;
        self.choose_ports(ports)?;

        // Index the rivals' ports by protocol and host port. Publishers that use none of these numbers cannot clash,
        // and are skipped.
        let numbers: BTreeSet<Option<u16>> = ports.iter().map(|port| port.published).into_set();
        let candidates =
            self.publishers().filter(|other| other.published().iter().any(|port| numbers.contains(&port.published)));
        let taken = by_number(candidates.filter(is_rival));
        check_conflicts(ports, taken, Published::clashes_with)
    }

    /// Chooses the lowest free numbers for ports that have none.
    fn choose_ports(&self, ports: &mut [Published]) -> Result<(), Refusal> {
        if ports.iter().all(|port| port.published.is_some()) {
            return Ok(());
        }
        let all = self.port_owners().flat_map(|owner| owner.published()).chain(ports.iter());
        let mut taken: BTreeSet<(Protocol, u16)> =
            all.filter_map(|port| Some((port.protocol, port.published?))).into_set();
        let mut numbers = BTreeMap::new();
        for port in ports.iter_mut().filter(|port| port.published.is_none()) {
            let numbers = numbers.entry(port.protocol).or_insert(AUTO_PORT_RANGE);
            let free = numbers.find(|number| taken.insert((port.protocol, *number)));
            port.published = Some(free.ok_or_else(|| {
                Refusal::Conflict(format!(
                    "all ports from {} to {} are already published: specify a port explicitly",
                    AUTO_PORT_RANGE.start(),
                    AUTO_PORT_RANGE.end()
                ))
            })?);
        }
        Ok(())
    }
}
