//! What `status` says about the clients of published ports whose containers lack the client's address family.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{Id, ListenSocket, PortRange, Published, PublishedPortState, Tables, listed};
use vxmesh_datapath::core::family::IpFamily;

use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::shared::policy_view::closed_to;

/// The services and containers concerned, by the family that they lack.
type OwnersByFamily = BTreeMap<IpFamily, BTreeSet<Id>>;

/// The published ports of this host, sorted by what becomes of the clients of a family that their containers lack.
#[derive(Clone, Debug, Default)]
pub(super) struct OtherFamilyPorts {
    /// Rules have closed the family, and clients can use the other.
    half_closed: OwnersByFamily,
    /// Rules have closed the only family by which clients can reach the port here.
    closed: BTreeMap<(IpFamily, Id), Vec<Published>>,
}

impl OtherFamilyPorts {
    /// `reachable` are the addresses at which other machines can call this host.
    pub(super) fn find<'a>(
        port_states: impl Iterator<Item = &'a PublishedPortState> + Clone,
        reachable: &[IpAddr],
    ) -> OtherFamilyPorts {
        // A socket for all addresses has no clients on a host without an address of its family.
        let families = reachable.iter().copied().map(IpFamily::of).into_set();
        let has_clients = |socket: &ListenSocket| match socket.at.ip() {
            ip if ip.is_unspecified() => families.contains(&socket.family()),
            ip => !ip.is_loopback(),
        };

        // An owner may publish one number twice, at an address of each family.
        let number = |state: &PublishedPortState| (state.owner, state.port.protocol, state.port.published);
        let mut open_numbers = BTreeSet::new();
        let mut ports = OtherFamilyPorts::default();
        for state in port_states.clone() {
            if state.bindings.iter().flatten().any(|(socket, _)| has_clients(socket)) {
                open_numbers.insert(number(state));
            }
        }

        for state in port_states {
            let Some(closed) = state.closed_by_rules.iter().find(|socket| has_clients(socket)) else { continue };
            if open_numbers.contains(&number(state)) {
                ports.half_closed.entry(closed.family()).or_default().insert(state.owner);
            } else {
                ports.closed.entry((closed.family(), state.owner)).or_default().push(state.port.clone());
            }
        }
        ports
    }

    pub(super) fn problems(&self, tables: &Tables) -> Vec<ActiveProblem> {
        let mut problems = Vec::new();
        for ((family, owner), ports) in &self.closed {
            let Some(user) = tables.publisher_name(owner) else { continue };
            let ports = listed(PortRange::join(ports.iter().cloned()).iter().map(PortRange::to_string));
            problems.push(codes::port_closed_by_rules(user, ports, family));
        }
        problems
    }

    pub(super) fn notes(&self, tables: &Tables) -> Vec<String> {
        let mut notes = Vec::new();
        for (family, owners) in &self.half_closed {
            notes.push(format!(
                "the published ports of {} are {}: to admit them, use a dual-stack network",
                names_of(tables, owners),
                closed_to(*family)
            ));
        }
        notes
    }
}

fn names_of(tables: &Tables, owners: &BTreeSet<Id>) -> String {
    listed(owners.iter().filter_map(|owner| tables.publisher_name(owner)))
}
