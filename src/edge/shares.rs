//! Flow quotas: in total, for egress and for ingress, and for each container, published port and client.

use std::net::{IpAddr, Ipv6Addr};

use crate::core::edge::message::{EdgeFlowOrigin, EdgeQuotaOwner};
use crate::core::map::{SeededMap, map};

/// One user may have this many times as many flows as there are free slots, so some always remain for others.
const GREED: usize = 3;

/// Counts the flows of containers, published ports, and clients outside.
#[derive(Debug)]
pub(super) struct Shares {
    most: usize,
    /// Flows of all containers, and of all clients.
    count: [usize; 2],
    of: SeededMap<Counted, Share>,
    /// Whether a container or a client was refused since the last [`Shares::greediest`].
    refused: [bool; 2],
}

/// The side that began a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    /// A container.
    Container,
    /// A client outside.
    Client,
}

/// Who began a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum User {
    Container(IpAddr),
    /// A client outside, and the published port that it has called.
    Client(IpAddr, u32),
}

/// The quota that a flow is charged to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Counted {
    /// A container or a published port.
    Here(EdgeQuotaOwner),
    /// A client outside. An IPv6 client is a whole /64.
    Client(IpAddr),
}

#[derive(Debug, Default)]
struct Share {
    flows: usize,
    half_open: usize,
}

impl User {
    pub(super) fn of(origin: &EdgeFlowOrigin) -> User {
        match origin {
            EdgeFlowOrigin::Container { from, .. } => User::Container(from.at.ip()),
            EdgeFlowOrigin::Client { client, listener, .. } => User::Client(client.ip(), *listener),
        }
    }

    pub(super) fn side(self) -> Side {
        match self {
            User::Container(_) => Side::Container,
            User::Client(..) => Side::Client,
        }
    }

    /// All quotas that the flow is charged to.
    pub(super) fn counted(self) -> impl Iterator<Item = Counted> {
        let (here, client) = match self {
            User::Container(ip) => (EdgeQuotaOwner::Container(ip), None),
            User::Client(ip, listener) => (EdgeQuotaOwner::Listener(listener), Some(subnet(ip))),
        };
        [Some(Counted::Here(here)), client.map(Counted::Client)].into_iter().flatten()
    }
}

impl Shares {
    /// For `most` flows in all.
    pub(super) fn new(most: usize, seed: u64) -> Shares {
        Shares { most, count: [0; 2], of: map(seed), refused: [false; 2] }
    }

    pub(super) fn most(&self) -> usize {
        self.most
    }

    /// How many flows this side may still begin. A quarter is left for the other side.
    fn room(&self, side: Side) -> usize {
        let all: usize = self.count.iter().sum();
        let own = self.most - self.most / 4;
        self.most.saturating_sub(all).min(own.saturating_sub(self.count[side as usize]))
    }

    /// Whether a published port may have one more client.
    pub(super) fn takes_client(&mut self, listener: u32) -> bool {
        let takes = self.takes(Side::Client, Counted::Here(EdgeQuotaOwner::Listener(listener)));
        self.refused[Side::Client as usize] |= !takes;
        takes
    }

    fn takes(&self, side: Side, who: Counted) -> bool {
        let (room, share) = (self.room(side), self.of.get(&who));
        let (flows, half_open) = share.map_or((0, 0), |share| (share.flows, share.half_open));
        // Many clients may connect at once. A container with many half-open connections is scanning ports.
        let hurries = side == Side::Container && half_open >= self.most / 16;
        room > 0 && (flows == 0 || flows < GREED * room && !hurries)
    }

    /// Counts a new flow, which is half-open. An error names the quota that is used up.
    pub(super) fn add(&mut self, user: User) -> Result<(), Counted> {
        let side = user.side();
        if let Some(who) = user.counted().find(|who| !self.takes(side, *who)) {
            self.refused[side as usize] = true;
            return Err(who);
        }
        self.keep(user, true);
        Ok(())
    }

    /// Counts a flow that exists already, half-open or not.
    pub(super) fn keep(&mut self, user: User, half_open: bool) {
        for who in user.counted() {
            let share = self.of.entry(who).or_default();
            share.flows += 1;
            share.half_open += usize::from(half_open);
        }
        self.count[user.side() as usize] += 1;
    }

    /// A half-open flow is open now.
    pub(super) fn opened(&mut self, user: User) {
        for who in user.counted() {
            if let Some(share) = self.of.get_mut(&who) {
                share.half_open -= 1;
            }
        }
    }

    /// Releases a flow, which was half-open until now or not.
    pub(super) fn remove(&mut self, user: User, half_open: bool) {
        for who in user.counted() {
            let Some(share) = self.of.get_mut(&who) else { continue };
            share.flows -= 1;
            share.half_open -= usize::from(half_open);
            if share.flows == 0 {
                self.of.remove(&who);
            }
        }
        self.count[user.side() as usize] -= 1;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count == [0; 2]
    }

    /// If somebody was refused since the last call: those who have the most flows, on either side.
    pub(super) fn greediest(&mut self) -> Vec<EdgeQuotaOwner> {
        let [container, client] = std::mem::take(&mut self.refused);
        let here = self.of.iter().filter_map(|(who, share)| match who {
            Counted::Here(who) => Some((share.flows, *who)),
            Counted::Client(_) => None,
        });
        let (containers, ports): (Vec<_>, Vec<_>) =
            here.partition(|(_, who)| matches!(who, EdgeQuotaOwner::Container(_)));
        let sides = [(container, containers), (client, ports)].into_iter();
        let refused = sides.filter(|(refused, _)| *refused);
        refused.filter_map(|(_, all)| Some(all.into_iter().max_by_key(|(flows, _)| *flows)?.1)).collect()
    }
}

fn subnet(client: IpAddr) -> IpAddr {
    match client {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
        v4 => v4,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(last: u8) -> User {
        User::Container([10, 1, 0, last].into())
    }

    fn client(ip: &str, listener: u32) -> User {
        User::Client(ip.parse().unwrap(), listener)
    }

    /// How many flows a user may have.
    fn count(shares: &mut Shares, user: User, opened: bool) -> usize {
        let added = |_: &usize| {
            let added = shares.add(user).is_ok();
            if added && opened {
                shares.opened(user);
            }
            added
        };
        (0..1000).take_while(added).count()
    }

    #[test]
    fn one_container_leaves_room_for_others() {
        let mut shares = Shares::new(160, 1);
        assert_eq!(count(&mut shares, container(2), false), 10, "half-open");
        assert_eq!(count(&mut shares, container(3), true), 83);
        assert_eq!(count(&mut shares, container(4), true), 21);
        assert!(count(&mut shares, container(5), true) > 0);
        assert_eq!(shares.greediest(), [EdgeQuotaOwner::Container([10, 1, 0, 3].into())]);
        assert_eq!(shares.greediest(), []);
    }

    #[test]
    fn neither_side_uses_up_the_others_share() {
        let mut shares = Shares::new(160, 1);
        let all: usize = (0..200).map(|last| count(&mut shares, container(last), true)).sum();
        assert_eq!((all, shares.room(Side::Client)), (120, 40));
        let mut shares = Shares::new(160, 1);
        let clients = (0..200).map(|n| client(&format!("192.0.2.{n}"), n));
        let all: usize = clients.map(|client| count(&mut shares, client, true)).sum();
        assert_eq!((all, shares.room(Side::Container)), (120, 40));
    }

    #[test]
    fn a_published_port_leaves_room_for_others() {
        let mut shares = Shares::new(160, 1);
        let clients = (0..200).filter(|n| shares.add(client(&format!("192.0.2.{n}"), 1)).is_ok());
        assert_eq!(clients.count(), 90);
        assert!(!shares.takes_client(1) && shares.takes_client(2));
        assert_eq!(shares.greediest(), [EdgeQuotaOwner::Listener(1)]);
        assert!(shares.add(client("192.0.2.1", 2)).is_ok());
    }

    #[test]
    fn addresses_of_one_subnet_are_one_client() {
        let mut shares = Shares::new(160, 1);
        assert_eq!(count(&mut shares, client("2001:db8::1", 1), true), 90);
        let who = Counted::Client("2001:db8::".parse().unwrap());
        assert_eq!(shares.add(client("2001:db8::2", 2)), Err(who));
        assert!(count(&mut shares, client("2001:db8:0:1::1", 2), true) > 0);
    }

    #[test]
    fn flows_that_end_give_their_room_back() {
        let (mut shares, who) = (Shares::new(160, 1), container(2));
        assert_eq!(count(&mut shares, who, false), 10);
        shares.opened(who);
        assert!(shares.add(who).is_ok());
        (0..10).for_each(|_| shares.remove(who, true));
        assert!(!shares.is_empty());
        shares.remove(who, false);
        assert!(shares.is_empty() && shares.of.is_empty());
    }
}
