//! The gateway endpoint: the one that the engine picks for a container's default route. The container's published ports
//! go there too, because replies to external clients leave by that route.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::thread;
use std::time::{Duration, Instant};

use vxmesh_controlplane::tables::{Id, LocalPorts, Protocol, Published};

use crate::daemon::Control;
use crate::host::error::Error;
use crate::host::process::bindings;
use crate::host::storage::store::ENGINE_STATE;

const MACVLAN_GATEWAYS_KEY: &str = "macvlan_gateways";
/// How long to retry a port that is in use: the edge process may not yet have closed it for its previous container.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const PORT_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A request to publish a container's port on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPortRequest {
    /// The mapping, without its host port.
    pub port: Published,
    /// The range of host ports. The first free one is taken.
    pub numbers: RangeInclusive<u16>,
}

impl Control {
    /// Records that an endpoint has its container's default route, and publishes the container's ports. Fails if a port
    /// is taken.
    pub(crate) fn open_gateway(&self, id: &Id, wanted: &[HostPortRequest]) -> Result<(), Error> {
        // IPv4 and IPv6 may have different gateway endpoints. Publish the ports only once.
        let wanted = if self.lock().node.container_publishes(id) { &[] } else { wanted };
        let until = Instant::now() + PORT_RELEASE_TIMEOUT;
        loop {
            let opened = self
                .allocate_host_ports(wanted)
                .and_then(|ports| self.change(|state| Ok(state.node.open_gateway(self.now(), id, ports)?)));
            match opened {
                Err(Error::Refused(_)) if Instant::now() < until => thread::sleep(PORT_RETRY_INTERVAL),
                opened => return opened.map(|()| self.edge.reconcile()),
            }
        }
    }

    /// Records that an endpoint no longer has its container's default route, and unpublishes its ports.
    pub(crate) fn close_gateway(&self, id: &Id) -> Result<(), Error> {
        self.change(|state| {
            state.node.close_gateway(self.now(), id);
            Ok(())
        })?;
        self.edge.reconcile();
        Ok(())
    }

    /// What [`Control::keep_macvlan_gateways`] has stored.
    pub(crate) fn macvlan_gateways(&self) -> Result<BTreeSet<String>, Error> {
        let mut rows = self.store.all::<BTreeSet<String>>(ENGINE_STATE)?.into_iter();
        Ok(rows.find(|(key, _)| key == MACVLAN_GATEWAYS_KEY).map(|(_, texts)| texts).unwrap_or_default())
    }

    /// Stores which plain containers have vxmesh as their gateway. `latest` runs inside the transaction, so that an
    /// earlier caller's set cannot replace a later one's.
    pub(crate) fn keep_macvlan_gateways(&self, latest: &dyn Fn() -> BTreeSet<String>) -> Result<(), Error> {
        self.store.commit(|changes| changes.put(ENGINE_STATE, MACVLAN_GATEWAYS_KEY, &latest()))
    }

    fn allocate_host_ports(&self, wanted: &[HostPortRequest]) -> Result<Vec<Published>, Error> {
        let udp = wanted.iter().filter(|request| request.port.protocol == Protocol::Udp);
        let udp_ranges: Vec<_> = udp.map(|request| &request.numbers).collect();

        // The data plane may be using one of these as a source port.
        self.dataplane.vacate_ports(&|port| udp_ranges.iter().any(|range| range.contains(&port)));

        // So may a container, whose flows end by this. Of a range, another port will do.
        let single = udp_ranges.iter().filter(|range| range.start() == range.end());
        let single: Vec<u16> = single.map(|range| *range.start()).collect();
        self.edge.vacate_udp_ports(&single);

        let mut here = self.lock().node.tables.local_ports();
        wanted.iter().map(|wanted| wanted.take_from(&mut here)).collect()
    }
}

impl HostPortRequest {
    /// Chooses the host port for a container's published port: the first free one of the range. Adds it to `here`, so
    /// that the container's next port does not get the same. The error says why the last one is not free.
    fn take_from(&self, here: &mut LocalPorts) -> Result<Published, Error> {
        let first = *self.numbers.start();
        let last = *self.numbers.end();

        let mut why = String::new();
        for number in first..=last {
            let port = Published { published: Some(number), ..self.port.clone() };
            let tried = match here.holder(&port) {
                Some(holder) => Err(format!("it is in use by {holder}")),
                // vxmesh itself has the port open, for a container of another host, so a trial bind would fail.
                None if first == last && here.leads_elsewhere(&port) => Ok(()),
                // Only the last error is shown, so only it needs to name the process that has the port.
                None => bindings::try_out(&port, number == last),
            };
            match tried {
                Ok(()) => {
                    here.add(&port, "the same container");
                    return Ok(port);
                }
                Err(reason) => why = reason,
            }
        }

        let protocol = self.port.protocol;
        Err(Error::conflict(match first == last {
            // Scripts look for Docker's own words.
            true => format!(
                "port is already allocated, or cannot be opened: {first}/{protocol}: {why}; publish another port"
            ),
            false => format!("no port in {first}-{last}/{protocol} is free ({last}: {why}): publish a wider range"),
        }))
    }
}
