//! The ports that a container engine itself publishes on this host, as Docker does for its bridges.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::Protocol;

use super::store::{ENGINE_STATE, Store};
use crate::host::error::Error;

const ENGINE_PORTS_KEY: &str = "ports";

/// An unspecified address stands for all of its family.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EnginePorts(pub(crate) BTreeSet<(SocketAddr, Protocol)>);

impl EnginePorts {
    pub(crate) fn load(store: &Store) -> Result<EnginePorts, Error> {
        let stored = store.all::<BTreeSet<String>>(ENGINE_STATE)?.into_iter();
        let texts = stored.filter(|(key, _)| key == ENGINE_PORTS_KEY).flat_map(|(_, texts)| texts);
        let ports = texts.filter_map(|text| {
            let (at, protocol) = text.split_once('/')?;
            Some((at.parse().ok()?, Protocol::named(protocol)?))
        });
        Ok(EnginePorts(ports.into_set()))
    }

    /// As strings, because each value of this table is read as a list of them.
    pub(crate) fn save(&self, store: &Store) -> Result<(), Error> {
        let texts = self.0.iter().map(|(at, protocol)| format!("{at}/{protocol}")).into_set();
        store.commit(|changes| changes.put(ENGINE_STATE, ENGINE_PORTS_KEY, &texts))
    }

    /// The ports at one address of the host, each with its IP protocol.
    pub(crate) fn at(&self, ip: IpAddr) -> impl Iterator<Item = (SocketAddr, u8)> {
        let ports = self
            .0
            .iter()
            .filter(move |(at, _)| at.ip() == ip || (at.ip().is_unspecified() && at.is_ipv4() == ip.is_ipv4()));
        ports.map(move |(at, protocol)| (SocketAddr::new(ip, at.port()), protocol.number()))
    }
}
