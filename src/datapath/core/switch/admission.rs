//! Admission: the proof that a VTEP may send frames of a VNI, and in which encapsulation.

use std::net::IpAddr;

use crate::core::peer_guard::GuardMode;
use crate::core::plan::{NetworkPlan, Plan};
use crate::core::stats::drops::DropReason;
use crate::wire::pair_tag::PairTag;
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
    /// Standard VXLAN, whose sender only its source address tells.
    Plain,
    /// VXLAN with a secret of two members, which only those can forge who read the underlay.
    Tagged(PairTag),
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
    /// The encapsulation between this host and a VTEP, on the network `vni`, which has this one.
    #[inline]
    pub(crate) fn towards(self, plan: &Plan, vni: Vni, vtep: IpAddr) -> Encap {
        // A stranger has no session, so it gets nothing.
        self.expected(plan, vni, vtep).unwrap_or(Encap::Sealed)
    }

    /// `None` for a stranger: neither a member, nor one of the network's foreign VTEPs. A flow may still lead to the
    /// former address of a member.
    #[inline]
    fn expected(self, plan: &Plan, vni: Vni, vtep: IpAddr) -> Option<Encap> {
        if self == Encap::Sealed || plan.has_nat_towards(vtep) {
            return Some(Encap::Sealed);
        }

        let guard = plan.guard_of(vtep);
        let is_foreign = || plan.network(vni).is_some_and(|network| network.is_foreign(vtep));
        if !plan.has_guards() || guard.is_none_or(|guard| guard.is_away) && is_foreign() {
            return Some(Encap::Plain);
        }

        guard.map(|guard| match guard.mode {
            GuardMode::Standard => Encap::Plain,
            GuardMode::Tagged => Encap::Tagged(guard.lock.tag()),
            GuardMode::Sealed => Encap::Sealed,
        })
    }

    /// Checks that a frame of `network` may come from `vtep` in this encapsulation. A sealed one always may: its sender
    /// may know of a reason that has yet to arrive here.
    #[inline]
    pub(super) fn check(self, plan: &Plan, network: &NetworkPlan, vtep: IpAddr) -> Result<(), DropReason> {
        let tag = match self {
            Encap::Sealed => return Ok(()),
            Encap::Tagged(tag) => Some(tag),
            Encap::Plain => None,
        };
        match network.encap().expected(plan, network.vni, vtep).ok_or(DropReason::Stranger)? {
            Encap::Sealed => Err(DropReason::ClearOnEncrypted),
            Encap::Tagged(_) => plan.guard_of(vtep).ok_or(DropReason::WrongTag)?.lock.check(tag),
            // RFC 7348 asks a receiver to ignore the reserved bits.
            Encap::Plain => Ok(()),
        }
    }
}

impl NetworkPlan {
    /// How the network's frames cross the underlay at least.
    pub(crate) fn encap(&self) -> Encap {
        if self.encrypted.is_some() { Encap::Sealed } else { Encap::Plain }
    }
}
