//! Handles dockerd's calls to the network driver (`NetworkDriver.*` of libnetwork's remote driver protocol).

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::Uri;
use axum::response::Response;
use ipnet::IpNet;
use serde_json::{Value, json};
use vxmesh_controlplane::node::NeighbourEffect;
use vxmesh_controlplane::tables::{AddressAllocator, Id, NetworkRecord, NewNetwork, Refusal};
use vxmesh_datapath::core::limits::abridge::abridge;
use vxmesh_datapath::wire::mac::Mac;

use super::bridge::{BridgeDecision, JoinFacts};
use super::messages::{self, read};
use super::replies::{self, DriverScope};
use crate::daemon::endpoints::engine::EngineEndpoint;
use crate::daemon::endpoints::engine::bridge_subnet::{GATEWAY_BRIDGE, SubnetMarkers};
use crate::engine::docker::ids;
use crate::engine::docker::ids::DockerNetworkId;
use crate::engine::docker::networks::options;
use crate::engine::docker::paths::root_of_dockerd;
use crate::engine::docker::state::{DockerDriver, provide_network};
use crate::host::Error;
use crate::host::error::failed;
use crate::host::kernel::bridging;
use crate::host::thread_pools::blocking;

/// How long CreateNetwork waits for gossip to bring a network from the Swarm leader.
const NETWORK_GOSSIP_TIMEOUT: Duration = Duration::from_secs(8);
/// The limit of endpoints between CreateEndpoint and Join.
const MAX_UNJOINED_ENDPOINTS: usize = 4096;

/// Docker's default bridge. It is missing if the kernel has no bridge support, or dockerd's configuration disables it.
const DOCKER_BRIDGE: &str = "docker0";

type DriverHandlerState = State<(Arc<DockerDriver>, DriverScope)>;

pub(crate) fn router(docker: Arc<DockerDriver>, scope: DriverScope) -> Router {
    Router::new().fallback(call).layer(DefaultBodyLimit::max(replies::MAX_PLUGIN_CALL_SIZE)).with_state((docker, scope))
}

async fn call(State((docker, scope)): DriverHandlerState, uri: Uri, body: Bytes) -> Response {
    let path = uri.path().trim_start_matches('/').to_owned();
    let answer = {
        let path = path.clone();
        blocking(move || docker.answer(scope, &path, &body)).await
    };
    let answer = answer.unwrap_or_else(|e| {
        tracing::warn!("{}", abridge(&format!("refused the Docker request {path}: {e}")));
        replies::refusal(&e.to_string())
    });
    replies::respond(answer.to_string())
}

impl DockerDriver {
    /// Handles one call of Docker's network and IPAM plug-in protocol, and returns the JSON reply. `path` is the call's
    /// name, such as `NetworkDriver.Join`. May block the thread.
    ///
    /// `scope` says whether the call came to the driver for Swarm's networks, or to that for a standalone dockerd's
    /// (`Host`), whose networks are called plain.
    fn answer(&self, scope: DriverScope, path: &str, body: &[u8]) -> Result<Value, Error> {
        // The calls that dockerd makes at its start concern no network, and have fixed replies.
        if let Some(reply) = replies::constant(scope, path) {
            return Ok(reply);
        }

        let done = match path {
            _ if path.starts_with("IpamDriver.") => return self.answer_ipam(path, body),
            "NetworkDriver.AllocateNetwork" => return Ok(self.allocate_network(&read(body)?)),
            "NetworkDriver.CreateEndpoint" => return self.create_endpoint(&read(body)?),
            "NetworkDriver.Join" => return self.join(scope, &read(body)?),
            "NetworkDriver.EndpointOperInfo" => return self.operational_info(&read(body)?),

            // The other calls have an empty reply.
            "NetworkDriver.FreeNetwork" => self.free_network(&read(body)?),
            "NetworkDriver.CreateNetwork" if scope == DriverScope::Host => self.create_plain_network(&read(body)?),
            "NetworkDriver.DeleteNetwork" if scope == DriverScope::Host => self.delete_plain_network(&read(body)?),
            "NetworkDriver.CreateNetwork" => self.create_network(&read(body)?),
            "NetworkDriver.DeleteNetwork" => self.delete_network(&read(body)?),
            "NetworkDriver.Leave" | "NetworkDriver.DeleteEndpoint" => self.leave(scope, &read(body)?),
            "NetworkDriver.ProgramExternalConnectivity" => self.open_gateway(&read(body)?),
            "NetworkDriver.RevokeExternalConnectivity" => self.close_gateway(&read(body)?),
            _ => Err(Refusal::NotFound(format!("vxmesh does not support the call {path:?}")).into()),
        };
        done.map(|()| json!({}))
    }

    /// Called on the Swarm leader, once for all hosts. The call carries neither the name nor `--internal`, so the
    /// network stays internal until Swarm's list of networks says otherwise.
    fn allocate_network(&self, network: &messages::DriverNetworkRequest) -> Value {
        self.known().freed.remove(&network.id);
        let request = network.request(network.id.to_string(), AddressAllocator::Engine);
        let new = NewNetwork { internal: true, ..request };
        let mut reply = replies::allocated(network);
        if let Err(why) = provide_network(&self.control, &network.id, new) {
            reply["Options"][options::REFUSED_OPTION] = json!(why.to_string());
        }
        self.swarm_changed.notify_one();
        reply
    }

    fn free_network(&self, network: &messages::DriverNetworkRequest) -> Result<(), Error> {
        // First of all: `provide_listed_network` looks for networks that come back later.
        self.known().freed.insert(network.id.clone());
        if let Some(id) = self.find_network(&network.id) {
            self.control.drop_network(&id)?;
        }
        Ok(())
    }

    /// dockerd calls this on each host before the network's first container there. Swarm prints no
    /// error here, so [`DockerDriver::join`] reports an unknown network.
    fn create_network(&self, network: &messages::DriverNetworkRequest) -> Result<(), Error> {
        let mut until = Instant::now();
        match network.options().remove(options::REFUSED_OPTION) {
            Some(why) => drop(self.known().refused.insert(network.id.clone(), why)),
            None => until += NETWORK_GOSSIP_TIMEOUT,
        }
        let id = loop {
            match self.find_network(&network.id) {
                Some(id) => break id,
                None if Instant::now() > until => return Ok(()),
                None => thread::sleep(Duration::from_millis(20)),
            }
        };
        self.control.revise_network(&id, |record| record.internal = network.internal())?;
        self.remember_network(&network.id, id)
    }

    fn delete_network(&self, network: &messages::DriverNetworkRequest) -> Result<(), Error> {
        self.known().refused.remove(&network.id);
        self.forget_network(&network.id)
    }

    fn create_endpoint(&self, endpoint: &messages::DriverEndpointRequest) -> Result<Value, Error> {
        let mut interface = endpoint.interface.clone().unwrap_or_default();
        interface.allowed = endpoint.allowed().map_err(Error::invalid)?;
        interface.settings = endpoint.settings().map_err(Error::invalid)?;
        let mut reply = json!({ "Interface": {} });
        if interface.mac().is_none()
            && let Some(mac) = self.derive_mac(endpoint, &interface.addresses())
        {
            interface.mac_address = mac.to_string();
            reply["Interface"]["MacAddress"] = json!(interface.mac_address);
        }

        let mut known = self.known();
        if known.created.len() >= MAX_UNJOINED_ENDPOINTS {
            known.created.pop_first();
        }
        known.created.insert(endpoint.id.clone(), interface);
        Ok(reply)
    }

    /// A free MAC for a new endpoint. The one that goes with its address can be taken: an updater such as Watchtower
    /// copies a container's MAC, and the copy may get another address.
    fn derive_mac(&self, endpoint: &messages::DriverEndpointRequest, addresses: &[IpAddr]) -> Option<Mac> {
        let usual = Mac::for_ip(*addresses.first()?);
        // Join reports an unknown network.
        let Some(network) = self.find_network(&endpoint.network).and_then(|id| self.control.known_network(&id)) else {
            return Some(usual);
        };
        let unjoined: Vec<Mac> = self.known().created.values().filter_map(|interface| interface.mac()).collect();
        let id = ids::endpoint(&endpoint.id);
        Some(self.control.read_node(|node, _| node.tables.derived_mac(&network, addresses, &id, &unjoined)))
    }

    /// dockerd calls this for the endpoint that gets the container's default route.
    fn open_gateway(&self, endpoint: &messages::DriverEndpointRequest) -> Result<(), Error> {
        let id = ids::endpoint(&endpoint.id);
        if !self.control.has_engine_bridge(&id) {
            self.control.open_gateway(&id, &endpoint.published())?;
        }
        Ok(())
    }

    fn close_gateway(&self, endpoint: &messages::DriverEndpointRequest) -> Result<(), Error> {
        let id = ids::endpoint(&endpoint.id);
        // Beside the bridge, the default route for IPv6 is the daemon's, and stays.
        if !self.control.has_engine_bridge(&id) {
            self.control.close_gateway(&id)?;
        }
        Ok(())
    }

    /// EndpointOperInfo, to which vxmesh has nothing to say. But dockerd calls it whenever it has connected the
    /// container to a network of any driver, and since Docker 28 the container's process waits for the answer.
    fn operational_info(&self, endpoint: &messages::DriverEndpointRequest) -> Result<Value, Error> {
        self.control.guard_bridges_of(&ids::endpoint(&endpoint.id))?;
        Ok(json!({ "Value": {} }))
    }

    /// Join: creates an endpoint's interface, and tells dockerd its name, gateways and routes.
    fn join(&self, scope: DriverScope, endpoint: &messages::DriverEndpointRequest) -> Result<Value, Error> {
        let plug = self.joining_endpoint(scope, endpoint)?;
        let plugged = self.control.plug_in(&plug)?;
        let may_create_bridge =
            plug.engine_bridge && !plugged.gateways.is_empty() && !self.control.has_interface(GATEWAY_BRIDGE);
        let markers = may_create_bridge.then(|| SubnetMarkers::add(self.control.clone()));
        self.record_interface_later(plug.id, markers);

        let mut answer = json!({
            "InterfaceName": { "SrcName": plugged.ifname, "DstPrefix": "eth" },
        });
        // Without a gateway from the driver, dockerd adds its own bridge, unless that is disabled too.
        if plugged.gateways.is_empty() {
            answer["DisableGatewayService"] = json!(true);
        } else if !plug.engine_bridge {
            for gateway in &plugged.gateways {
                let field = if gateway.is_ipv4() { "Gateway" } else { "GatewayIPv6" };
                answer[field] = json!(gateway);
            }
        }

        if scope == DriverScope::Host {
            answer["StaticRoutes"] = plugged.routes.iter().map(static_route).collect();
        }
        Ok(answer)
    }

    /// Builds the endpoint to attach when dockerd calls Join for a container. Its addresses and settings come from the
    /// earlier CreateEndpoint call, whose record this uses up.
    fn joining_endpoint(
        &self,
        scope: DriverScope,
        endpoint: &messages::DriverEndpointRequest,
    ) -> Result<EngineEndpoint, Error> {
        let network = self.network_to_join(scope, &endpoint.network)?;
        let interface = self.take_created_interface(&endpoint.id)?;
        let sandbox = self.sandbox(&endpoint.sandbox_key);

        let mut facts = self.join_facts(scope, &endpoint.network, &network, &interface, &sandbox)?;
        facts.outranks_macvlan =
            facts.decide_bridge().is_given() && !network.internal && self.outranks_macvlan(endpoint, &sandbox);
        let bridge = facts.decide_bridge();
        if bridge == BridgeDecision::WithheldForSettings {
            self.refuse_if_taken_for_plain(&sandbox, &network)?;
        }

        let addresses = interface.addresses();
        if scope == DriverScope::Swarm {
            // Refuse IPv6, since Swarm would assign the same address on several hosts.
            addresses.iter().copied().try_for_each(options::check_family)?;
        }

        Ok(EngineEndpoint {
            id: ids::endpoint(&endpoint.id),
            network: network.id,
            pauses_bridges: facts.must_await_labels() && self.may_start_on_bridge(&sandbox),
            sandbox,
            mac: interface.mac(),
            addresses,
            allowed: interface.allowed.clone(),
            engine_bridge: bridge.is_given(),
            // An internal network has no gateway, so Docker adds no bridge for it in any case.
            neighbour_effect: if network.internal { NeighbourEffect::None } else { bridge.neighbour_effect() },
            rules: interface.settings.rules,
            rate: interface.settings.rate,
            awaits_labels: facts.must_await_labels(),
        })
    }

    /// Finds out what Join can know about its container. Asking dockerd takes time, so a fact that cannot change the
    /// outcome is not looked up. Blocks.
    fn join_facts(
        &self,
        scope: DriverScope,
        docker_id: &DockerNetworkId,
        network: &NetworkRecord,
        interface: &messages::DriverEndpointInterface,
        sandbox: &Path,
    ) -> Result<JoinFacts, Error> {
        let mut facts = JoinFacts {
            is_swarm_network: scope == DriverScope::Swarm,
            // The probe comes first. DNS needs its result too, and after Join dockerd no longer waits for us.
            host_lacks_bridges: bridging::missing_part().is_some() || !self.control.has_interface(DOCKER_BRIDGE),
            some_rule_selects_by_label: self.control.has_label_rules(),
            network_has_rules: self.control.network_has_rules(&network.id),
            container_has_settings: !interface.settings.is_empty() || self.control.must_avoid_engine_bridge(sandbox),
            ..JoinFacts::default()
        };
        if facts.some_rule_selects_by_label {
            return Ok(facts);
        }

        // Also without the bridge, the neighbours decide whether the container waits for its labels.
        let docker_offers_bridge = !facts.is_swarm_network && !facts.host_lacks_bridges;
        facts.some_candidate_has_settings = self.control.awaits_description(&network.id)
            || self.expects_restricted_container(docker_id, &network.name, docker_offers_bridge);
        if facts.container_has_settings || facts.network_has_rules || facts.is_swarm_network {
            return Ok(facts);
        }

        facts.is_identified_as_plain = facts.some_candidate_has_settings && self.is_plain_sandbox(sandbox, &network.id);
        facts.overlaps_bridge = docker_offers_bridge && self.control.overlaps_bridge(network, GATEWAY_BRIDGE)?;
        Ok(facts)
    }

    fn network_to_join(&self, scope: DriverScope, docker_id: &DockerNetworkId) -> Result<NetworkRecord, Error> {
        let network = match scope {
            DriverScope::Host => self.network_for_container(docker_id)?,
            DriverScope::Swarm => self.find_network(docker_id).and_then(|id| self.control.known_network(&id)),
        };
        network.ok_or_else(|| match self.known().refused.get(docker_id) {
            Some(why) => Error::invalid(format!("vxmesh refused this network: {why}")),
            None => unknown(docker_id),
        })
    }

    fn take_created_interface(&self, endpoint: &str) -> Result<messages::DriverEndpointInterface, Error> {
        let interface = self.known().created.remove(endpoint);
        interface.ok_or_else(|| {
            Error::from(Refusal::NotFound(format!(
                "vxmesh was restarted while container interface {endpoint:.12} was being created: start the container \
                 again"
            )))
        })
    }

    /// Records the interface, on a new thread, once dockerd has moved it into the container. `markers` are kept until
    /// the container has its default route, and so its bridge.
    fn record_interface_later(&self, id: Id, markers: Option<SubnetMarkers>) {
        let control = self.control.clone();
        let spawned = thread::Builder::new().name("docker".to_owned()).spawn(move || {
            if let Err(e) = control.note_interface(&id) {
                let endpoint = control.endpoint(&id.to_string()).map(|endpoint| endpoint.name);
                tracing::warn!(endpoint = endpoint.ok(), "cannot record the container's interface: {e}");
            }
            drop(markers);
        });
        if let Err(e) = spawned {
            tracing::warn!("{}", failed("cannot start a thread")(e));
        }
    }

    /// The future path of a container's network namespace. dockerd creates it after Join, possibly in its own mount
    /// namespace.
    fn sandbox(&self, key: &str) -> PathBuf {
        // /var/run is an absolute symlink, which would resolve outside dockerd's root.
        let key = key.strip_prefix("/var").filter(|key| key.starts_with("/run/")).unwrap_or(key);
        root_of_dockerd(self.api.socket()).join(key.trim_start_matches('/'))
    }

    /// Handles Leave and DeleteEndpoint. After a crash, dockerd calls only DeleteEndpoint.
    fn leave(&self, scope: DriverScope, endpoint: &messages::DriverEndpointRequest) -> Result<(), Error> {
        self.known().created.remove(&endpoint.id);
        let id = ids::endpoint(&endpoint.id);
        // Swarm has an IPAM driver of its own.
        if scope == DriverScope::Host {
            let addresses = self.control.read_node(|node, _| Some(node.tables.get_endpoint(&id)?.addresses.clone()));
            self.known().left_addresses.extend(addresses.into_iter().flatten());
        }
        self.control.unplug_endpoint(&id)
    }
}

/// A route in the reply to Join. Type 0 has a next hop.
fn static_route((to, via): &(IpNet, IpAddr)) -> Value {
    json!({ "Destination": to, "RouteType": 0, "NextHop": via })
}

fn unknown(network: &DockerNetworkId) -> Error {
    Refusal::NotFound(format!(
        "Docker network {network} is not in this host's vxmesh cluster: run `vxmesh node ls` to check that this host \
         is in the same cluster as the Swarm managers"
    ))
    .into()
}

#[cfg(test)]
mod tests;
