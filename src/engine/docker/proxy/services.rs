//! Moves a service's routing mesh ports into a label, and back.

use std::collections::BTreeMap;

use hyper::StatusCode;
use serde_json::{Value, json};
use vxmesh_controlplane::tables::{AUTO_PORT_RANGE, Protocol, Published};

use super::error::ProxyError;
use super::fields::{at, remove_label, set_label};
use super::ingress;
use super::label::{self, PUBLISH_LABEL, published};

/// Takes the ports of the routing mesh out of a service's specification, and the ports of a label
/// that the user wrote. Ports that dockerd will refuse stay where they are.
pub(super) fn take_ports(spec: &mut Value) -> Result<Vec<Published>, ProxyError> {
    if spec["EndpointSpec"]["Mode"] == "dnsrr" {
        return Ok(Vec::new());
    }
    let mut taken = take_label(spec).unwrap_or_default();
    if let Some(label) = spec["Labels"].get(PUBLISH_LABEL) {
        return Err(ProxyError(
            StatusCode::BAD_REQUEST,
            format!(
                "the label {PUBLISH_LABEL}={label} contains no valid ports: use the form {PUBLISH_LABEL}=8080:80/tcp"
            ),
        ));
    }
    if let Some(Value::Array(ports)) = spec.pointer_mut("/EndpointSpec/Ports") {
        ports.retain(|port| match from_docker(port) {
            Some(port) if !taken.contains(&port) => {
                taken.push(port);
                false
            }
            port => port.is_none(),
        });
    }
    Ok(taken)
}

/// Puts ports into a specification as a label. Ports without a number get a free one. `services`
/// are all services of the swarm, after [`show`].
pub(super) fn put_label(spec: &mut Value, mut ports: Vec<Published>, services: &[Value]) -> Result<(), ProxyError> {
    allocate_ports(&mut ports, &spec["Name"], services)?;
    set_label(spec, PUBLISH_LABEL, label::value(&ports).into());
    Ok(())
}

/// Whether a specification has ports of the routing mesh that dockerd accepts.
pub(super) fn has_mesh_ports(spec: &Value) -> bool {
    spec["EndpointSpec"]["Mode"] != "dnsrr" && mesh_ports(&spec["EndpointSpec"]).next().is_some()
}

/// Checks and numbers the ports that stay with Docker, since Swarm does not know those in labels. `services` are as for
/// [`put_label`].
pub(super) fn number_in_place(spec: &mut Value, services: &[Value]) -> Result<(), ProxyError> {
    let mut numbered: Vec<Published> = mesh_ports(&spec["EndpointSpec"]).collect();
    allocate_ports(&mut numbered, &spec["Name"], services)?;

    // A port that Swarm has numbered stays as it is, so that `service scale` changes nothing else.
    let own = services.iter().filter(|service| service["Spec"]["Name"] == spec["Name"]);
    let stored: Vec<Published> = own.flat_map(|service| mesh_ports(&service["Spec"]["EndpointSpec"])).collect();

    let listed = spec.pointer_mut("/EndpointSpec/Ports").and_then(Value::as_array_mut).into_iter().flatten();
    for ((typed, json), port) in listed.filter_map(|json| Some((from_docker(json)?, json))).zip(numbered) {
        if !stored.contains(&typed) {
            json["PublishedPort"] = port.published.into();
        }
    }
    Ok(())
}

/// Shows a service as Docker does: the ports of its label as ports, and no network for them.
pub(super) fn show(service: &mut Value) {
    for spec in ["Spec", "PreviousSpec"] {
        if let Some(spec) = service.get_mut(spec) {
            ingress::hide(spec);
        }
    }
    if let Some(spec) = service.get_mut("PreviousSpec") {
        let ports = take_label(spec).unwrap_or_default();
        add(spec, &["EndpointSpec", "Ports"], &ports);
    }
    let ports = service.get_mut("Spec").and_then(take_label).unwrap_or_default();
    for path in [&["Spec", "EndpointSpec", "Ports"][..], &["Endpoint", "Spec", "Ports"]] {
        add(service, path, &ports);
    }
    add(service, &["Endpoint", "Ports"], &ports);
}

/// The name of the service that has each port, by protocol and number.
type PortOwners<'a> = BTreeMap<(Protocol, Option<u16>), &'a Value>;

/// Gives a host port to each of `ports` that has none, and fails if a given one is published already. `name` is the
/// Swarm service that they are for, and `services` are all that dockerd lists.
fn allocate_ports(ports: &mut [Published], name: &Value, services: &[Value]) -> Result<(), ProxyError> {
    let mut taken = PortOwners::new();
    let mut old_ports = Vec::new();
    for service in services {
        let owner = &service["Spec"]["Name"];
        if owner == name {
            old_ports.extend(ports_of(service));
        } else {
            taken.extend(ports_of(service).map(|port| ((port.protocol, port.published), owner)));
        }
    }

    // A service keeps a number that another one has too, or neither could be updated. `status` reports the clash.
    for port in &old_ports {
        taken.remove(&(port.protocol, port.published));
    }

    // The given numbers come first, so that none of them is allocated to another port.
    for port in ports.iter().filter(|port| port.published.is_some()) {
        if let Some(owner) = taken.insert((port.protocol, port.published), name) {
            return Err(conflict(format!(
                "port {}/{} is already published by service {}: choose another",
                port.published.unwrap_or_default(),
                port.protocol,
                owner.as_str().unwrap_or_default()
            )));
        }
    }

    for port in ports.iter_mut().filter(|port| port.published.is_none()) {
        port.published = free_number(port, &old_ports, &taken)?;
        taken.insert((port.protocol, port.published), name);
    }
    Ok(())
}

/// A host port for `port`. A service that is deployed again keeps the numbers of its `old_ports`.
fn free_number(port: &Published, old_ports: &[Published], taken: &PortOwners<'_>) -> Result<Option<u16>, ProxyError> {
    let same_target = old_ports.iter().filter(|old| (old.protocol, old.target) == (port.protocol, port.target));
    let mut numbers = same_target.map(|old| old.published).chain(AUTO_PORT_RANGE.map(Some));
    let free = numbers.find(|number| !taken.contains_key(&(port.protocol, *number)));
    free.ok_or_else(|| {
        conflict("all ports in Docker's automatic range are already published: specify a port explicitly".into())
    })
}

fn conflict(message: String) -> ProxyError {
    ProxyError(StatusCode::CONFLICT, message)
}

/// A service's numbered ports of the routing mesh. Those of a new service are only in its specification at first.
fn ports_of(service: &Value) -> impl Iterator<Item = Published> {
    let ports = mesh_ports(&service["Endpoint"]).chain(mesh_ports(&service["Spec"]["EndpointSpec"]));
    ports.filter(|port| port.published.is_some())
}

fn mesh_ports(endpoint: &Value) -> impl Iterator<Item = Published> {
    endpoint["Ports"].as_array().into_iter().flatten().filter_map(from_docker)
}

/// Reads a port of the routing mesh. Docker takes the names of protocols and modes in any case.
fn from_docker(port: &Value) -> Option<Published> {
    if lower_case(&port["PublishMode"]) == "host" {
        return None;
    }

    let published = port_number(&port["PublishedPort"])?;
    let published = if published == 0 { None } else { Some(published) };
    let target = port_number(&port["TargetPort"]).filter(|number| *number != 0)?;
    let protocol = Protocol::named(&lower_case(&port["Protocol"])).unwrap_or_default();
    Some(Published::new(published, target, protocol))
}

/// 0 if the field is missing, and `None` if it is too large.
fn port_number(field: &Value) -> Option<u16> {
    u16::try_from(field.as_u64().unwrap_or_default()).ok()
}

fn lower_case(field: &Value) -> String {
    field.as_str().unwrap_or_default().to_ascii_lowercase()
}

/// A port as Docker has it in services and tasks.
pub(super) fn to_docker(port: &Published) -> Value {
    json!({
        "Protocol": port.protocol,
        "TargetPort": port.target,
        "PublishedPort": port.published,
        "PublishMode": port.mode,
    })
}

/// Removes the label, if it has ports.
fn take_label(spec: &mut Value) -> Option<Vec<Published>> {
    let ports = published(spec["Labels"][PUBLISH_LABEL].as_str()?)?;
    remove_label(spec, PUBLISH_LABEL);
    Some(ports)
}

/// Adds ports to the list at `path`.
fn add(value: &mut Value, path: &[&str], ports: &[Published]) {
    if ports.is_empty() {
        return;
    }
    let ports = ports.iter().map(to_docker);
    match at(value, path) {
        Some(Value::Array(list)) => list.extend(ports),
        Some(list @ Value::Null) => *list = ports.collect(),
        _ => {}
    }
}

#[cfg(test)]
mod tests;
