//! Release numbers, by which nodes gate features in a cluster of mixed versions.

use std::fmt;

/// Major and minor version, such as 0.2. Patch releases change no format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release(u32, u32);

impl Release {
    /// The oldest release that forms a cluster with this one, and that a host can go back to. Each release moves it to
    /// its predecessor, and deletes the code that only earlier programs need.
    pub const OLDEST_SUPPORTED: Release = Release(0, 10);
    /// The first release.
    pub const FIRST: Release = Release(0, 1);
    /// The first release whose nodes keep and pass on extensions.
    pub const WITH_EXTENSIONS: Release = Release(0, 2);
    /// The first release whose nodes round a new encrypted network's MTU to whole AES blocks.
    pub const WITH_BLOCK_MTU: Release = Release(0, 3);
    /// The first release whose nodes forget old decisions and the nodes that these have removed.
    pub const WITH_HISTORY_FLOOR: Release = Release(0, 3);
    /// The first release whose voters fill the seat of a lost voter at once.
    pub const WITH_STAND_INS: Release = Release(0, 3);
    /// The first release whose nodes store their tables before they answer a node that leaves.
    pub const WITH_HANDOVER: Release = Release(0, 3);
    /// The first release whose nodes tell their data port, and call back on request.
    pub const WITH_UNDERLAY_QUESTION: Release = Release(0, 3);
    /// The first release whose nodes know workloads, DNS queries, and all conditions of `flows` and `capture`.
    pub const WITH_FLOW_CONDITIONS: Release = Release(0, 3);
    /// The first release whose nodes watch the probes of `explain`, and look into their containers.
    pub const WITH_PROBES: Release = Release(0, 3);
    /// The first release whose nodes are sent TCP segments with partial checksums.
    pub const WITH_PARTIAL_CHECKSUMS: Release = Release(0, 3);
    /// The first release whose nodes keep the members of `vxmesh-ingress` apart.
    pub const WITH_ISOLATED_INGRESS: Release = Release(0, 3);
    /// The first release whose nodes merge concurrent updates of networks and services.
    pub const WITH_EDITS: Release = Release(0, 3);
    /// The first release whose nodes give no new flows to the backends of drained nodes.
    pub const WITH_NODE_DRAIN: Release = Release(0, 3);
    /// The first release whose nodes reach hidden hosts, and relay for them.
    pub const WITH_HIDDEN_HOSTS: Release = Release(0, 3);
    /// The first release whose nodes obey rules.
    pub const WITH_POLICY: Release = Release(0, 3);
    /// The first release whose nodes obey lists of keys instead of tombstones, give each member a share of the
    /// tables, and compare tables by buckets.
    pub const WITH_KEY_LISTS: Release = Release(0, 3);
    /// The first release whose nodes prefer the local backends of a service that asks for it.
    pub const WITH_PREFER_LOCAL: Release = Release(0, 4);
    /// The first release whose nodes announce the swarm that they manage.
    pub const WITH_SWARM_IDS: Release = Release(0, 4);
    /// The first release whose nodes take a range that has arrived before its network.
    pub const WITH_UNASKED_TRANSFERS: Release = Release(0, 4);
    /// The first release whose nodes keep spare VNIs and subnets for the time when no other owner answers.
    pub const WITH_SPARE_RANGES: Release = Release(0, 5);
    /// The first release whose voters give intermittent members no seat.
    pub const WITH_INTERMITTENT_HOSTS: Release = Release(0, 4);
    /// The first release whose nodes read rules for the own host, for a domain in a subnet, and against a domain.
    pub const WITH_HOST_AND_NAME_RULES: Release = Release(0, 4);
    /// The first release whose nodes tell each other of failed syncs and of a failed disk, by datagram.
    pub const WITH_SYMPTOM_REPORTS: Release = Release(0, 5);
    /// Lets clients of a published port in at the target port that a task had before an update of its service.
    pub const WITH_FORMER_TARGETS: Release = Release(0, 5);
    /// The first release whose nodes tell other members their problems.
    pub const WITH_PROBLEM_QUERY: Release = Release(0, 6);
    /// The first release whose nodes report lasting loss to the other end of the path.
    pub const WITH_LOSS_REPORTS: Release = Release(0, 7);
    /// The first release whose nodes report the direct clients of backends.
    pub const WITH_DIRECT_CLIENTS: Release = Release(0, 8);
    /// Uses the cluster's network when Compose creates it again.
    pub const WITH_ADOPTED_NETWORKS: Release = Release(0, 8);
    /// The first release whose nodes close a published port to an address family that ingress rules cannot judge.
    pub const WITH_CLOSED_FAMILIES: Release = Release(0, 10);
    /// The first release whose nodes read an address or an interface in a Swarm service's label `vxmesh.publish`.
    pub const WITH_BOUND_SWARM_PORTS: Release = Release(0, 10);
    /// The first release whose nodes list their Docker containers for another host's readers.
    pub const WITH_CONTAINER_LISTS: Release = Release(0, 10);

    /// Parses a version such as `0.2.0`. Anything unparsable counts as the first release.
    pub fn of(program: &str) -> Release {
        let mut numbers = program.split('.').map_while(|part| part.parse().ok());
        match (numbers.next(), numbers.next()) {
            (Some(major), Some(minor)) => Release(major, minor),
            _ => Release::FIRST,
        }
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_ordered_as_numbers() {
        assert!(Release::of("0.10.1") > Release::of("0.9.0"));
        assert!(Release::of("1.0.0") > Release::of("0.10.0"));
        assert_eq!(Release::of("0.2.0"), Release::of("0.2.7-rc1"));
        assert_eq!(Release::of("0.2.0").to_string(), "0.2");
        for unreadable in ["", "0", "simulated", "x.1", "0.x", "99999999999.1"] {
            assert_eq!(Release::of(unreadable), Release::FIRST, "{unreadable}");
        }
    }
}
