//! Decides what protects the frames of unencrypted networks between two members.
//!
//! Only what the two have announced counts, so both come to the same result, and no packet can change it.

use std::net::IpAddr;

use vxmesh_datapath::core::hidden::is_hidden;
use vxmesh_datapath::core::policy::is_public;
use vxmesh_datapath::core::release::Release;

use super::entry::NodeId;
use super::extensions::UnderlayProfile;

/// How two members protect their frames, and why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathProtection {
    /// Sealed: a host is behind NAT.
    Nat,
    /// Sealed: a host has a public address, and the other is not on its link.
    Internet,
    /// Sealed: somebody has tried to guess the pair's tag.
    TagsGuessed,
    /// Sealed: a device on the path drops or changes tagged frames.
    TagsBlocked,
    /// Tagged: both addresses are private.
    Private,
    /// Tagged: the addresses are public, and no router is between them.
    OneLink,
    /// Standard VXLAN: each host has the other in `trusted-underlay`.
    Trusted,
    /// Standard VXLAN: a host runs 0.10, which sends no tag, and drops sealed frames on unencrypted networks.
    OldRelease {
        /// Whether either address is public.
        is_exposed: bool,
    },
}

/// What a member has announced.
#[derive(Clone, Debug)]
pub(super) struct PathEnd {
    pub(super) id: NodeId,
    pub(super) vtep: IpAddr,
    pub(super) release: Release,
    pub(super) profile: UnderlayProfile,
}

impl PathProtection {
    pub(super) fn between(a: &PathEnd, b: &PathEnd) -> PathProtection {
        let either = |holds: fn(&PathEnd, &PathEnd) -> bool| holds(a, b) || holds(b, a);
        let both = |holds: fn(&PathEnd, &PathEnd) -> bool| holds(a, b) && holds(b, a);
        let is_exposed = is_public(a.vtep) || is_public(b.vtep);

        if either(|end, _| is_hidden(&end.id, end.vtep)) {
            PathProtection::Nat
        } else if either(|end, _| end.release < Release::WITH_PEER_GUARDS) {
            // After a downgrade, the host's profile is left over.
            PathProtection::OldRelease { is_exposed }
        } else if both(|end, other| end.profile.trusted.iter().any(|subnet| subnet.contains(&other.vtep))) {
            PathProtection::Trusted
        } else if is_exposed && !both(PathEnd::has_on_link) {
            PathProtection::Internet
        } else if either(|end, other| end.profile.tags_guessed.contains(&other.id)) {
            PathProtection::TagsGuessed
        } else if either(|end, other| end.profile.tags_blocked.contains(&other.id)) {
            PathProtection::TagsBlocked
        } else if is_exposed {
            PathProtection::OneLink
        } else {
            PathProtection::Private
        }
    }

    pub fn is_sealed(self) -> bool {
        matches!(self, Self::Nat | Self::Internet | Self::TagsGuessed | Self::TagsBlocked)
    }

    pub fn is_tagged(self) -> bool {
        matches!(self, Self::Private | Self::OneLink)
    }
}

impl PathEnd {
    fn has_on_link(&self, other: &PathEnd) -> bool {
        // The profile may be that of an earlier address.
        self.profile.link.is_some_and(|link| link.addr() == self.vtep && link.contains(&other.vtep))
    }
}

#[cfg(test)]
mod tests {
    use vxmesh_datapath::core::hidden::hidden_name;

    use super::PathProtection::*;
    use super::*;

    /// An address, with a prefix length if the host has announced its link, and words for all else.
    fn end(number: u8, text: &str) -> PathEnd {
        let (id, other) = (NodeId([number; 32]), NodeId([3 - number; 32]));
        let mut words = text.split(' ');
        let address = words.next().unwrap();
        let vtep = address.split('/').next().unwrap().parse().unwrap();
        let profile = UnderlayProfile { link: address.parse().ok(), ..UnderlayProfile::default() };

        let mut end = PathEnd { id, vtep, release: Release::of("0.11.0"), profile };
        for word in words {
            match word {
                "nat" => end.vtep = hidden_name(&id, vtep),
                "0.10" => end.release = Release::of("0.10.0"),
                "moved" => end.vtep = "192.0.2.9".parse().unwrap(),
                "guessed" => end.profile.tags_guessed.push(other),
                "blocked" => end.profile.tags_blocked.push(other),
                subnet => end.profile.trusted.push(subnet.parse().unwrap()),
            }
        }
        end
    }

    #[test]
    fn both_hosts_of_each_kind_of_pair_agree() {
        for (a, b, expected) in [
            ("10.0.0.1", "192.168.1.1", Private),
            ("100.64.0.1", "100.99.0.1", Private),
            ("fd00::1", "fd01::1", Private),
            ("192.0.2.1/24", "192.0.2.2/24", OneLink),
            ("2001:db8::1/64", "2001:db8::2/64", OneLink),
            ("192.0.2.1/24", "198.51.100.1/24", Internet),
            ("2001:db8:1::1/64", "2001:db8:2::1/64", Internet),
            ("192.0.2.1/24", "10.0.0.1", Internet),
            ("192.0.2.1/24", "192.0.2.2/32", Internet),
            ("192.0.2.1/24", "192.0.2.2", Internet),
            ("192.0.2.1/24", "192.0.2.2/24 moved", Internet),
            ("10.0.0.1 nat 0.0.0.0/0", "10.0.0.2 0.0.0.0/0", Nat),
            ("10.0.0.1 nat", "10.0.0.2 0.10", Nat),
            ("192.0.2.1 198.51.100.0/24", "198.51.100.1 192.0.2.0/24 guessed", Trusted),
            ("192.0.2.1 0.0.0.0/0", "198.51.100.1 198.51.100.0/24", Internet),
            ("10.0.0.1 10.0.0.0/8", "10.0.0.2", Private),
            ("10.0.0.1 guessed", "10.0.0.2", TagsGuessed),
            ("192.0.2.1/24 blocked", "192.0.2.2/24", TagsBlocked),
            ("10.0.0.1 guessed", "10.0.0.2 0.10", OldRelease { is_exposed: false }),
            ("192.0.2.1/24", "198.51.100.1/24 0.10", OldRelease { is_exposed: true }),
        ] {
            let (first, second) = (end(1, a), end(2, b));
            let both = (PathProtection::between(&first, &second), PathProtection::between(&second, &first));
            assert_eq!(both, (expected, expected), "{a} and {b}");
        }
    }
}
