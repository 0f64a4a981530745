//! Refuses networks that the cluster would not take, and wrong rules and rates among labels. dockerd tells the driver
//! of these only after its answer to the client.

use std::collections::BTreeMap;

use hyper::StatusCode;
use ipnet::IpNet;
use serde_json::Value;
use vxmesh_controlplane::tables;

use super::error::ProxyError;
use crate::engine::docker::ids::SWARM_DRIVER;
use crate::engine::docker::networks::options::{check_auxiliary, check_family, check_ipv6_option, translate};
use crate::engine::settings::{self, EngineSettings, SettingSource};

/// Checks a network that is about to be created.
pub(super) fn check(network: &Value) -> Result<(), ProxyError> {
    settings::check_network_labels(labels(network).keys()).map_err(refused)?;
    // The standalone driver checks the rest itself, in time for dockerd's answer. Other drivers are not ours.
    if network["Driver"] != SWARM_DRIVER {
        return Ok(());
    }
    let mut options = serde_json::from_value(network["Options"].clone()).unwrap_or_default();
    let mut subnets = network["IPAM"]["Config"].as_array().into_iter().flatten();
    // Swarm's networks have no IPv6 subnets.
    check_ipv6_option(&options, &[])
        // Only for its validation of the options.
        .and_then(|()| translate(&mut options))
        .and_then(|_| subnets.try_for_each(check_subnet))
        .map_err(|why| ProxyError(StatusCode::BAD_REQUEST, why.to_string()))
}

/// Checks a container that is about to be created.
pub(super) fn check_container(container: &Value) -> Result<(), ProxyError> {
    EngineSettings::read(SettingSource::Label, settings::pairs(&labels(container))).map(drop).map_err(refused)
}

pub(super) fn check_service(spec: &Value) -> Result<(), ProxyError> {
    settings::check_service_labels(labels(spec).keys()).map_err(|why| refused(format!("the service {why}")))?;
    check_container(&spec["TaskTemplate"]["ContainerSpec"])
}

fn labels(object: &Value) -> BTreeMap<String, String> {
    serde_json::from_value(object["Labels"].clone()).unwrap_or_default()
}

fn refused(why: String) -> ProxyError {
    ProxyError(StatusCode::BAD_REQUEST, why)
}

/// With every driver, Swarm forgets auxiliary addresses, and since Docker 29 cannot allocate a subnet of IPv6.
fn check_subnet(subnet: &Value) -> Result<(), tables::Refusal> {
    let range = ["IPRange", "Subnet"].into_iter().find_map(|field| subnet[field].as_str()?.parse::<IpNet>().ok());
    let Some(range) = range else { return Ok(()) };
    check_family(range.addr())?;
    let named = subnet["AuxiliaryAddresses"].as_object().into_iter().flatten();
    let mut addresses = named.filter_map(|(name, ip)| Some((name, ip.as_str()?.parse().ok()?)));
    addresses.try_for_each(|(name, ip)| check_auxiliary(name, ip, range))
}
