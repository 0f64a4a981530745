//! Typed contents of extensions, the entries by which later releases add to the frozen ones.
//!
//! A type's content is a struct. Later versions may append fields to it: a host that does not know a field
//! ignores it, and a field that an earlier host has not written reads as 0, `false`, `None` or an empty list.
//!
//! `controlplane::node::records` lists all kinds, and has the types that the cluster itself does not read.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::entry::{EntryBody, EntryKey, ExtensionKey, NodeId, Realm};
use crate::tables::Id;

/// The content of an extension.
pub trait ExtensionContent: Serialize + DeserializeOwned {
    /// Identifies the type on disk and on the wire. Never reuse a number.
    const KIND: u16;
}

/// The addresses that an endpoint may use besides its own. The extension has the endpoint's owner and id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AllowedAddresses {
    /// Single addresses and whole networks.
    pub prefixes: Vec<IpNet>,
}

impl ExtensionContent for AllowedAddresses {
    const KIND: u16 = 1;
}

/// What a node says of itself beyond its frozen entry. The extension has the node as its owner and its id. A node with
/// the default has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeProfile {
    /// The host is often away, as a laptop is.
    pub intermittent: bool,
    /// The bound address, if a router forwards the advertised one to it.
    pub listen: Option<IpAddr>,
}

impl ExtensionContent for NodeProfile {
    const KIND: u16 = 45;
}

impl NodeProfile {
    pub fn key(node: NodeId) -> EntryKey {
        key::<NodeProfile>(Some(node), Realm::Cluster, node.id())
    }

    pub fn is_key(key: &EntryKey) -> bool {
        matches!(key, EntryKey::Extension(ExtensionKey { kind: NodeProfile::KIND, .. }))
    }
}

/// What a node says of its underlay. It decides how plain frames are protected between the node and other members. The
/// extension has the node as its owner and its id. A node with the default has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnderlayProfile {
    /// The node's VTEP with the prefix length of its link, if that address is public and on an interface.
    pub link: Option<IpNet>,
    /// The setting `trusted-underlay`.
    pub trusted: Vec<IpNet>,
    /// The members from whose addresses too many wrong tags have come.
    pub tags_guessed: Vec<NodeId>,
    /// The members that the node's tagged frames do not reach.
    pub tags_blocked: Vec<NodeId>,
    /// The global IPv6 subnets that are `private` to the rules of the node's containers.
    pub lan: Vec<IpNet>,
}

impl ExtensionContent for UnderlayProfile {
    const KIND: u16 = 65;
}

impl UnderlayProfile {
    pub fn key(node: NodeId) -> EntryKey {
        key::<UnderlayProfile>(Some(node), Realm::Cluster, node.id())
    }

    pub fn is_key(key: &EntryKey) -> bool {
        matches!(key, EntryKey::Extension(ExtensionKey { kind: UnderlayProfile::KIND, .. }))
    }
}

/// A node has met a host that has the cluster's token, but is in another cluster. The extension has the node as its
/// owner and its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherClusterReport {
    /// That host's control address.
    pub control: SocketAddr,
}

impl ExtensionContent for OtherClusterReport {
    const KIND: u16 = 55;
}

/// The kinds of the extensions with rules. Their author gossips them to more members than other entries.
pub(crate) const RULE_PAGE_KIND: u16 = 32;
pub(crate) const RULE_EDIT_KIND: u16 = 33;

/// Zeros appended before decoding. postcard is not self-describing, so a field that an older writer left out would be
/// an error; zero bytes decode as 0, `false`, `None` or an empty list.
const ABSENT_FIELD_PADDING: [u8; 64] = [0; 64];

pub fn key<T: ExtensionContent>(owner: Option<NodeId>, realm: Realm, id: Id) -> EntryKey {
    EntryKey::Extension(ExtensionKey { owner, realm, kind: T::KIND, id })
}

pub fn body<T: ExtensionContent>(content: &T) -> EntryBody {
    EntryBody::Extension(postcard::to_vec(content).unwrap_or_default())
}

/// Decodes an extension, ignoring trailing fields of later releases. `None` if the bytes are not a `T`.
pub fn read<T: ExtensionContent>(bytes: &[u8]) -> Option<T> {
    let padded = [bytes, &ABSENT_FIELD_PADDING].concat();
    postcard::take_from_bytes(&padded).ok().map(|(content, _)| content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Later {
        prefixes: Vec<IpNet>,
        priority: u32,
        names: Vec<String>,
        until: Option<u64>,
    }

    impl ExtensionContent for Later {
        const KIND: u16 = AllowedAddresses::KIND;
    }

    fn bytes<T: ExtensionContent>(content: &T) -> Vec<u8> {
        let EntryBody::Extension(bytes) = body(content) else { panic!("an extension has bytes") };
        bytes
    }

    #[test]
    fn versions_with_more_and_with_fewer_fields_read_each_other() {
        let prefixes = vec!["10.0.0.100/32".parse().unwrap(), "fd00::/64".parse().unwrap()];
        let early = AllowedAddresses { prefixes: prefixes.clone() };
        let names = vec!["a".to_owned()];
        let late = Later { prefixes: prefixes.clone(), priority: 7, names, until: Some(9) };
        assert_eq!(read::<AllowedAddresses>(&bytes(&late)), Some(early.clone()));
        let filled = Later { prefixes, priority: 0, names: Vec::new(), until: None };
        assert_eq!(read::<Later>(&bytes(&early)), Some(filled));
    }

    #[test]
    fn the_bytes_of_each_type_stay() {
        let allowed = AllowedAddresses { prefixes: vec!["10.0.0.0/24".parse().unwrap()] };
        assert_eq!(bytes(&allowed), [1, 0, 10, 0, 0, 0, 24]);
        assert_eq!(read::<AllowedAddresses>(&[200, 1, 9]), None);
        let profile = NodeProfile { intermittent: true, listen: Some([10, 0, 0, 2].into()) };
        assert_eq!(bytes(&profile), [1, 1, 0, 10, 0, 0, 2]);
        let underlay = UnderlayProfile { link: "192.0.2.7/24".parse().ok(), ..UnderlayProfile::default() };
        assert_eq!(bytes(&underlay), [1, 0, 192, 0, 2, 7, 24, 0, 0, 0, 0]);
        let report = OtherClusterReport { control: "10.0.0.2:7946".parse().unwrap() };
        assert_eq!(bytes(&report), [0, 10, 0, 0, 2, 138, 62]);
    }
}
