//! Admission: the proof that a VTEP may send frames of a VNI, and in which encapsulation.

use std::net::IpAddr;

use crate::core::plan::{NetworkPlan, Plan};
use crate::wire::vxlan::Vni;

/// A VTEP that may send frames of a network. The admission holds for all datagrams of the VTEP on
/// this network, as long as the plan is the same.
#[derive(Clone, Copy, Debug)]
pub struct VtepAdmission<'a> {
    pub(super) network: &'a NetworkPlan,
    pub(super) vtep: IpAddr,
    /// The VTEP is no cluster member but was added by hand. The FDB learns from its frames.
    pub(super) foreign: bool,
    /// The largest inner IP packet that reaches the VTEP.
    pub(super) mtu: u16,
    pub(super) encap: Encap,
}

/// How a frame crosses the underlay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encap {
    Plain,
    /// Encrypted and authenticated: the sender is certain.
    Sealed,
}

impl<'a> VtepAdmission<'a> {
    pub fn network(&self) -> &'a NetworkPlan {
        self.network
    }

    pub fn vtep(&self) -> IpAddr {
        self.vtep
    }

    /// Whether this admission is also valid for these values.
    pub fn covers(&self, vtep: IpAddr, vni: Vni, encap: Encap) -> bool {
        self.vtep == vtep && self.network.vni == vni && self.encap == encap
    }
}

impl Encap {
    /// The encapsulation between this host and a VTEP, on a network that has this one.
    #[inline]
    pub(crate) fn towards(self, plan: &Plan, vtep: IpAddr) -> Encap {
        if plan.seals_all_to(vtep) { Encap::Sealed } else { self }
    }
}

impl NetworkPlan {
    /// How the network's frames cross the underlay between public hosts.
    pub(crate) fn encap(&self) -> Encap {
        if self.encrypted.is_some() { Encap::Sealed } else { Encap::Plain }
    }
}
