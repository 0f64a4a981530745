//! The Compose projects of a seed.

use rand_chacha::ChaCha8Rng;
use rand_core::SeedableRng;
use serde_json::{Value, json};
use support::engines::serve::Protocol;

use crate::seeds::{below, pick};

/// The network that all projects share.
pub(super) const SHARED_NETWORK: &str = "proxy";
/// Docker orders a container's networks by their names. The bridges of the first two projects come before
/// [`SHARED_NETWORK`], and those of the others after it.
const PROJECTS: [&str; 4] = ["blog", "cloud", "shop", "wiki"];
pub(super) const SERVICE_NAMES: [&str; 3] = ["app", "db", "web"];
/// The alias of some links, which is no container's name.
pub(super) const LINK_ALIAS: &str = "upstream";

/// The port of each container's server, for TCP and UDP.
pub(super) const SERVER_PORT: u16 = 80;
const FIRST_HOST_PORT: u16 = 8080;

/// The vxmesh service that one of the [`LABELS`] names.
pub(super) const VXMESH_SERVICE: &str = "site";
/// Each keeps its container off Docker's bridge, and leaves it open to its neighbours.
const LABELS: [(&str, &str); 4] = [
    ("vxmesh.service", VXMESH_SERVICE),
    ("vxmesh.allow", "192.0.2.99"),
    ("vxmesh.deny", "192.0.2.99"),
    ("vxmesh.rate", "100mbit"),
];

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Networks {
    /// The project's own bridge.
    Own,
    Shared,
    Both,
}

/// An entry of a service's `links`.
#[derive(Clone, Copy, Debug)]
struct Link {
    target: &'static str,
    alias: &'static str,
    is_target_on_shared_network: bool,
}

/// A Compose service, with one container.
#[derive(Debug)]
pub(super) struct Service {
    pub(super) project: &'static str,
    pub(super) name: &'static str,
    networks: Networks,
    /// The protocols with which `host_port` is published.
    pub(super) published: &'static [Protocol],
    pub(super) host_port: u16,
    pub(super) is_on_loopback: bool,
    link: Option<Link>,
}

impl Service {
    /// What the container's server answers with. No test looks this name up.
    pub(super) fn hostname(&self) -> String {
        format!("{}-of-{}", self.name, self.project)
    }

    pub(super) fn is_on_shared_network(&self) -> bool {
        self.networks != Networks::Own
    }

    /// Whether Docker gives the container's default route, and so its published ports, to the shared network.
    pub(super) fn has_shared_gateway(&self) -> bool {
        self.networks == Networks::Shared || (self.networks == Networks::Both && SHARED_NETWORK < self.project)
    }

    /// Whether `name` is the alias of its link on the shared network, which the link's target is not on. Docker then
    /// finds nothing, whereas vxmesh goes on as if there were no link.
    pub(super) fn is_dead_link(&self, name: &str) -> bool {
        let link = self.link.filter(|link| !link.is_target_on_shared_network);
        link.is_some_and(|link| name == format!("{}.{SHARED_NETWORK}", link.alias))
    }

    fn definition(&self) -> Value {
        let networks: &[&str] = match self.networks {
            Networks::Own => &["default"],
            Networks::Shared => &[SHARED_NETWORK],
            Networks::Both => &["default", SHARED_NETWORK],
        };
        let address = if self.is_on_loopback { "127.0.0.1:" } else { "" };
        let mapping = format!("{address}{}:{SERVER_PORT}", self.host_port);
        let ports = Vec::from_iter(self.published.iter().map(|protocol| format!("{mapping}/{}", protocol.name())));
        json!({
            "image": "busybox",
            "command": "/serve",
            "volumes": ["/run/serve:/serve:ro"],
            "hostname": self.hostname(),
            "restart": "always",
            "expose": [SERVER_PORT.to_string()],
            "ports": ports,
            "networks": networks,
            "links": Vec::from_iter(self.link.map(|link| format!("{}:{}", link.target, link.alias))),
        })
    }
}

#[derive(Debug)]
pub(super) struct Layout {
    pub(super) projects: Vec<&'static str>,
    pub(super) services: Vec<Service>,
    /// The index of the service that gets the `label`.
    labelled: usize,
    label: (&'static str, &'static str),
}

impl Layout {
    /// Two or three projects with two services each, so at least one name is used twice.
    pub(super) fn of_seed(seed: u64) -> Layout {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed);
        let mut projects = vec![pick(rng, &PROJECTS[..2]), pick(rng, &PROJECTS[2..])];
        if below(rng, 2) == 0 {
            let unused = Vec::from_iter(PROJECTS.into_iter().filter(|project| !projects.contains(project)));
            projects.push(pick(rng, &unused));
        }
        // They come up in this order.
        let first = below(rng, projects.len());
        projects.rotate_left(first);

        let mut services = Vec::new();
        for &project in &projects {
            // The first service is the project's front, which a proxy must reach.
            let front = pick(rng, &[Networks::Shared, Networks::Both, Networks::Both]);
            let back = pick(rng, &[Networks::Own, Networks::Own, Networks::Shared, Networks::Both]);
            let mut names = SERVICE_NAMES.to_vec();
            for networks in [front, back] {
                let name = names.remove(below(rng, names.len()));
                let published = pick::<&'static [Protocol]>(
                    rng,
                    &[&[], &[Protocol::Tcp], &[Protocol::Udp], &[Protocol::Tcp, Protocol::Udp]],
                );
                let host_port = FIRST_HOST_PORT + services.len() as u16;
                let is_on_loopback = below(rng, 4) == 0;
                services.push(Service { project, name, networks, published, host_port, is_on_loopback, link: None });
            }
        }

        let on_shared = Vec::from_iter((0..services.len()).filter(|index| services[*index].is_on_shared_network()));
        let (labelled, label) = (pick(rng, &on_shared), pick(rng, &LABELS));

        // Most fronts link to their project's other service, if the two have a network in common.
        for project in services.chunks_mut(2) {
            let [front, back] = project else { continue };
            let unused = SERVICE_NAMES.into_iter().find(|name| ![front.name, back.name].contains(name));
            let alias = pick(rng, &[Some(back.name), Some(back.name), unused, Some(LINK_ALIAS), None]);
            let is_target_on_shared_network = back.is_on_shared_network();
            if is_target_on_shared_network || front.networks == Networks::Both {
                front.link = alias.map(|alias| Link { target: back.name, alias, is_target_on_shared_network });
            }
        }
        Layout { projects, services, labelled, label }
    }

    pub(super) fn labelled(&self) -> &Service {
        &self.services[self.labelled]
    }

    /// A project's Compose file, as JSON.
    pub(super) fn file(&self, project: &str) -> Value {
        let mut file = json!({ "networks": { SHARED_NETWORK: { "external": true } } });
        for service in self.services.iter().filter(|service| service.project == project) {
            file["services"][service.name] = service.definition();
        }
        file
    }

    /// The file of the labelled service's project, with the label.
    pub(super) fn file_with_label(&self) -> Value {
        let (key, value) = self.label;
        let mut file = self.file(self.labelled().project);
        file["services"][self.labelled().name]["labels"] = json!({ key: value });
        file
    }
}
