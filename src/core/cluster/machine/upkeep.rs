//! Completes range transfers, and releases the ranges and virtual IPs of deleted networks and services.
//!
//! A virtual IP belongs to the node that has given the address to the service, as the
//! address of an endpoint belongs to the endpoint's node.

use std::collections::BTreeSet;

use crate::core::cluster::entry::{Body, Key, NodeId, Resource};
use crate::core::cluster::owned::OwnedRanges;
use crate::core::cluster::replica::Replica;
use crate::core::tables::{Allocator, Id, NetworkBody, ServiceBody};

/// Updates this node's ranges after entries have changed: takes transfers to this node, forgets transfers
/// that were taken, and releases ranges and virtual IPs of deleted networks and services.
pub(super) fn tend(replica: &mut Replica, changed: &BTreeSet<Key>) {
    for key in changed {
        match key {
            Key::OwnedRanges(node, resource) if *node != replica.me() => trade(replica, *node, *resource),
            Key::Network(id) if replica.get(key).is_none() => {
                let_go(replica, *id);
                free_vips(replica);
            }
            Key::Service(_) => free_vips(replica),
            Key::Vips(node, network, service) if *node != replica.me() => {
                follow_engine(replica, *node, *network, *service);
            }
            _ => {}
        }
    }
}

fn trade(replica: &mut Replica, other: NodeId, resource: Resource) {
    let me = replica.me();
    let theirs: Option<&OwnedRanges> = replica.content(&Key::OwnedRanges(other, resource));
    let Some(theirs) = theirs else { return };
    if let Resource::Pool(network, _) = resource
        && replica.get(&Key::Network(network)).is_none()
    {
        return;
    }
    let key = Key::OwnedRanges(me, resource);
    let mut mine: OwnedRanges = replica.content(&key).cloned().unwrap_or_default();
    let took = mine.take(me, other, theirs);
    let settled = mine.settle(other, theirs, me);
    if took || settled {
        replica.write(key, Some(Body::OwnedRanges(mine)));
    }
    if settled {
        // Nodes that see the settled transfer must also see the receiver's new ranges.
        replica.retell(Key::OwnedRanges(other, resource));
    }
}

fn let_go(replica: &mut Replica, network: Id) {
    let me = replica.me();
    let mine =
        Key::OwnedRanges(me, Resource::Pool(network, 0))..=Key::OwnedRanges(me, Resource::Pool(network, u8::MAX));
    let keys: Vec<Key> = replica.contents::<OwnedRanges>(mine).map(|(key, _)| key).collect();
    keys.into_iter().for_each(|key| replica.write(key, None));
}

/// Deletes this node's virtual IPs of deleted services, and on deleted networks. On a container engine's
/// network, the engine may use the address again as soon as the service has left.
fn free_vips(replica: &mut Replica) {
    let me = replica.me();
    let own = replica.vips().filter(|(node, ..)| *node == me);
    let free = own.filter(|(_, network, service, _)| {
        replica.is_deleted(&Key::Network(*network))
            || replica.is_deleted(&Key::Service(*service))
            || (is_engines(replica, *network) && has_left(replica, *service, *network))
    });
    let free: Vec<Key> = free.map(|(node, n, s, _)| Key::Vips(node, n, s)).collect();
    free.into_iter().for_each(|key| replica.write(key, None));
}

/// Deletes this node's virtual IPs on a container engine's network if another node has written newer
/// ones. The other node leads the engine's cluster now.
fn follow_engine(replica: &mut Replica, node: NodeId, network: Id, service: Id) {
    let version = |node| replica.entry(&Key::Vips(node, network, service));
    let (own, other) = (version(replica.me()), version(node));
    let newer = |own| other.is_some_and(|other| other.body.is_some() && other.beats(own));
    if is_engines(replica, network) && own.is_some_and(newer) {
        replica.write(Key::Vips(replica.me(), network, service), None);
    }
}

/// Whether a container engine gives the addresses of a network.
fn is_engines(replica: &Replica, network: Id) -> bool {
    let network: Option<&NetworkBody> = replica.content(&Key::Network(network));
    network.is_some_and(|network| network.allocator == Allocator::Engine)
}

fn has_left(replica: &Replica, service: Id, network: Id) -> bool {
    let service: Option<&ServiceBody> = replica.content(&Key::Service(service));
    service.is_some_and(|service| !service.networks.contains(&network))
}
