//! Moves a service's routing mesh ports into a label, and back. The label's bound entries stay in it both ways.

use std::collections::BTreeMap;

use hyper::StatusCode;
use serde_json::{Value, json};
use vxmesh_controlplane::tables::{AUTO_PORT_RANGE, Protocol, Published};

use super::error::ProxyError;
use super::fields::{at, remove_label, set_label};
use super::ingress;
use super::label::{self, BoundNumbers, PUBLISH_LABEL, PUBLISH_LABEL_FORMS, published};

/// Takes the ports of the routing mesh out of a service's specification, and the ports of a label
/// that the user wrote. Bound entries, and ports that dockerd will refuse, stay where they are.
pub(super) fn take_ports(spec: &mut Value) -> Result<Vec<Published>, ProxyError> {
    check_bound_ports(spec)?;
    if spec["EndpointSpec"]["Mode"] == "dnsrr" {
        return Ok(Vec::new());
    }
    if let Some(label) = spec["Labels"].get(PUBLISH_LABEL)
        && ports_in_label(spec).is_none()
    {
        return Err(invalid(format!(
            "the label {PUBLISH_LABEL}={label} contains no valid ports: {PUBLISH_LABEL_FORMS}"
        )));
    }

    let mut taken = take_label(spec).unwrap_or_default();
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

/// Fails if a specification's bound ports could not open, or would be public as well.
fn check_bound_ports(spec: &Value) -> Result<(), ProxyError> {
    let bound = bound_ports(spec);
    if let Some(port) = bound.first()
        && spec["EndpointSpec"]["Mode"] == "dnsrr"
    {
        return Err(invalid(format!(
            "port {port} needs a virtual IP, which the service does not have in dnsrr mode: use --endpoint-mode vip"
        )));
    }

    // Ports of mode `host` count too, since they open at all addresses of a task's host.
    let listed = spec["EndpointSpec"]["Ports"].as_array().into_iter().flatten().filter_map(from_docker_in_any_mode);
    let mut all = listed.chain(ports_in_label(spec).unwrap_or_default());
    let numbers = BoundNumbers::of(&bound);
    match all.find(|port| numbers.is_exposed_by(port)) {
        None => Ok(()),
        Some(Published { published, protocol, .. }) => Err(invalid(format!(
            "port {}/{protocol} has an address in the label {PUBLISH_LABEL}, but is also published on all addresses: \
             remove it from the service's ports, or from the label",
            published.unwrap_or_default()
        ))),
    }
}

/// The ports of a specification's label that have an address or an interface.
pub(super) fn bound_ports(spec: &Value) -> Vec<Published> {
    let mut ports = ports_in_label(spec).unwrap_or_default();
    ports.retain(|port| port.bind.is_some());
    ports
}

/// Adds ports to a specification's label, after [`take_ports`]. Ports without a number get a free one. `services` are
/// all services of the swarm, after [`show`].
pub(super) fn put_label(spec: &mut Value, ports: Vec<Published>, services: &[Value]) -> Result<(), ProxyError> {
    let mut ports = [bound_ports(spec), ports].concat();
    allocate_ports(&mut ports, &spec["Name"], services)?;
    ports.retain(|port| port.bind.is_none());

    let bound = label::bound_entries(spec["Labels"][PUBLISH_LABEL].as_str().unwrap_or_default());
    set_label(spec, PUBLISH_LABEL, label::value(&bound, &ports).into());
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

/// Shows a service as Docker does: the ports of its label as ports, unless they are bound, and no network for them.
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

/// The published ports, each with the name of its service, by protocol and number. Bound ports can share a number.
type PortOwners<'a> = BTreeMap<(Protocol, Option<u16>), Vec<(Published, &'a Value)>>;

/// Gives a host port to each of `ports` that has none, and fails if a given one is published already. `name` is the
/// Swarm service that they are for, and `services` are all that dockerd lists.
fn allocate_ports(ports: &mut [Published], name: &Value, services: &[Value]) -> Result<(), ProxyError> {
    let mut taken = PortOwners::new();
    let mut old_ports = Vec::new();
    for service in services {
        let owner = &service["Spec"]["Name"];
        for port in ports_of(service) {
            if owner == name {
                old_ports.push(port);
            } else {
                taken.entry((port.protocol, port.published)).or_default().push((port, owner));
            }
        }
    }

    // A service keeps a port that another one has too, or neither could be updated. `status` reports the clash.
    for port in &old_ports {
        if let Some(same_number) = taken.get_mut(&(port.protocol, port.published)) {
            same_number.retain(|(other, _)| !other.overlaps(port));
        }
    }

    // The given numbers come first, so that none of them is allocated to another port.
    for port in ports.iter().filter(|port| port.published.is_some()) {
        let same_number = taken.entry((port.protocol, port.published)).or_default();
        if let Some((_, owner)) = same_number.iter().find(|(other, _)| other.overlaps(port)) {
            return Err(conflict(format!(
                "port {}/{} is already published by service {}: choose another",
                port.published.unwrap_or_default(),
                port.protocol,
                owner.as_str().unwrap_or_default()
            )));
        }
        same_number.push((port.clone(), name));
    }

    for port in ports.iter_mut().filter(|port| port.published.is_none()) {
        port.published = free_number(port, &old_ports, &taken)?;
        taken.entry((port.protocol, port.published)).or_default().push((port.clone(), name));
    }
    Ok(())
}

/// A host port for `port`. A service that is deployed again keeps the numbers of its `old_ports`. It does not
/// get that of a bound one, whose clients would take the port for private.
fn free_number(port: &Published, old_ports: &[Published], taken: &PortOwners<'_>) -> Result<Option<u16>, ProxyError> {
    let public = old_ports.iter().filter(|old| old.bind.is_none());
    let same_target = public.filter(|old| (old.protocol, old.target) == (port.protocol, port.target));
    let mut numbers = same_target.map(|old| old.published).chain(AUTO_PORT_RANGE.map(Some));
    let free = numbers.find(|number| taken.get(&(port.protocol, *number)).is_none_or(Vec::is_empty));
    free.ok_or_else(|| {
        conflict("all ports in Docker's automatic range are already published: specify a port explicitly".into())
    })
}

fn conflict(message: String) -> ProxyError {
    ProxyError(StatusCode::CONFLICT, message)
}

fn invalid(message: String) -> ProxyError {
    ProxyError(StatusCode::BAD_REQUEST, message)
}

/// A service's numbered ports of the routing mesh. Those of a new service are only in its specification at first.
fn ports_of(service: &Value) -> impl Iterator<Item = Published> {
    let ports = mesh_ports(&service["Endpoint"]).chain(mesh_ports(&service["Spec"]["EndpointSpec"]));
    ports.filter(|port| port.published.is_some()).chain(bound_ports(&service["Spec"]))
}

fn mesh_ports(endpoint: &Value) -> impl Iterator<Item = Published> {
    endpoint["Ports"].as_array().into_iter().flatten().filter_map(from_docker)
}

/// Reads a port of the routing mesh. Docker takes the names of protocols and modes in any case.
fn from_docker(port: &Value) -> Option<Published> {
    if lower_case(&port["PublishMode"]) == "host" {
        return None;
    }
    from_docker_in_any_mode(port)
}

/// Reads a port's numbers and protocol.
fn from_docker_in_any_mode(port: &Value) -> Option<Published> {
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

/// `None` if the label is missing, or cannot be read.
fn ports_in_label(spec: &Value) -> Option<Vec<Published>> {
    published(spec["Labels"][PUBLISH_LABEL].as_str()?)
}

/// Takes the ports without an address out of the label, and removes the label if it has no others.
fn take_label(spec: &mut Value) -> Option<Vec<Published>> {
    let mut ports = ports_in_label(spec)?;
    ports.retain(|port| port.bind.is_none());

    let bound = label::bound_entries(remove_label(spec, PUBLISH_LABEL)?.as_str()?);
    if !bound.is_empty() {
        set_label(spec, PUBLISH_LABEL, bound.into());
    }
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
