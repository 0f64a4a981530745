//! The keys of vxmesh.toml that change at a restart, while containers run. None may change where traffic goes.

use crate::dice::ChaosRng;

/// Each key, with a value that a first start does not have. All hosts must agree on `data-port`, so it is not here.
const OTHER_VALUES: [&str; 9] = [
    "--offload off",
    "--udp-gso off",
    "--partial-checksums off",
    "--big-tcp off",
    "--uplink 10gbit",
    "--cipher chacha20-poly1305",
    "--container-metrics 5",
    "--remote-capture off",
    "--log-format json",
];
const GOSSIP_PORTS: [u16; 2] = [7946, 7947];

/// The default is what a host has at its first start.
#[derive(Clone, Copy, Default)]
pub(crate) struct DaemonKeys {
    has_other_value: [bool; OTHER_VALUES.len()],
    /// `None` leaves the choice to the host's profile.
    user: Option<&'static str>,
    has_other_gossip_port: bool,
}

impl DaemonKeys {
    /// Draws each key anew. During a fault the gossip port stays, since the others could not hear of a new one.
    pub(crate) fn change(&mut self, rng: &mut ChaosRng, is_during_fault: bool) {
        self.has_other_value = std::array::from_fn(|_| rng.one_in(2));
        self.user = rng.pick(["root", "nobody"]);
        self.has_other_gossip_port ^= rng.one_in(3) && !is_during_fault;
    }

    pub(crate) fn gossip_port(self) -> u16 {
        GOSSIP_PORTS[usize::from(self.has_other_gossip_port)]
    }

    pub(crate) fn flags(self) -> String {
        let mut flags = vec![format!("--gossip-port {}", self.gossip_port())];
        flags.extend(self.user.map(|user| format!("--user {user}")));
        let changed = OTHER_VALUES.into_iter().zip(self.has_other_value).filter(|(_, is_changed)| *is_changed);
        flags.extend(changed.map(|(flag, _)| flag.to_owned()));
        flags.join(" ")
    }
}

impl std::fmt::Debug for DaemonKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.flags())
    }
}
