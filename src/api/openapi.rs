//! Generates `docs/reference/openapi.json` from the API's types, and checks it against the router.
//!
//! The types derive `JsonSchema` only with the feature `testing`, so the binary carries none of this.

use std::collections::BTreeSet;
use std::{env, fs};

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Value, json};

use super::*;

/// One operation of the document.
struct Operation<'a> {
    schemas: &'a mut SchemaGenerator,
    json: &'a mut Value,
}

impl Operation<'_> {
    fn content<T: JsonSchema>(&mut self) -> Value {
        json!({ "application/json": { "schema": self.schemas.subschema_for::<T>() } })
    }

    fn parameter(&mut self, parameter: Value) {
        self.json["parameters"].as_array_mut().unwrap().push(parameter);
    }

    /// Each field of `T` is a parameter.
    fn query<T: JsonSchema>(mut self) -> Self {
        let fields = T::json_schema(self.schemas).to_value()["properties"].take();
        for (name, schema) in fields.as_object().unwrap() {
            self.parameter(json!({ "name": name, "in": "query", "schema": schema }));
        }
        self
    }

    fn takes<T: JsonSchema>(mut self) -> Self {
        self.json["requestBody"] = json!({ "required": true, "content": self.content::<T>() });
        self
    }

    fn returns<T: JsonSchema>(mut self) {
        let content = self.content::<T>();
        self.json["responses"]["200"] = json!({ "description": "OK", "content": content });
    }

    fn creates<T: JsonSchema>(mut self) {
        let content = self.content::<T>();
        self.json["responses"]["201"] = json!({ "description": "Created", "content": content });
    }

    fn may_return_nothing(self) -> Self {
        self.json["responses"]["204"] = json!({ "description": "No Content" });
        self
    }

    fn returns_nothing(self) {
        self.may_return_nothing();
    }

    fn returns_text(self) {
        let content = json!({ "text/plain": { "schema": { "type": "string" } } });
        self.json["responses"]["200"] = json!({ "description": "OK", "content": content });
    }
}

struct OpenApi {
    schemas: SchemaGenerator,
    paths: Value,
}

impl OpenApi {
    fn add(&mut self, route: &str, summary: &str) -> Operation<'_> {
        let (method, path) = route.split_once(' ').unwrap();
        let names = path.split('/').filter_map(|part| part.strip_circumfix('{', '}'));
        let parameter = |name| json!({ "name": name, "in": "path", "required": true, "schema": { "type": "string" } });
        let json = &mut self.paths[path][method.to_lowercase()];
        *json = json!({
            "summary": summary,
            "parameters": names.map(parameter).collect::<Vec<_>>(),
            "responses": { "default": { "$ref": "#/components/responses/Error" } },
        });
        Operation { schemas: &mut self.schemas, json }
    }
}

#[derive(JsonSchema)]
#[expect(dead_code, reason = "only the schema is used")]
struct EventsQuery {
    /// Only events after the one with this id. If there is none yet, the request long-polls for some seconds.
    after: Option<u64>,
}

#[derive(JsonSchema)]
#[expect(dead_code, reason = "only the schema is used")]
struct DetachQuery {
    /// The drain timeout of a backend, in seconds; the service's if not given.
    drain: Option<u32>,
}

#[derive(JsonSchema)]
#[expect(dead_code, reason = "only the schema is used")]
struct RemovalQuery {
    /// Return status 200, and report what removing the service's rules now allows.
    notes: Option<bool>,
}

/// Describes each route of the daemon's HTTP API in the OpenAPI document. `query` gives the type of the URL's
/// parameters, `takes` that of the request body, and `returns` (200) or `creates` (201) that of the response body.
#[rustfmt::skip] // a table
fn add_routes(api: &mut OpenApi) {
    api.add("GET /metrics", "Metrics for Prometheus").returns_text();
    api.add("GET /v1/status", "The daemon's state and problems").returns::<StatusDetails>();
    api.add("GET /v1/events", "This host's events").query::<EventsQuery>().returns::<Vec<Event>>();

    api.add("GET /v1/networks", "List networks").returns::<Vec<Network>>();
    api.add("POST /v1/networks", "Create a network").takes::<NetworkCreate>().creates::<Network>();
    api.add("POST /v1/networks/prune", "Remove unused networks").returns::<Pruned>();
    api.add("GET /v1/networks/{network}", "Inspect a network").returns::<Network>();
    api.add("DELETE /v1/networks/{network}", "Remove a network").returns_nothing();
    api.add("POST /v1/networks/{network}/update", "Change a network").takes::<NetworkUpdate>().returns::<Network>();
    api.add("POST /v1/networks/{network}/verify", "Test a network's encryption")
        .takes::<Verify>().returns::<Verification>();
    api.add("GET /v1/networks/{network}/vteps", "List foreign VTEPs").returns::<Vec<IpAddr>>();
    api.add("PUT /v1/networks/{network}/vteps/{ip}", "Add a foreign VTEP").returns_nothing();
    api.add("DELETE /v1/networks/{network}/vteps/{ip}", "Remove a foreign VTEP").returns_nothing();

    api.add("GET /v1/endpoints", "List endpoints").query::<EndpointFilter>().returns::<Vec<Endpoint>>();
    api.add("POST /v1/endpoints", "Attach a container or a VM").takes::<Attach>().creates::<Endpoint>();
    api.add("GET /v1/endpoints/{endpoint}", "Inspect an endpoint").returns::<EndpointDetails>();
    api.add("DELETE /v1/endpoints/{endpoint}", "Detach an endpoint").query::<DetachQuery>().returns_nothing();
    api.add("GET /v1/endpoints/{endpoint}/ping", "Ping an endpoint").returns::<EndpointPing>();
    api.add("POST /v1/endpoints/{endpoint}/hosts", "Register /etc/hosts names for domain rules")
        .takes::<StaticHosts>().returns_nothing();
    api.add("POST /v1/endpoints/{endpoint}/flush", "List undelivered outbound data before a detach")
        .returns::<Vec<ConnectionBacklog>>();
    api.add("POST /v1/endpoints/{endpoint}/capture", "Capture frames; root only")
        .takes::<CapturePoll>().returns::<CaptureBatch>();
    api.add("POST /v1/containers/drain", "Take containers out of rotation and wait for their requests to finish")
        .takes::<ContainerDrain>().returns::<DrainedContainers>();
    api.add("POST /v1/containers/undrain", "Put drained containers back into rotation; returns their names")
        .takes::<ContainerUndrain>().returns::<Vec<String>>();

    api.add("GET /v1/traffic", "Traffic for all containers").query::<TrafficQuery>().returns::<TrafficReport>();
    api.add("GET /v1/flows", "Connections on all hosts").query::<FlowQuery>().returns::<FlowList>();
    api.add("GET /v1/dns/queries", "DNS queries from all containers").query::<FlowQuery>().returns::<DnsQueryList>();
    api.add("GET /v1/names/{name}", "Resolve a container or service name to an endpoint").returns::<ChosenEndpoint>();
    api.add("POST /v1/explain", "Test the path to a destination").takes::<Explain>().returns::<Explanation>();
    api.add("POST /v1/explain/ingress", "Test a published port on each host")
        .takes::<ExplainIngress>().returns::<Explanation>();

    api.add("GET /v1/services", "List services").returns::<Vec<ServiceDetails>>();
    api.add("POST /v1/services", "Create a service").takes::<ServiceCreateDetails>().creates::<ServiceDetails>();
    api.add("GET /v1/services/{service}", "Inspect a service").returns::<ServiceDetails>();
    api.add("DELETE /v1/services/{service}", "Remove a service")
        .query::<RemovalQuery>().may_return_nothing().returns::<PolicyChanged>();
    api.add("POST /v1/services/{service}/update", "Change a service")
        .takes::<ServiceUpdateDetails>()
        .returns::<ServiceDetails>();

    api.add("GET /v1/policy", "List rules").query::<PolicyFilter>().returns::<Policy>();
    api.add("POST /v1/policy", "Add and remove rules").takes::<PolicyChange>().returns::<PolicyChanged>();
    api.add("POST /v1/policy/check", "Check whether a connection is allowed")
        .takes::<PolicyCheck>().returns::<PolicyDecision>();
    api.add("GET /v1/policy/suggestions", "The targets that a subject has connected to")
        .query::<PolicyFilter>().returns::<PolicySuggestions>();
    api.add("GET /v1/policy/labels", "Endpoint labels, by endpoint id")
        .returns::<BTreeMap<String, BTreeMap<String, String>>>();
    api.add("POST /v1/policy/networks", "Create a network with rules").takes::<NetworkWithRules>().creates::<Network>();
    api.add("POST /v1/policy/endpoints", "Attach a container with labels and rules")
        .takes::<AttachWithPolicy>().creates::<Endpoint>();

    api.add("GET /v1/manifest", "Export networks, services and rules").returns::<ManifestExport>();
    api.add("POST /v1/manifest/check", "Validate a manifest and preview its changes")
        .takes::<ManifestRequest>().returns::<ManifestOutcome>();
    api.add("POST /v1/manifest/apply", "Apply a manifest").takes::<ManifestRequest>().returns::<ManifestOutcome>();
    api.add("GET /v1/config", "The configuration in effect").returns::<std::collections::BTreeMap<String, Value>>();

    api.add("GET /v1/cluster", "Inspect the cluster").returns::<Cluster>();
    api.add("GET /v1/cluster/status", "Problems on all hosts").returns::<ClusterStatus>();
    api.add("POST /v1/cluster/init", "Set up a cluster").takes::<ClusterInit>().returns::<Cluster>();
    api.add("GET /v1/cluster/token", "The join token").returns::<Token>();
    api.add("POST /v1/cluster/token/rotate", "Replace the join token").returns::<Token>();
    api.add("POST /v1/cluster/key/rotate", "Replace the control traffic key").returns::<Cluster>();
    api.add("POST /v1/cluster/join", "Join a cluster").takes::<ClusterJoin>().returns::<Joined>();
    api.add("POST /v1/cluster/invite", "Admit a waiting host").takes::<ClusterInvite>().returns::<Joined>();
    api.add("POST /v1/cluster/leave", "Leave the cluster").takes::<ClusterLeave>().returns_nothing();
    api.add("POST /v1/cluster/recover", "Remove all unreachable hosts without voting; returns their names")
        .returns::<Vec<String>>();

    api.add("GET /v1/nodes", "List hosts").returns::<Vec<NodeDetails>>();
    api.add("GET /v1/nodes/{node}", "Inspect a host").returns::<NodeDetails>();
    api.add("DELETE /v1/nodes/{node}", "Remove hosts, given as a comma-separated list").returns_nothing();
    api.add("POST /v1/nodes/{node}/update", "Change a host's availability").takes::<NodeUpdate>().returns::<Node>();
    api.add("POST /v1/nodes/{node}/drain", "Drain a host and wait for connections to finish")
        .takes::<NodeDrain>().returns::<DrainedNodeDetails>();
    api.add("GET /v1/nodes/{node}/ping", "Test the ports and the path MTU to a host").returns::<PingDetails>();
    api.add("GET /v1/nodes/{node}/events", "Another host's events").query::<EventsQuery>().returns::<Vec<Event>>();
}

/// Generates the OpenAPI description of the daemon's HTTP API, which a test compares with the file in the reference.
fn document() -> Value {
    let settings =
        SchemaSettings::draft2020_12().with(|settings| settings.definitions_path = "/components/schemas".into());
    let mut api = OpenApi { schemas: settings.into_generator(), paths: json!({}) };
    add_routes(&mut api);
    let error = json!({ "application/json": { "schema": api.schemas.subschema_for::<ErrorDetails>() } });

    // The daemon sends each problem with its code (`StatusWithCodes`), which the schema derived from `StatusDetails`
    // does not show. Correct that schema.
    let problem = api.schemas.subschema_for::<ProblemDetails>();
    let mut schemas = api.schemas.take_definitions(true);
    schemas["StatusDetails"]["properties"]["problems"]["items"] = problem.to_value();

    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "vxmesh",
            "version": "1",
            "description": format!(
                "The daemon's API, served on the Unix socket {DEFAULT_SOCKET}. Paths identify a network, endpoint, \
                 service or host by name, id or unique id prefix."
            ),
        },
        "paths": api.paths,
        "components": {
            "responses": { "Error": { "description": "A 4xx or 5xx status", "content": error } },
            "schemas": schemas,
        },
    })
}

mod schemas {
    use super::*;

    #[test]
    fn the_reference_is_up_to_date() {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/openapi.json");
        let generated = serde_json::to_string_pretty(&document()).unwrap() + "\n";
        if env::var_os("VXMESH_UPDATE_DOCS").is_some() {
            fs::write(file, &generated).unwrap();
        }
        assert!(
            fs::read_to_string(file).is_ok_and(|committed| committed == generated),
            "{file} is out of date: run `VXMESH_UPDATE_DOCS=1 tests/quick --lib --test docs -- reference`"
        );
    }

    /// Reads the router's source, since axum cannot list its routes.
    #[test]
    fn the_reference_has_the_routes_of_the_router() {
        let document = document();
        let mut served = BTreeSet::new();
        for route in include_str!("../daemon/server/mod.rs").split(".route(").skip(1) {
            let (path, rest) = route.trim_start()[1..].split_once('"').unwrap();
            let handlers = rest.split(".fallback(").next().unwrap();
            let methods = ["get", "post", "put", "patch", "delete"].into_iter();
            let methods = methods.filter(|method| handlers.contains(&format!("{method}(")));
            served.extend(methods.map(|method| (path, method)));
        }
        let described = document["paths"].as_object().unwrap().iter().flat_map(|(path, methods)| {
            methods.as_object().unwrap().keys().map(move |method| (path.as_str(), method.as_str()))
        });
        assert_eq!(described.collect::<BTreeSet<_>>(), served);
    }
}
