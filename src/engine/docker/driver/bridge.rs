//! Decides who gets Docker's bridge: the second interface on `docker_gwbridge`, which then carries a container's egress
//! and published ports.
//!
//! A container with rules or a rate must not have it, because it could bypass them there. Nor must a service's backend,
//! whose replies to the clients of a published port would leave there. All others should, so that they work as on any
//! Docker network. The difficulty is that dockerd's Join, which decides it, does not say which container it is for.

use vxmesh_controlplane::node::NeighbourEffect;

/// What is known when a container joins a network. *Settings* are rules, a rate limit or a service.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct JoinFacts {
    /// Replies to the clients of a Swarm service would leave through the bridge.
    pub(crate) is_swarm_network: bool,
    /// dockerd's configuration disables them, or the kernel lacks bridge, veth or NAT. Without NAT, `docker0` can
    /// exist, but leads nowhere.
    pub(crate) host_lacks_bridges: bool,
    /// The network has the subnet of this host's `docker_gwbridge`, as one from another host can.
    pub(crate) overlaps_bridge: bool,
    /// Anywhere in the cluster. The container's labels are not known yet, so such a rule may be for it.
    pub(crate) some_rule_selects_by_label: bool,
    pub(crate) network_has_rules: bool,
    /// By a `driver-opt` of this network, or at an endpoint that the container has already.
    pub(crate) container_has_settings: bool,
    /// The joining container may be any of this host's on the network. One of these candidates has settings among its
    /// labels or from an earlier run, or a service on the network has rules. A container's own labels count here.
    pub(crate) some_candidate_has_settings: bool,
    /// Its cgroup has shown which container joins, and that one has no settings. That needs at least Docker 28 and a
    /// daemon that sees the host's processes: see [`super::plain_containers`].
    pub(crate) is_identified_as_plain: bool,
    /// The container is also on a macvlan or ipvlan network, beside which Docker adds no bridge, and a bridge in this
    /// network's place would be its gateway: see [`super::macvlan`].
    pub(crate) outranks_macvlan: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BridgeDecision {
    Given,
    /// A neighbour has settings, but this container has none.
    GivenBesideNeighbour,
    /// The container has settings, or a rule by label may give it some.
    WithheldForSettings,
    /// The container cannot be told from a neighbour with settings.
    WithheldInDoubt,
    /// No container of this network can have the bridge on this host, or Docker would not add it to this one.
    Unavailable,
}

impl JoinFacts {
    /// Who gets the bridge. Docker asks only at a Join, so a running container keeps what it has got.
    pub(crate) fn decide_bridge(&self) -> BridgeDecision {
        if self.container_has_settings || self.network_has_rules || self.some_rule_selects_by_label {
            return BridgeDecision::WithheldForSettings;
        }
        if self.is_swarm_network || self.host_lacks_bridges || self.overlaps_bridge || self.outranks_macvlan {
            return BridgeDecision::Unavailable;
        }

        match (self.some_candidate_has_settings, self.is_identified_as_plain) {
            (false, _) => BridgeDecision::Given,
            (true, true) => BridgeDecision::GivenBesideNeighbour,
            (true, false) => BridgeDecision::WithheldInDoubt,
        }
    }

    /// Whether the container's traffic must wait until dockerd has described it, because its labels may bring rules.
    pub(crate) fn must_await_labels(&self) -> bool {
        self.some_rule_selects_by_label || self.some_candidate_has_settings && !self.is_identified_as_plain
    }
}

impl BridgeDecision {
    pub(crate) fn is_given(self) -> bool {
        matches!(self, BridgeDecision::Given | BridgeDecision::GivenBesideNeighbour)
    }

    /// What is stored with the endpoint, for a later Join of the same container and for `status`.
    pub(crate) fn neighbour_effect(self) -> NeighbourEffect {
        match self {
            BridgeDecision::GivenBesideNeighbour => NeighbourEffect::KeptBridge,
            BridgeDecision::WithheldInDoubt => NeighbourEffect::MayHaveLostBridge,
            BridgeDecision::Given | BridgeDecision::WithheldForSettings | BridgeDecision::Unavailable => {
                NeighbourEffect::None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::BridgeDecision::{Given, GivenBesideNeighbour, Unavailable, WithheldForSettings, WithheldInDoubt};
    use super::*;

    /// The cases of docs/reference/docker-bridge.md.
    #[test]
    fn only_a_container_that_is_known_to_have_no_settings_gets_the_bridge() {
        let alone = JoinFacts::default();
        let unidentified = JoinFacts { some_candidate_has_settings: true, ..alone };
        let identified = JoinFacts { is_identified_as_plain: true, ..unidentified };
        let (waits, runs) = (true, false);

        for (case, facts, decision, awaits_labels) in [
            ("a plain container", alone, Given, runs),
            ("a container with a label", unidentified, WithheldInDoubt, waits),
            (
                "a container with a driver-opt",
                JoinFacts { container_has_settings: true, ..alone },
                WithheldForSettings,
                runs,
            ),
            ("a plain neighbour, with Docker 28", identified, GivenBesideNeighbour, runs),
            ("a plain neighbour that cannot be identified", unidentified, WithheldInDoubt, waits),
            ("the network has rules", JoinFacts { network_has_rules: true, ..alone }, WithheldForSettings, runs),
            (
                "and a label may add more",
                JoinFacts { network_has_rules: true, ..unidentified },
                WithheldForSettings,
                waits,
            ),
            (
                "a rule selects by label",
                JoinFacts { some_rule_selects_by_label: true, ..alone },
                WithheldForSettings,
                waits,
            ),
            (
                "the bridge has the network's subnet",
                JoinFacts { overlaps_bridge: true, ..identified },
                Unavailable,
                runs,
            ),
            ("it is also on a macvlan network", JoinFacts { outranks_macvlan: true, ..alone }, Unavailable, runs),
            ("the host has no docker0", JoinFacts { host_lacks_bridges: true, ..alone }, Unavailable, runs),
            ("the network is Swarm's", JoinFacts { is_swarm_network: true, ..unidentified }, Unavailable, waits),
        ] {
            assert_eq!((facts.decide_bridge(), facts.must_await_labels()), (decision, awaits_labels), "{case}");
        }
    }
}
