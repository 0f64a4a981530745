//! NAT traversal, as far as it concerns more than one link: the choice of relays, this host's own addresses, and the
//! answers to messages.

use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::links::{Links, SendMode};
use super::message::{CandidateOffer, EchoToken, LinkMessage, MAX_CANDIDATES};
use super::path::{LinkKind, LinkPath, PathAction};
use super::peer::{PeerSessions, SealPeer};
use super::punch::{PunchStep, RelayReason};
use super::seeds::SeedRatchet;
use crate::core::Now;
use crate::core::hidden::{RELAYS_PER_HOST, is_candidate, is_hidden, relay_rank};
use crate::core::node_id::NodeId;
use crate::wire::sealed;

const MAX_LOCAL_CANDIDATES: usize = 4;
/// Gossip datagrams that wait for the daemon, and as many that wait for a link's first handshake.
const MAX_QUEUED_GOSSIP: usize = 256;
/// How long gossip may wait for a handshake. A daemon greets its cluster before it has any link.
const GOSSIP_WAIT_LIMIT: Duration = Duration::from_secs(2);

/// Marks the peers that hidden hosts make necessary: every peer of a hidden host, and for a public host also their
/// relays, through which it calls them after its restart.
pub(super) fn want_links(is_own_hidden: bool, peers: &mut [SealPeer]) {
    let mut relays = BTreeSet::new();
    for hidden in peers.iter().filter(|peer| !is_own_hidden && !is_public(peer)) {
        let public = peers.iter().filter(|peer| is_public(peer)).map(|peer| (peer.node, peer.vtep));
        relays.extend(ranked(hidden.vtep, public).take(RELAYS_PER_HOST));
    }

    for peer in peers {
        peer.wanted |= is_own_hidden || !is_public(peer) || relays.contains(&peer.vtep);
    }
}

fn is_public(peer: &SealPeer) -> bool {
    !is_hidden(&peer.node, peer.vtep)
}

/// Records the address from which an echo of the peer at index `at` has come. A relayed echo shows none.
fn record_echo_source(now: Now, links: &mut Links<'_>, (at, source): (usize, LinkPath), has_moved: bool) {
    let link = &mut links.all[at];
    if let Some(arrival) = link.echo_arrival(now, source)
        && let Some(nat) = &mut link.nat
    {
        nat.on_peer_echo(arrival, has_moved);
    }
}

/// The VTEPs of relays in the order of [`rank_relays`](crate::core::hidden::rank_relays).
fn ranked(name: IpAddr, relays: impl Iterator<Item = (NodeId, IpAddr)>) -> impl Iterator<Item = IpAddr> {
    let mut all: Vec<_> = relays.map(|(node, vtep)| (relay_rank(name, &node), vtep)).collect();
    all.sort_unstable();
    all.into_iter().map(|(_, vtep)| vtep)
}

pub(super) struct NatTraversal {
    /// This host's name, if it is hidden.
    pub(super) name: Option<IpAddr>,
    /// Whether any link has a hidden end.
    pub(super) is_needed: bool,
    /// The addresses of this host's interfaces.
    pub(super) local: Vec<IpAddr>,
    /// Where public members see this host.
    seen: Option<SocketAddr>,
    /// Counts the changes of `seen`. Each makes all paths due.
    pub(super) moves: u64,
    reported_moves: u64,
    echo_tokens: SeedRatchet,
    pub(super) received: VecDeque<Vec<u8>>,
    /// Gossip for peers without a session, with its time.
    unsent: VecDeque<(Now, IpAddr, Vec<u8>)>,
}

impl NatTraversal {
    pub(super) fn new(echo_tokens: SeedRatchet) -> NatTraversal {
        NatTraversal {
            name: None,
            is_needed: false,
            local: Vec::new(),
            seen: None,
            moves: 0,
            reported_moves: 0,
            echo_tokens,
            received: VecDeque::new(),
            unsent: VecDeque::new(),
        }
    }

    pub(super) fn take_seen_address(&mut self) -> Option<SocketAddr> {
        self.seen.filter(|_| std::mem::replace(&mut self.reported_moves, self.moves) != self.moves)
    }

    /// Runs NAT traversal for the links that have a hidden end: chooses each one's relay, runs the timers of its path,
    /// and retries the gossip that has waited for a session.
    pub(super) fn tick(&mut self, now: Now, links: &mut Links<'_>) {
        if !self.is_needed {
            return;
        }

        let relay_links = links.all.iter().filter(|link| link.can_relay());
        let relays: Vec<(NodeId, IpAddr)> = relay_links.map(|link| (link.peer.node, link.peer.vtep)).collect();

        // Only a hidden host has a `name`, its placeholder address, by which the relays are ranked for it.
        let own_relays: Vec<IpAddr> = match self.name {
            Some(name) => ranked(name, relays.iter().copied()).take(RELAYS_PER_HOST).collect(),
            None => Vec::new(),
        };

        for at in 0..links.all.len() {
            self.review_relay(now, links, at, &relays);

            let link = &mut links.all[at];
            let Some(path) = &mut link.nat else { continue };
            path.has_relay = !relays.is_empty();
            path.is_own_relay = own_relays.contains(&link.peer.vtep);

            // A path's timers only run while there is a session.
            if link.current.is_some() {
                for action in path.tick(now) {
                    self.act(now, links, at, action, &relays);
                }
            }
        }

        self.retry_gossip(now, links);
    }

    /// Gives the link at `at` the next relay if its own does not answer, or if a handshake is about to be repeated.
    fn review_relay(&self, now: Now, links: &mut Links<'_>, at: usize, relays: &[(NodeId, IpAddr)]) {
        let link = &links.all[at];
        let Some(path) = &link.nat else { return };

        let relay_at = path.relay.and_then(|relay| links.by_vtep.get(&relay));
        let working_relay = relay_at.map(|at| &links.all[*at]).filter(|relay| relay.can_relay());
        let path_to_relay = working_relay.and_then(|relay| relay.nat.as_ref());
        let is_relay_sound = path_to_relay.is_some_and(|path| !path.has_recent_loss());

        let is_retry = link.current.is_none() && link.attempts > 0 && link.begins(now);
        if path.kind != LinkKind::ToPublic && (working_relay.is_none() || is_retry) {
            self.take_next_relay(now, &mut links.all[at], relays);
        }
        if let Some(path) = &mut links.all[at].nat {
            path.is_relay_sound = is_relay_sound;
        }
    }

    /// Sends the gossip that has waited for a session, and drops what has waited too long.
    fn retry_gossip(&mut self, now: Now, links: &mut Links<'_>) {
        for (since, vtep, datagram) in std::mem::take(&mut self.unsent) {
            if now < since + GOSSIP_WAIT_LIMIT && !send_gossip(now, links, vtep, &datagram, false) {
                self.unsent.push_back((since, vtep, datagram));
            }
        }
    }

    /// Takes the relay that ranks behind the present one, or else the best. Two hidden hosts rank by the lower name, so
    /// that both directions take one relay.
    fn take_next_relay(&self, now: Now, link: &mut PeerSessions, relays: &[(NodeId, IpAddr)]) {
        let name = self.name.map_or(link.peer.vtep, |own| own.min(link.peer.vtep));
        let order: Vec<IpAddr> = ranked(name, relays.iter().copied()).collect();
        let present = link.nat.as_ref().and_then(|path| path.relay);
        let behind = order.iter().position(|relay| Some(*relay) == present).and_then(|at| order.get(at + 1));
        if let Some(relay) = behind.or(order.first()) {
            link.use_relay(now, *relay);
        }
    }

    /// Does what a timer of the path at `at` asks for.
    fn act(&mut self, now: Now, links: &mut Links<'_>, at: usize, action: PathAction, relays: &[(NodeId, IpAddr)]) {
        match (action, links.all[at].path()) {
            (PathAction::Handshake, _) => links.all[at].handshake_soon(now),
            (PathAction::NextRelay, _) => self.take_next_relay(now, &mut links.all[at], relays),
            (PathAction::Check, Some(path)) => self.echo(now, links, (at, path), false, SendMode::Trial),
            (PathAction::Punch(PunchStep::Offer), Some(path)) => self.offer(now, links, (at, path), false),
            (PathAction::Punch(PunchStep::Try(candidates)), _) => {
                for to in candidates {
                    self.echo(now, links, (at, LinkPath::Direct(to)), false, SendMode::Trial);
                }
            }
            (_, None) => {}
        }
    }

    /// Sends a gossip datagram or a path probe. Gossip waits a moment for a session.
    pub(super) fn gossip(&mut self, now: Now, links: &mut Links<'_>, vtep: IpAddr, datagram: Vec<u8>, is_probe: bool) {
        if !send_gossip(now, links, vtep, &datagram, is_probe) && !is_probe {
            if self.unsent.len() >= MAX_QUEUED_GOSSIP {
                self.unsent.pop_front();
            }
            self.unsent.push_back((now, vtep, datagram));
        }
    }

    /// Handles a peer's control message on an encrypted link that crosses NAT: queues gossip, answers and evaluates
    /// echoes (the probes that validate a path), and starts hole punching. `from` is the peer's index in `links.all`,
    /// and the path on which the message has arrived.
    pub(super) fn receive(&mut self, now: Now, links: &mut Links<'_>, from: (usize, LinkPath), message: LinkMessage) {
        match message {
            // Gossip is the cluster's membership traffic, which the daemon fetches from this queue.
            LinkMessage::Gossip { datagram, .. } if self.received.len() < MAX_QUEUED_GOSSIP => {
                self.received.push_back(datagram.to_vec());
            }

            // The peer probes a path. Record its source address, which may have changed, and reply.
            LinkMessage::Echo { token, is_counter_echo, has_moved } => {
                record_echo_source(now, links, from, has_moved);
                self.answer_echo(now, links, from, token, is_counter_echo);
            }

            // The reply to an echo of this host confirms the path on which that echo has left.
            LinkMessage::EchoReply { token, seen } => self.on_echo_reply(now, links, from, token, seen),

            // The peer offers addresses for hole punching.
            LinkMessage::Candidates(offer) => self.take_offer(now, links, from, offer),
            // Gossip is dropped if its queue is full. Messages to and from relays are handled earlier.
            _ => {}
        }
    }

    /// Confirms the path on which the echo with `token` has left. `seen` is this host's address as the peer sees it,
    /// after NAT. A reply whose token matches no pending echo is ignored.
    fn on_echo_reply(
        &mut self,
        now: Now,
        links: &mut Links<'_>,
        (at, source): (usize, LinkPath),
        token: EchoToken,
        seen: Option<SocketAddr>,
    ) {
        let direct_arrival = links.all[at].echo_arrival(now, source);
        let Some(nat) = &mut links.all[at].nat else { return };
        let Some(probed_path) = nat.take_echo(now, token) else { return };
        if let Some(arrival) = direct_arrival {
            nat.on_peer_reply(arrival);
        }

        if let Some(seen) = seen {
            self.record_seen_address(now, links, at, seen);
        }
        if let Some(nat) = &mut links.all[at].nat {
            nat.confirm(probed_path);
        }
    }

    /// Replies to an echo, by which the peer `links.all[at]` tests the path `source`. If the link would move to that
    /// address, also tests it with a counter-echo, unless this echo is one itself.
    fn answer_echo(
        &mut self,
        now: Now,
        links: &mut Links<'_>,
        (at, source): (usize, LinkPath),
        token: EchoToken,
        is_counter_echo: bool,
    ) {
        let link = &mut links.all[at];

        // An attacker may have replayed the echo from another address. So the reply takes the present path unless that
        // is in doubt, and that path is tested soon, in case the peer has really moved.
        let back = link.path_back(source);
        if back != source {
            link.check_path(now);
        }

        let nat = link.nat.as_ref().zip(source.direct());
        let is_new = nat.is_some_and(|(nat, address)| nat.would_take(address));

        // Reply on `source` too if the peer has offered that address. Two hidden hosts may use different paths, and
        // the peer then hears the reply even if this host's path has just failed.
        let is_offered = back != source && nat.is_some_and(|(nat, address)| nat.offered.contains(&address.ip()));

        // `seen` tells the peer its address as this host sees it. A `Trial` is sent unfragmented, and may fail.
        links.tell(now, (at, back), &LinkMessage::EchoReply { token, seen: back.direct() }, SendMode::Trial);
        if is_offered {
            links.tell(now, (at, source), &LinkMessage::EchoReply { token, seen: source.direct() }, SendMode::Trial);
        }
        if is_new && !is_counter_echo {
            self.echo(now, links, (at, source), true, SendMode::Trial);
        }
    }

    /// The peer learns the token only by receiving on the path. So no member can direct this host's frames at a
    /// stranger.
    fn echo(&mut self, now: Now, links: &mut Links<'_>, to: (usize, LinkPath), is_counter_echo: bool, mode: SendMode) {
        let token = self.echo_tokens.number().to_be_bytes();
        let (at, path) = to;

        let mut has_moved = false;
        if let Some(nat) = &mut links.all[at].nat {
            nat.record_echo(now, token, path);
            has_moved = nat.is_announcing();
        }
        links.tell(now, to, &LinkMessage::Echo { token, is_counter_echo, has_moved }, mode);
    }

    /// Records where the public member at `at` sees this host. After a move, all peers must hear from the new address.
    fn record_seen_address(&mut self, now: Now, links: &mut Links<'_>, at: usize, seen: SocketAddr) {
        let Some(path) = links.all[at].nat.as_mut().filter(|path| path.kind == LinkKind::ToPublic) else { return };

        // Another port alone may mean nothing: the mapping of an idle link may expire alone.
        let does_port_count = path.is_own_relay || path.is_silent;
        let previous = path.seen.replace(seen);
        let moved_from = previous.filter(|old| old.ip() != seen.ip() || (*old != seen && does_port_count));

        let is_only_witness = links.all.iter().filter_map(|link| link.nat.as_ref()?.seen).count() == 1;
        if moved_from.is_some() || (is_only_witness && self.seen != Some(seen)) {
            self.seen = Some(seen);
            self.moves += 1;
        }

        let Some(moved_from) = moved_from else { return };
        let others = links.all.iter_mut().enumerate().filter(|(other, _)| *other != at);
        for path in others.filter_map(|(_, link)| link.nat.as_mut()) {
            // Otherwise each further member would bring the same news.
            path.seen = None;
            path.on_own_move(now, moved_from.ip() != seen.ip());
        }
    }

    /// Whether two public members see this host at one address with different ports.
    pub(super) fn is_symmetric(&self, links: &[PeerSessions]) -> bool {
        let Some(own) = self.seen else { return false };
        seen_addresses(links).any(|other| other.ip() == own.ip() && other.port() != own.port())
    }

    /// Sends a peer the addresses at which it may reach this host.
    fn offer(&self, now: Now, links: &mut Links<'_>, to: (usize, LinkPath), is_answer: bool) {
        let home = links.all[to.0].home;
        let local = self.local.iter().filter(|ip| ip.is_ipv4() == home.is_ipv4()).take(MAX_LOCAL_CANDIDATES);
        // Local addresses come first: behind one router, their path is the shorter one.
        let mut addresses: Vec<SocketAddr> = local.map(|ip| SocketAddr::new(*ip, home.port())).collect();
        for seen in seen_addresses(links.all).chain(self.seen).filter(|seen| seen.is_ipv4() == home.is_ipv4()) {
            if addresses.len() < MAX_CANDIDATES && addresses.iter().all(|known| known.ip() != seen.ip()) {
                addresses.push(seen);
            }
        }

        let offer = CandidateOffer { is_answer, is_symmetric: self.is_symmetric(links.all), addresses };
        links.tell(now, to, &LinkMessage::Candidates(offer), SendMode::Deliver);
    }

    /// Begins a round of hole punching to the addresses that a hidden peer has offered through a relay, and answers
    /// with this host's own. `from` is the index of the peer's link, and the path on which the offer came. An offer
    /// that is itself an answer gets none.
    fn take_offer(&mut self, now: Now, links: &mut Links<'_>, from: (usize, LinkPath), offer: CandidateOffer) {
        let CandidateOffer { is_answer, is_symmetric, mut addresses } = offer;
        let (at, LinkPath::Relayed { relay, .. }) = from else { return };
        let Some(path) = links.all[at].nat.as_mut().filter(|path| path.kind == LinkKind::BetweenHidden) else { return };
        path.offered = addresses.iter().map(SocketAddr::ip).collect();

        if !is_answer {
            // A peer makes an offer when it has lost the direct path or has moved, so fall back to its relay.
            path.relay = Some(relay);
            path.leave_direct(now, RelayReason::Punching);
        } else if matches!(path.current(), Some(LinkPath::Direct(_))) {
            // A direct path is in use already, so there is nothing to punch.
            return;
        }

        // Hosts in two homes often have the same private address, and an echo to it would reach this host itself.
        addresses.retain(|address| is_candidate(*address) && !self.local.contains(&address.ip()));
        path.punch.is_peer_symmetric = is_symmetric;

        // Unless a round is under way, send its first echoes. Their TTL is so low that they only open this host's own
        // NAT.
        if let Some(ttl) = path.punch.begin(now, addresses.clone()) {
            for to in addresses {
                self.echo(now, links, (at, LinkPath::Direct(to)), false, SendMode::Opening(ttl));
            }
        }

        if !is_answer {
            self.offer(now, links, from, true);
        }
    }
}

/// `false` if there is no session.
fn send_gossip(now: Now, links: &mut Links<'_>, vtep: IpAddr, datagram: &[u8], is_probe: bool) -> bool {
    let Some(&at) = links.by_vtep.get(&vtep) else { return false };
    let link = &mut links.all[at];
    let Some(path) = link.path().filter(|_| link.current.is_some()) else { return false };
    // Public hosts exchange no messages.
    if is_probe && link.nat.is_none() {
        links.send(now, path, [&[sealed::PROBE], datagram].concat(), SendMode::Trial);
        return true;
    }

    if let Some(nat) = &mut link.nat {
        nat.record_traffic();
    }
    let may_be_relayed = link.nat.as_ref().is_some_and(|nat| nat.kind == LinkKind::BetweenHidden);
    let is_padded = is_probe && may_be_relayed && matches!(path, LinkPath::Direct(_));
    let mode = if is_probe { SendMode::Trial } else { SendMode::Deliver };
    links.tell(now, (at, path), &LinkMessage::Gossip { datagram, is_padded }, mode);
    true
}

fn seen_addresses(links: &[PeerSessions]) -> impl Iterator<Item = SocketAddr> {
    links.iter().filter(|link| link.can_relay()).filter_map(|link| link.nat.as_ref()?.seen)
}
