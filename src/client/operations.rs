//! The typed methods of [`Client`].

use std::time::Duration;

use super::{Client, ClientError, encode, path};
use crate::api;

/// The longest drain. Only the daemon knows how long a service's is.
const LONGEST_DRAIN: Duration = Duration::from_secs(86_400);

/// An object is given by its name, its id, or an unambiguous prefix of its id. No method leaves out a part of its
/// request to suit an older daemon: that gives [`ClientError::Unknown`].
impl Client {
    /// The daemon's state, and this host's problems.
    pub fn status(&self) -> Result<api::StatusWithCodes, ClientError> {
        self.get(&path(&["status"])).map_err(ClientError::of)
    }

    /// The problems of all hosts.
    pub fn cluster_status(&self) -> Result<api::ClusterStatus, ClientError> {
        self.get(&path(&["cluster", "status"])).map_err(ClientError::of)
    }

    /// All networks of the cluster.
    pub fn networks(&self) -> Result<Vec<api::Network>, ClientError> {
        self.get(&path(&["networks"])).map_err(ClientError::of)
    }

    /// One network.
    pub fn network(&self, network: &str) -> Result<api::Network, ClientError> {
        self.get(&path(&["networks", network])).map_err(ClientError::of)
    }

    /// Creates a network on all hosts.
    pub fn create_network(&self, request: &api::NetworkCreate) -> Result<api::Network, ClientError> {
        self.post(&path(&["networks"]), request).map_err(ClientError::of)
    }

    /// Creates a network and its rules in one step, so that no container starts on it without them.
    pub fn create_network_with_rules(
        &self,
        request: &api::NetworkCreate,
        rules: &[api::RuleSpec],
    ) -> Result<api::Network, ClientError> {
        if rules.is_empty() {
            return self.create_network(request);
        }
        let request = api::NetworkWithRules { network: request.clone(), rules: rules.to_vec(), ipv6: false };
        self.post(&path(&["policy", "networks"]), &request).map_err(ClientError::of)
    }

    /// As [`Client::create_network_with_rules`], with both address families.
    pub(crate) fn create_dual_stack_network(
        &self,
        request: &api::NetworkCreate,
        rules: &[api::RuleSpec],
    ) -> Result<api::Network, ClientError> {
        let request = api::NetworkWithRules { network: request.clone(), rules: rules.to_vec(), ipv6: true };
        self.post(&path(&["policy", "networks"]), &request).map_err(ClientError::of)
    }

    /// Adds subnets to a network, or changes its labels.
    pub fn update_network(&self, network: &str, request: &api::NetworkUpdate) -> Result<api::Network, ClientError> {
        self.post(&path(&["networks", network, "update"]), request).map_err(ClientError::of)
    }

    /// Removes a network that is not in use.
    pub fn remove_network(&self, network: &str) -> Result<(), ClientError> {
        self.delete(&path(&["networks", network])).map_err(ClientError::of)
    }

    /// Removes all unused networks.
    pub fn prune_networks(&self) -> Result<api::Pruned, ClientError> {
        self.ask(&path(&["networks", "prune"])).map_err(ClientError::of)
    }

    /// The endpoints that pass a filter. The default passes all whose hosts answer.
    pub fn endpoints(&self, filter: &api::EndpointFilter) -> Result<Vec<api::Endpoint>, ClientError> {
        let api::EndpointFilter { network, netns, here, away } = filter;
        let parameters = [
            ("network", network.as_deref()),
            ("netns", netns.as_deref()),
            ("here", here.then_some("true")),
            ("away", away.then_some("true")),
        ];
        self.get(&with_query(&["endpoints"], &parameters)).map_err(ClientError::of)
    }

    /// One endpoint, on any host.
    pub fn endpoint(&self, endpoint: &str) -> Result<api::EndpointDetails, ClientError> {
        self.get(&path(&["endpoints", endpoint])).map_err(ClientError::of)
    }

    /// Gives a container of this host an interface on a network.
    pub fn attach(&self, request: &api::Attach) -> Result<api::Endpoint, ClientError> {
        self.post(&path(&["endpoints"]), request).map_err(ClientError::of)
    }

    /// As [`Client::attach`], with labels, rules and rates that apply from the first packet.
    pub fn attach_with_policy(&self, request: &api::AttachWithPolicy) -> Result<api::Endpoint, ClientError> {
        if request.is_plain() {
            return self.attach(&request.endpoint);
        }
        self.post(&path(&["policy", "endpoints"]), request).map_err(ClientError::of)
    }

    /// Removes an endpoint. A backend drains first, for at most `drain_seconds`, or else its service's timeout.
    pub fn detach(&self, endpoint: &str, drain_seconds: Option<u32>) -> Result<(), ClientError> {
        self.delete_in_time(&detach_route(endpoint, drain_seconds), LONGEST_DRAIN).map_err(ClientError::of)
    }

    /// Removes the endpoint of a container that has exited, without a drain and with the usual timeout.
    pub(crate) fn detach_exited(&self, endpoint: &str) -> Result<(), ClientError> {
        self.delete(&detach_route(endpoint, Some(0))).map_err(ClientError::of)
    }

    /// All services of the cluster.
    pub fn services(&self) -> Result<Vec<api::ServiceDetails>, ClientError> {
        self.get(&path(&["services"])).map_err(ClientError::of)
    }

    /// One service, with its backends.
    pub fn service(&self, service: &str) -> Result<api::ServiceDetails, ClientError> {
        self.get(&path(&["services", service])).map_err(ClientError::of)
    }

    /// Creates a service. `into()` makes the request from an [`api::ServiceCreate`].
    pub fn create_service(&self, request: &api::ServiceCreateDetails) -> Result<api::ServiceDetails, ClientError> {
        self.post(&path(&["services"]), request).map_err(ClientError::of)
    }

    /// Changes a service. `into()` makes the request from an [`api::ServiceUpdate`].
    pub fn update_service(
        &self,
        service: &str,
        request: &api::ServiceUpdateDetails,
    ) -> Result<api::ServiceDetails, ClientError> {
        self.post(&path(&["services", service, "update"]), request).map_err(ClientError::of)
    }

    /// Removes a service and its rules. Its backends stay attached, and the result's notes say what is now open.
    pub fn remove_service(&self, service: &str) -> Result<api::PolicyChanged, ClientError> {
        self.delete_with_answer(&with_query(&["services", service], &[("notes", Some("true"))]))
            .map_err(ClientError::of)
    }

    /// All rules, or those for a subject such as `network:blue`.
    pub fn rules(&self, subject: Option<&str>) -> Result<api::Policy, ClientError> {
        self.get(&with_query(&["policy"], &[("subject", subject)])).map_err(ClientError::of)
    }

    /// Adds, removes or replaces rules.
    pub fn change_rules(&self, request: &api::PolicyChange) -> Result<api::PolicyChanged, ClientError> {
        self.post(&path(&["policy"]), request).map_err(ClientError::of)
    }

    /// Whether the rules would let a connection pass.
    pub fn check_rules(&self, request: &api::PolicyCheck) -> Result<api::PolicyDecision, ClientError> {
        self.post(&path(&["policy", "check"]), request).map_err(ClientError::of)
    }

    /// The targets that a subject's containers have connected to.
    pub fn suggest_rules(&self, subject: &str) -> Result<api::PolicySuggestions, ClientError> {
        self.get(&with_query(&["policy", "suggestions"], &[("subject", Some(subject))])).map_err(ClientError::of)
    }

    /// All hosts of the cluster.
    pub fn nodes(&self) -> Result<Vec<api::NodeDetails>, ClientError> {
        self.get(&path(&["nodes"])).map_err(ClientError::of)
    }

    /// One host.
    pub fn node(&self, node: &str) -> Result<api::NodeDetails, ClientError> {
        self.get(&path(&["nodes", node])).map_err(ClientError::of)
    }

    /// Changes a host's availability, without waiting for connections.
    pub fn update_node(&self, node: &str, request: &api::NodeUpdate) -> Result<api::Node, ClientError> {
        self.post(&path(&["nodes", node, "update"]), request).map_err(ClientError::of)
    }

    /// Takes containers out of rotation, and waits for their requests.
    pub fn drain_containers(&self, request: &api::ContainerDrain) -> Result<api::DrainedContainers, ClientError> {
        let drain = request.drain.map_or(LONGEST_DRAIN, |seconds| Duration::from_secs(seconds.into()));
        self.post_in_time(&path(&["containers", "drain"]), request, drain).map_err(ClientError::of)
    }

    /// Puts drained containers back into rotation. Returns their names.
    pub fn undrain_containers(&self, request: &api::ContainerUndrain) -> Result<Vec<String>, ClientError> {
        self.post(&path(&["containers", "undrain"]), request).map_err(ClientError::of)
    }

    /// Drains a host, and waits for the connections to its backends.
    pub fn drain_node(&self, node: &str, request: &api::NodeDrain) -> Result<api::DrainedNodeDetails, ClientError> {
        let drain = request.drain.map_or(LONGEST_DRAIN, |seconds| Duration::from_secs(seconds.into()));
        self.post_in_time(&path(&["nodes", node, "drain"]), request, drain).map_err(ClientError::of)
    }

    /// Removes lost hosts from the cluster, by one vote.
    pub fn remove_nodes(&self, nodes: &[impl AsRef<str>]) -> Result<(), ClientError> {
        let list: Vec<String> = nodes.iter().map(|node| encode(node.as_ref())).collect();
        self.delete(&format!("{}/{}", path(&["nodes"]), list.join(","))).map_err(ClientError::of)
    }
}

fn detach_route(endpoint: &str, drain_seconds: Option<u32>) -> String {
    let drain = drain_seconds.map(|seconds| seconds.to_string());
    with_query(&["endpoints", endpoint], &[("drain", drain.as_deref())])
}

/// A path with a query. Leaves out the parameters without a value.
fn with_query(segments: &[&str], parameters: &[(&str, Option<&str>)]) -> String {
    let given = parameters.iter().filter_map(|&(name, value)| Some(format!("{name}={}", encode(value?))));
    let query = Vec::from_iter(given).join("&");
    if query.is_empty() { path(segments) } else { format!("{}?{query}", path(segments)) }
}

#[cfg(test)]
mod tests {
    use std::io::{self, BufRead, BufReader, Write};
    use std::os::unix::net::{UnixListener, UnixStream};

    use hyper::Method;

    use super::*;

    /// Answers as a daemon of another version that has no networks, and no route for rules.
    fn answer(mut stream: &UnixStream) -> io::Result<u64> {
        let mut request = String::new();
        BufReader::new(stream).read_line(&mut request)?;
        let (status, body) = match request.split(' ').nth(1) {
            Some("/v1/status") => (200, r#"{"version": "0.0.1"}"#),
            Some("/v1/endpoints") => (404, r#"{"message": "there is no network", "code": "not_found"}"#),
            _ => (404, r#"{"message": "there is nothing at this path", "code": "unknown_request"}"#),
        };
        write!(stream, "HTTP/1.1 {status} \r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
        io::copy(&mut stream, &mut io::sink())
    }

    #[test]
    fn each_way_to_fail_has_its_variant() {
        let directory = tempfile::tempdir().unwrap();
        let client = Client::new(directory.path().join("vxmesh.sock")).unwrap();
        assert!(matches!(client.networks(), Err(ClientError::Unreachable(_))));

        let listener = UnixListener::bind(client.socket()).unwrap();
        let timed_out = client.call_with_timeout(Duration::ZERO, Method::GET, "/v1/nodes", Default::default());
        assert!(matches!(timed_out.map_err(ClientError::of), Err(ClientError::Unanswered(_))));

        std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| _ = answer(&stream)));
        let mut request = api::AttachWithPolicy::default();
        assert_eq!(client.attach_with_policy(&request).unwrap_err().code(), Some(api::ErrorCode::NotFound));
        request.rate = api::Bandwidth::new("1mbit".parse().ok(), None);
        assert!(matches!(client.attach_with_policy(&request), Err(ClientError::Unknown(_))));
        assert!(matches!(client.status(), Err(ClientError::Unanswered(_))));
    }
}
