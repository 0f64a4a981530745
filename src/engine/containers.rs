//! Attaches and detaches containers through the daemon's API, for the CNI and netavark plug-ins.

use std::fs::File;
use std::net::IpAddr;
use std::os::fd::AsRawFd;

use ipnet::IpNet;
use serde::{Deserialize, Deserializer};
use vxmesh_datapath::core::policy::Labels;

use super::podman;
use super::podman::labels::PluginKind;
use super::settings::EngineSettings;
use crate::api::{self, Holder, Protocol, Sandbox};
use crate::client::Client;
use crate::host::config::destination;
use crate::host::dns::RESOLVER_IP;
use crate::host::sandbox::interface::one_per_family;

pub(super) const RESOLVER_OPTION: &str = "resolver";

/// The address of vxmesh's DNS that an engine writes into a container's resolv.conf.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Resolver {
    Loopback,
    /// For gVisor, whose loopback interface is its own.
    Gateway,
}

impl Resolver {
    pub(super) fn parse(option: Option<&str>) -> Result<Resolver, String> {
        match option {
            None | Some("loopback") => Ok(Resolver::Loopback),
            Some("gateway") => Ok(Resolver::Gateway),
            Some(other) => {
                Err(format!("{other:?} is not a valid value for {RESOLVER_OPTION}: use gateway or loopback"))
            }
        }
    }

    pub(super) fn addresses(self, daemon: &Client, network: &str) -> anyhow::Result<Vec<IpAddr>> {
        if self == Resolver::Loopback {
            return Ok(vec![RESOLVER_IP.into()]);
        }
        // An endpoint on an internal network names no gateway, but DNS is there.
        let network = daemon.network(network)?;
        Ok(one_per_family(network.ipam.config.iter().map(|pool| pool.gateway).collect()))
    }
}

/// The endpoints of this host.
pub(super) fn endpoints(daemon: &Client) -> anyhow::Result<Vec<api::Endpoint>> {
    Ok(daemon.endpoints(&api::EndpointFilter { here: true, ..Default::default() })?)
}

/// Attaches a container. The daemon gets its namespace as a path and as an open descriptor.
pub(super) fn attach(
    daemon: &Client,
    plugin: PluginKind,
    mut request: api::Attach,
    settings: EngineSettings,
    labels: Labels,
) -> anyhow::Result<api::Endpoint> {
    api::Published::check_count(request.published.len())?;

    // The file stays open until the daemon has answered.
    let namespace = match &request.sandbox {
        Sandbox::Netns(path) => File::open(path).ok(),
        _ => None,
    };
    request.descriptor = namespace.as_ref().map(AsRawFd::as_raw_fd);

    let EngineSettings { rules, rate } = settings;
    let mut request = api::AttachWithPolicy { labels, rules, rate, ..request.into() };
    podman::labels::add(daemon, plugin, &mut request)?;
    Ok(daemon.attach_with_policy(&request)?)
}

/// Whether an endpoint is this interface of a container.
pub(super) fn is_of(endpoint: &api::Endpoint, container: &str, ifname: &str) -> bool {
    let same = matches!(&endpoint.holder, Holder::Local { ifname: own, .. } if own == ifname);
    same && endpoint.container.as_deref() == Some(container)
}

/// Removes the endpoint of a container that has ended. Succeeds if the endpoint is gone already.
pub(super) fn detach(daemon: &Client, endpoint: &api::Endpoint) -> anyhow::Result<()> {
    match daemon.detach_exited(&endpoint.id) {
        Err(e) if endpoints(daemon)?.iter().any(|e| e.id == endpoint.id) => Err(e.into()),
        _ => Ok(()),
    }
}

/// The protocol of a published port. Engines write the name in any case.
pub(super) fn protocol(name: &str) -> Option<Protocol> {
    Protocol::named(&name.to_ascii_lowercase())
}

/// Parses `allow-address`: the source addresses that a container may use besides its own, separated by commas or
/// spaces.
pub(super) fn allowed(text: &str) -> Result<Vec<IpNet>, String> {
    text.split([',', ' ']).filter(|part| !part.is_empty()).map(destination).collect()
}

/// Deserializes `null` as an empty list or map. The engines are written in Go, which encodes nil slices and maps as
/// `null`.
pub(super) fn nullable<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(from: D) -> Result<T, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}
