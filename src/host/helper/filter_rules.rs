//! The rules of a firewall by address. They have no text, so the root helper can accept them.
//!
//! The fuzz target `helper` compiles this file, so it imports nothing of this crate.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::family::IpFamily;
use vxmesh_datapath::core::policy::PortClass;

/// A bit of a packet's mark that Kubernetes and its usual network plug-ins leave free.
pub(crate) const FORWARDED_REPLY_MARK: u32 = 0x1000;

/// At each hook, the first matching rule decides. Packets that none matches pass, and so do those on `lo`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AddressFilter {
    pub(crate) rules: Vec<AddressRule>,
    /// If the namespace forwards a client of one of these addresses by DNAT, the replies get [`FORWARDED_REPLY_MARK`].
    /// They are routed while they still have the inner server's address. Only nftables does this.
    pub(crate) marks_replies_from: Vec<IpAddr>,
}

/// A condition that is `None` matches all packets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AddressRule {
    pub(crate) hook: FilterHook,
    pub(crate) ifindex: Option<u32>,
    /// The end of the connection that is not the peer's.
    pub(crate) own_address: Option<IpAddr>,
    pub(crate) ports: Option<PortClass>,
    /// Of one family, sorted, and with gaps between them.
    pub(crate) peers: Vec<RangeInclusive<IpAddr>>,
    pub(crate) passes: bool,
}

/// Where a rule sees packets. Replies, ICMP errors and neighbor discovery pass all hooks but `HostInput`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FilterHook {
    /// The peer is the source.
    Input,
    /// As `Input`, without conntrack, which would be switched on for all traffic of the namespace.
    HostInput,
    /// The peer is the source. That is after DNAT, and before masquerading.
    Forward,
    /// The peer is the destination.
    Output,
}

impl FilterHook {
    pub(crate) const ALL: [FilterHook; 4] =
        [FilterHook::Input, FilterHook::HostInput, FilterHook::Forward, FilterHook::Output];

    pub(crate) fn is_stateful(self) -> bool {
        self != FilterHook::HostInput
    }
}

impl AddressFilter {
    pub(crate) fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    pub(crate) fn has_rules_for(&self, family: IpFamily) -> bool {
        self.hooks(family).next().is_some()
    }

    /// The hooks at which a family has rules.
    pub(crate) fn hooks(&self, family: IpFamily) -> impl Iterator<Item = FilterHook> {
        FilterHook::ALL.into_iter().filter(move |hook| self.rules_at(*hook, family).next().is_some())
    }

    pub(crate) fn rules_at(&self, hook: FilterHook, family: IpFamily) -> impl Iterator<Item = &AddressRule> {
        let is_of_family = move |peers: &RangeInclusive<IpAddr>| IpFamily::of(*peers.start()) == family;
        self.rules.iter().filter(move |rule| rule.hook == hook && rule.peers.first().is_some_and(is_of_family))
    }
}
