//! The sessions with one peer, and their rekey, retransmit and keepalive timers.
//!
//! There are three kinds of sessions:
//!
//! * *current*: seals and opens datagrams.
//! * *others*: a few that only open datagrams. These are earlier sessions, whose last datagrams may still be in
//!   flight, and sessions that the peer has initiated. The latter may become current with their first datagram,
//!   which confirms that the peer has the keys.
//! * *pending*: this host has sent an initiation, and waits for the response.
//!
//! Two handshakes can cross each other, and then both hosts have two sessions. Both hosts then use
//! the session that the host with the lower public key has started.
//!
//! The times are WireGuard's (section 6 of its paper). Unlike in WireGuard, sessions exist without
//! traffic too.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::failure::HandshakeFailure;
use super::gate::{COOKIE_LIFETIME, HandshakeCookie};
use super::keys::{OpenedStats, SealedRoute, SealedStats};
use super::message::{LinkMessage, message_vni};
use super::migration::EchoArrival;
use super::noise::{HANDSHAKE_MAC_LEN, HandshakeInitiator, InitiationStamp};
use super::path::{LinkKind, LinkPath, NatPath};
use super::session::SealSession;
use crate::core::Now;
use crate::core::node_id::NodeId;
use crate::core::shard::ShardId;
use crate::core::stats::drops::DropReason;
use crate::wire::sealed::{HEADROOM, Header, TAG};
use crate::wire::vxlan::Vni;

/// The first retransmission timeout of an initiation. Exponential backoff raises it up to sixteenfold.
const INITIATION_RETRY: Duration = Duration::from_secs(1);
/// The initiator sends a keepalive to confirm a session, and repeats it after this time, with exponential backoff,
/// until the peer sends a datagram in the session. After [`MIN_INITIATION_INTERVAL`] it starts a new handshake, since
/// the peer may have restarted right after its response.
const CONFIRM_KEEPALIVE_RETRY: Duration = Duration::from_secs(1);
/// How long the responder waits for the first datagram in a session before it initiates its own.
const SESSION_CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);
/// The shortest time between two initiations that datagrams have triggered (WireGuard's REKEY_TIMEOUT).
const MIN_INITIATION_INTERVAL: Duration = Duration::from_secs(5);
/// A host that has received frames and has sent none sends a keepalive after this time (WireGuard's KEEPALIVE_TIMEOUT).
const PASSIVE_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// A host that has sent frames and has received none starts a new handshake after this time.
const NO_REPLY_TIMEOUT: Duration = Duration::from_secs(15);
/// The interval of keepalives that hold a NAT mapping open. Frames do not replace these keepalives, because frames
/// may leave from other ports.
const NAT_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(25);
/// Most sessions that only open datagrams. There is usually one. If responses are lost, the peer
/// repeats its initiation, and each makes a session.
const MAX_RECEIVE_ONLY_SESSIONS: usize = 4;
/// From this initiation without a session on, a public peer may be at another address than its route.
const INITIATIONS_TO_DOUBT: u32 = 2;
/// Most forged responses to one initiation that are decrypted.
pub(super) const MAX_FORGED_RESPONSES: u32 = 4;

/// Another member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealPeer {
    pub node: NodeId,
    /// The node's X25519 public key.
    pub public: [u8; 32],
    pub vtep: IpAddr,
    /// The private address of a public peer behind forwarded ports. A hidden host tries it while the VTEP is silent.
    pub listen: Option<IpAddr>,
    /// Whether a session is needed, because both hosts have endpoints on one encrypted network, or seal all frames.
    pub wanted: bool,
}

/// An initiation without a response so far.
pub(super) struct PendingInitiation {
    pub(super) initiator: HandshakeInitiator,
    /// The local index of the future session.
    pub(super) index: u32,
    /// The number of the ring key in the initiation.
    pub(super) ring: u32,
    pub(super) mac1: [u8; HANDSHAKE_MAC_LEN],
    pub(super) sent: Now,
    /// The path that a response validates.
    pub(super) to: LinkPath,
    /// Responses that were not authentic.
    pub(super) forged: u32,
}

/// An unbroken series of sessions.
#[derive(Clone, Copy)]
pub(super) struct SessionStreak {
    pub(super) since: Now,
    pub(super) handshakes: u64,
}

/// The sessions and timers of one peer.
pub(super) struct PeerSessions {
    pub(super) peer: SealPeer,
    /// The address and port of the peer's VTEP.
    pub(super) home: SocketAddr,
    /// The address that the last handshake has validated.
    pub(super) route: SocketAddr,
    /// Takes the place of `route` if either host is hidden.
    pub(super) nat: Option<NatPath>,
    /// Whether the peer's public key is higher than this host's.
    higher: bool,
    /// The peer's newest initiation, and when it came.
    pub(super) stamp: Option<(InitiationStamp, Now)>,
    pub(super) pending: Option<PendingInitiation>,
    pub(super) current: Option<SealSession>,
    /// Newest first.
    others: Vec<SealSession>,
    /// When to start the next handshake.
    begin_at: Option<Now>,
    /// When the last handshake began.
    begun: Option<Now>,
    /// Initiations since the last session.
    pub(super) attempts: u32,
    /// The passive keepalive: see [`PASSIVE_KEEPALIVE_TIMEOUT`].
    keepalive_at: Option<Now>,
    /// The initiator's next confirming keepalive: see [`CONFIRM_KEEPALIVE_RETRY`].
    repeat_at: Option<Now>,
    /// When the lack of replies triggers a handshake: see [`NO_REPLY_TIMEOUT`].
    no_reply_at: Option<Now>,
    /// The next NAT keepalive: see [`NAT_KEEPALIVE_INTERVAL`].
    nat_keepalive_at: Option<Now>,
    /// When the last frame was sealed, and when the last datagram was opened. Shards report both late, in any order.
    last_sent_at: Now,
    last_received_at: Now,
    /// The last other address that the peer was heard from. Each causes one check of the route.
    heard_at: Option<IpAddr>,
    /// That address, until it has had its one initiation or the route has answered.
    candidate: Option<SocketAddr>,
    cookie: Option<(HandshakeCookie, Now)>,
    pub(super) streak: Option<SessionStreak>,
    /// Why and when the last handshake failed.
    pub(super) failure: Option<(HandshakeFailure, Now)>,
    /// Another member claims the peer's VTEP or key.
    pub(super) contested: bool,
    pub(super) sealed: u64,
    pub(super) opened: u64,
    pub(super) drops: BTreeMap<&'static str, u64>,
    /// The local indexes of ended sessions.
    pub(super) retired: Vec<u32>,
    /// Whether a session is new, or has become the current one.
    pub(super) changed: bool,
}

impl PeerSessions {
    /// Creates the state for a peer without a session. No handshake is scheduled until `apply_peer`. `own` is this
    /// host's public key, which decides who initiates first.
    pub(super) fn new(peer: SealPeer, home: SocketAddr, own: &[u8; 32]) -> PeerSessions {
        PeerSessions {
            home,
            route: home,
            nat: None,
            higher: peer.public > *own,
            peer: SealPeer { wanted: false, ..peer },
            stamp: None,
            pending: None,
            current: None,
            others: Vec::new(),
            begin_at: None,
            begun: None,
            attempts: 0,
            keepalive_at: None,
            repeat_at: None,
            no_reply_at: None,
            nat_keepalive_at: None,
            last_sent_at: Now::ZERO,
            last_received_at: Now::ZERO,
            heard_at: None,
            candidate: None,
            cookie: None,
            streak: None,
            failure: None,
            contested: false,
            sealed: 0,
            opened: 0,
            drops: BTreeMap::new(),
            retired: Vec::new(),
            changed: false,
        }
    }

    /// Sets which hosts are hidden. A restart can change that, and the peer's first handshake may come before the news.
    pub(super) fn set_kind(&mut self, kind: Option<LinkKind>, home: SocketAddr) {
        if self.nat.as_ref().map(|path| (path.kind, path.home)) != kind.map(|kind| (kind, home)) {
            let direct = self.current.as_ref().map(|_| self.route);
            self.nat = kind.map(|kind| NatPath::new(kind, home, direct));
        }
    }

    /// Takes over what the cluster's tables say of the peer, and schedules the next handshake, or cancels it if no
    /// session is wanted. If this host has the higher public key, it waits for `delay`, so that the peer initiates
    /// first. A hidden host does not wait for a public peer.
    pub(super) fn apply_peer(&mut self, now: Now, peer: SealPeer, home: SocketAddr, delay: Now) {
        let moved = home != self.home;

        // `home` is the peer's VTEP and port. Datagrams follow it, unless they have been going to another address.
        if moved {
            if self.route == self.home {
                self.route = home;
            }
            self.home = home;
        }
        if let Some(path) = &mut self.nat {
            path.listen = peer.listen.map(|ip| SocketAddr::new(ip, home.port()));
        }

        let wanted = peer.wanted;
        self.peer = peer;
        if !wanted {
            self.begin_at = None;
            self.forget_pending();
        } else if moved || self.begin_at.is_none() {
            // `higher` says that the peer has the higher public key.
            let delay = if self.higher || self.is_kind(LinkKind::ToPublic) { Now::ZERO } else { delay };
            self.begin_at = Some(match &self.current {
                Some(session) if !moved => session.rekey_at(),
                _ => now + delay,
            });
        }
    }

    /// Schedules a handshake, if the current session was made with another pre-shared key than number `ring`.
    pub(super) fn schedule_rekey_to(&mut self, now: Now, ring: u32) {
        if let Some(session) = self.current.as_ref().filter(|session| session.terms.ring != ring)
            && self.peer.wanted
        {
            let renew = session.renew_at(now);
            self.begin_at = Some(self.begin_at.map_or(renew, |at| at.min(renew)));
        }
    }

    /// Sets whether another member claims the peer's VTEP or key. If so, all sessions end.
    pub(super) fn set_contested(&mut self, contested: bool) {
        self.contested = contested;
        if contested {
            self.peer.wanted = false;
            self.pending = None;
            self.current = None;
            self.streak = None;
            self.others.clear();
            self.begin_at = None;
            self.stop_keepalives();
        }
    }

    /// All sessions that open datagrams.
    pub(super) fn sessions(&self) -> impl Iterator<Item = &SealSession> {
        self.current.iter().chain(&self.others)
    }

    /// The local indexes of all sessions with the peer.
    pub(super) fn indices(&self) -> impl Iterator<Item = u32> {
        self.sessions().map(|session| session.terms.index).chain(self.pending.iter().map(|p| p.index))
    }

    pub(super) fn is_kind(&self, kind: LinkKind) -> bool {
        self.nat.as_ref().is_some_and(|path| path.kind == kind)
    }

    /// Where to send datagrams for the peer. Those on a relayed path take the relay's route instead.
    pub(super) fn route(&self) -> SealedRoute {
        match &self.nat {
            None => SealedRoute { to: self.route, translated: self.route != self.home },
            // One socket needs one mapping of the router.
            Some(path) => SealedRoute { to: path.current().map_or(self.route, LinkPath::address), translated: true },
        }
    }

    /// The path to the peer. There is one whenever there is a session.
    pub(super) fn path(&self) -> Option<LinkPath> {
        self.nat.as_ref().map_or(Some(LinkPath::Direct(self.route)), NatPath::current)
    }

    /// The path to the peer, if it is hidden and has a session.
    pub(super) fn path_to_hidden(&self) -> Option<LinkPath> {
        self.nat.as_ref().filter(|path| path.kind != LinkKind::ToPublic && self.current.is_some())?.current()
    }

    /// The path for the answer to an initiation or an echo. Anybody may have sent a copy of it, so an unknown source
    /// gets the answer only if the present path is in doubt. A public host that calls through a relay is answered
    /// directly, and so learns the address.
    pub(super) fn path_back(&self, source: LinkPath) -> LinkPath {
        match source {
            LinkPath::Relayed { relay, .. } if self.is_kind(LinkKind::BetweenHidden) => {
                LinkPath::Relayed { relay, peer: self.peer.vtep }
            }
            LinkPath::Relayed { .. } => LinkPath::Direct(self.home),
            LinkPath::Direct(address) if address == self.home && self.is_public() => source,
            LinkPath::Direct(_) => self.path().filter(|_| !self.is_path_doubted()).unwrap_or(source),
        }
    }

    /// Whether the peer accepts datagrams at its VTEP.
    fn is_public(&self) -> bool {
        self.nat.as_ref().is_none_or(|path| path.kind == LinkKind::ToPublic)
    }

    /// Whether the present path has failed to answer. Only this host's own challenges count, which are echoes or else
    /// initiations: the response to a replayed initiation goes unanswered on the best of paths.
    pub(super) fn is_path_doubted(&self) -> bool {
        match &self.nat {
            Some(path) if self.current.is_some() => path.is_doubted(),
            _ => !self.is_public() || self.attempts >= INITIATIONS_TO_DOUBT,
        }
    }

    /// Challenges the present path soon, because the peer was heard on another. Public hosts do so by a handshake.
    pub(super) fn check_path(&mut self, now: Now) {
        let soon = now + INITIATION_RETRY;
        match &mut self.nat {
            Some(path) => path.check_soon(),
            None => self.begin_at = Some(self.begin_at.map_or(soon, |at| at.min(soon))),
        }
    }

    /// The arrival of an echo or a reply on this path. `None` if it is relayed.
    pub(super) fn echo_arrival(&self, now: Now, source: LinkPath) -> Option<EchoArrival> {
        let replays = self.drops.get(DropReason::SealedReplay.name()).copied().unwrap_or(0);
        Some(EchoArrival { at: now, source: source.direct()?, replays })
    }

    /// Whether the peer is public, and answers.
    pub(super) fn can_relay(&self) -> bool {
        self.current.is_some()
            && self.nat.as_ref().is_none_or(|path| path.kind == LinkKind::ToPublic && !path.is_silent)
    }

    /// Calls the hidden peer through this relay from now on. The first relay ends the wait for a handshake.
    pub(super) fn use_relay(&mut self, now: Now, relay: IpAddr) {
        let Some(path) = &mut self.nat else { return };
        if path.relay.replace(relay).is_none() && self.current.is_none() && self.others.is_empty() {
            self.attempts = 0;
            self.begin_at = self.begin_at.map(|_| now);
        }
    }

    /// Begins a handshake as soon as a retransmission could.
    pub(super) fn reconnect(&mut self, now: Now) {
        let soonest = self.begun.map_or(now, |begun| now.max(begun + INITIATION_RETRY));
        self.begin_at = self.begin_at.map(|at| at.min(soonest));
    }

    /// Where to send the next initiation. Goes to the route, every other time to the peer's VTEP, and to a candidate
    /// once both have failed. `None` for a hidden peer without an address or a relay.
    pub(super) fn target(&self) -> Option<LinkPath> {
        match &self.nat {
            None if self.candidate.is_some() && self.is_path_doubted() => self.candidate.map(LinkPath::Direct),
            None => Some(LinkPath::Direct(if self.attempts.is_multiple_of(2) { self.route } else { self.home })),
            Some(path) => path.handshake_target(self.attempts),
        }
    }

    /// When to call [`PeerSessions::tick`] next.
    pub(super) fn due(&self) -> Option<Now> {
        let ends = self.sessions().map(SealSession::end).min();
        let lives = [self.keepalive_at, self.repeat_at, self.nat_keepalive_at];
        let path = self.nat.as_ref().filter(|_| self.current.is_some()).map(NatPath::due);
        lives.into_iter().chain([self.begin_at, self.no_reply_at, ends, path]).flatten().min()
    }

    /// Whether a handshake is due.
    pub(super) fn begins(&self, now: Now) -> bool {
        self.begin_at.is_some_and(|at| at <= now)
    }

    /// Ends expired sessions. Returns a keepalive if one is due.
    pub(super) fn tick(&mut self, now: Now) -> Option<Vec<u8>> {
        self.expire(now);
        if has_expired(self.no_reply_at, now) {
            self.no_reply_at = None;
            self.handshake_soon(now);
        }

        if has_expired(self.repeat_at, now) {
            let age = self.current.as_ref().map_or(MIN_INITIATION_INTERVAL, |session| session.age(now));
            if age >= MIN_INITIATION_INTERVAL {
                self.repeat_at = None;
                self.handshake_soon(now);
            } else {
                self.repeat_at = Some(now + age.max(CONFIRM_KEEPALIVE_RETRY));
                return self.keepalive(now);
            }
        }

        if has_expired(self.keepalive_at, now) || has_expired(self.nat_keepalive_at, now) {
            return self.keepalive(now);
        }
        None
    }

    /// Whether a datagram may trigger a handshake again.
    fn may_initiate(&self, now: Now) -> bool {
        self.begun.is_none_or(|begun| begun + MIN_INITIATION_INTERVAL <= now)
    }

    /// Starts a handshake, if the last one is not too recent.
    pub(super) fn handshake_soon(&mut self, now: Now) {
        if self.peer.wanted && self.may_initiate(now) {
            self.begin_at = Some(now);
        }
    }

    /// Whether an old initiation is a reason for one of this host. One that may just have been delayed or duplicated
    /// is not.
    pub(super) fn is_stale(&self, now: Now) -> bool {
        let settled = self.stamp.is_some_and(|(_, at)| at + MIN_INITIATION_INTERVAL <= now);
        let known = self.peer.wanted || self.current.is_some();
        settled && known && self.may_initiate(now)
    }

    /// Lets an old initiation of a hidden peer pass now and then, if its path was given up. This host may have no way
    /// to call one that comes back with an earlier clock. Only the initiator can use the response.
    pub(super) fn admit_stale(&mut self, now: Now) -> bool {
        let Some(path) = &self.nat else { return false };
        let is_lost = path.kind == LinkKind::ToHidden && (path.is_silent || self.current.is_none());

        match &mut self.stamp {
            Some((_, admitted_at)) if is_lost && *admitted_at + MIN_INITIATION_INTERVAL <= now => {
                *admitted_at = now;
                true
            }
            _ => false,
        }
    }

    /// Records that an initiation was sent, or could not be made, and schedules the retransmission with backoff and
    /// jitter.
    pub(super) fn begun(&mut self, now: Now, pending: Option<PendingInitiation>) {
        let jitter = pending.as_ref().map_or(0, |pending| pending.index % 256);
        // A public host cannot tell a hidden one that it is back, and all their gossip waits for the link.
        let doublings = self.nat.as_ref().map_or(4, |path| if path.kind == LinkKind::ToPublic { 1 } else { 2 });
        let wait = INITIATION_RETRY * (1 << self.attempts.min(doublings));

        self.candidate = self.candidate.filter(|_| !self.is_path_doubted());
        self.attempts = self.attempts.saturating_add(1);
        self.begun = Some(now);
        self.begin_at = if self.peer.wanted { Some(now + wait + Duration::from_millis(jitter.into())) } else { None };
        self.forget_pending();
        self.pending = pending;
    }

    /// Keeps a cookie for the next initiations, and sends the next one soon.
    pub(super) fn take_cookie(&mut self, now: Now, cookie: HandshakeCookie) {
        self.cookie = Some((cookie, now));
        self.begin_at = self.begin_at.map(|at| at.min(now + INITIATION_RETRY));
    }

    /// The cookie for the next initiation, if it is still valid.
    pub(super) fn cookie(&self, now: Now) -> Option<&HandshakeCookie> {
        let (cookie, received_at) = self.cookie.as_ref()?;
        if now < *received_at + COOKIE_LIFETIME { Some(cookie) } else { None }
    }

    /// Adds a session that this host has started. Returns the keepalive that tells the peer to use
    /// it.
    pub(super) fn initiated(&mut self, now: Now, session: SealSession) -> Option<Vec<u8>> {
        if self.current.as_ref().is_some_and(|current| !self.higher && session.crosses(current)) {
            self.keep(session);
            return None;
        }
        self.establish(now, session);
        self.repeat_at = Some(now + CONFIRM_KEEPALIVE_RETRY);
        self.keepalive(now)
    }

    /// Adds a session that the peer has started from `source`. If the peer does not use it soon, this host starts its
    /// own.
    pub(super) fn responded(&mut self, now: Now, source: LinkPath, session: SealSession) {
        if source.direct().is_some() && source != session.terms.route {
            self.check_path(now);
        } else {
            self.attempts = 0;
            self.begin_at = self.begin_at.map(|at| match self.current {
                Some(_) => at.max(now + SESSION_CONFIRM_TIMEOUT),
                None => now + SESSION_CONFIRM_TIMEOUT,
            });
        }
        self.keep(session);
    }

    /// Seals a datagram of the common shard for a shard of the peer. Also returns whether a rekey is due.
    pub(super) fn seal(
        &mut self,
        now: Now,
        to: ShardId,
        vni: Vni,
        datagram: &mut [u8],
    ) -> Result<(SealedRoute, bool), DropReason> {
        let route = self.route();
        let session = self.current.as_mut().ok_or(DropReason::NoSession)?;
        let needs_rekey = session.lanes.seal(now, (to, route), vni, datagram)?;
        Ok((route, needs_rekey))
    }

    /// Seals a message in the current session.
    pub(super) fn seal_message(&mut self, now: Now, message: &LinkMessage<'_>) -> Option<Vec<u8>> {
        let mut datagram = vec![0; HEADROOM];
        message.write(self.peer.vtep, &mut datagram);
        datagram.extend([0; TAG]);
        self.seal(now, ShardId::COMMON, message_vni(), &mut datagram).ok()?;
        self.sealed += 1;
        self.keepalive_at = None;
        Some(datagram)
    }

    /// Whether a frame at this time can move no timer. Relayed frames alternate between two links, so they never
    /// repeat the host's last frame.
    pub(super) fn has_recorded_sent(&self, now: Now) -> bool {
        self.nat.is_some() && self.last_sent_at == now
    }

    /// Whether a frame that was opened at this time, in the session `index`, can move no timer.
    pub(super) fn has_recorded_received(&self, now: Now, index: u32) -> bool {
        self.nat.is_some()
            && self.last_received_at == now
            && self.repeat_at.is_none()
            && self.current.as_ref().is_some_and(|session| session.terms.index == index)
    }

    /// Updates counters and timers for sealed frames.
    pub(super) fn record_sent(&mut self, now: Now, SealedStats { datagrams, last, needs_rekey }: SealedStats) {
        if needs_rekey {
            self.handshake_soon(now);
        }
        self.sealed += datagrams;
        if let Some(path) = &mut self.nat {
            path.record_traffic();
        }

        self.last_sent_at = self.last_sent_at.max(last);
        if last >= self.last_received_at {
            self.keepalive_at = None;
            self.no_reply_at.get_or_insert(last + NO_REPLY_TIMEOUT);
        }
    }

    /// Opens a datagram for the common shard in one of the sessions.
    pub(super) fn open(&mut self, now: Now, header: &Header, datagram: &mut [u8]) -> Result<Option<Vni>, DropReason> {
        let mut sessions = self.current.iter_mut().chain(&mut self.others);
        let session = sessions.find(|session| session.terms.index == header.index);
        session.ok_or(DropReason::SealedUnknownKey)?.lanes.open(now, header, datagram)
    }

    /// Updates counters and timers for datagrams that were opened in a session. Returns a path if a handshake should
    /// take it.
    pub(super) fn record_received(&mut self, now: Now, index: u32, heard: OpenedStats) -> Option<LinkPath> {
        let OpenedStats { datagrams, frames, last, source } = heard;
        self.opened += datagrams;
        self.last_received_at = self.last_received_at.max(last);

        let awaits_reply = self.last_sent_at > self.last_received_at;
        self.no_reply_at = if awaits_reply { Some(self.last_sent_at + NO_REPLY_TIMEOUT) } else { None };
        if frames > 0 && last >= self.last_sent_at {
            self.keepalive_at.get_or_insert(last + PASSIVE_KEEPALIVE_TIMEOUT);
        }

        let taken = self.prefer(now, index);
        let current = self.current.as_ref().filter(|session| session.terms.index == index)?;
        let young = !current.terms.is_initiator && current.age(now) < PASSIVE_KEEPALIVE_TIMEOUT;
        self.repeat_at = None;
        if young && (frames < datagrams || taken) {
            // The peer has started the session, and repeats its keepalive until it gets a datagram.
            self.keepalive_at = Some(now);
        }
        self.elsewhere(now, source.ip())
    }

    /// Roaming: if a datagram came from a new address, the peer may have moved, or a stranger's copy was faster.
    /// Returns the path for a handshake that tells which. Only the IP address counts, since frames leave from many
    /// ports. Links with a hidden host move by echoes instead.
    fn elsewhere(&mut self, now: Now, source: IpAddr) -> Option<LinkPath> {
        let elsewhere = self.nat.is_none() && source != self.route.ip() && self.heard_at != Some(source);
        if !elsewhere || !self.may_initiate(now) {
            return None;
        }
        self.heard_at = Some(source);
        self.candidate = Some(SocketAddr::new(source, self.home.port()));
        if source == self.home.ip() { Some(LinkPath::Direct(self.home)) } else { self.target() }
    }

    /// Makes the session of a received datagram the current one, if it is better.
    fn prefer(&mut self, now: Now, index: u32) -> bool {
        let Some(at) = self.others.iter().position(|other| other.terms.index == index) else {
            return false;
        };
        let other = &self.others[at];
        let preferred = self.current.as_ref().is_none_or(|current| match other.crosses(current) {
            true => !self.higher || other.terms.is_initiator,
            false => other.terms.made >= current.terms.made,
        });
        if preferred {
            let session = self.others.remove(at);
            self.establish(now, session);
        }
        preferred
    }

    /// Completes a handshake: makes its `session` the one that encrypts frames for this peer, adopts the path that the
    /// handshake has validated, and resets the timers. The previous session is kept for decrypting only.
    fn establish(&mut self, now: Now, session: SealSession) {
        self.failure = None;
        self.changed = true;

        self.adopt_path(now, session.terms.route);
        self.count_handshake(now);
        self.restart_timers(now, &session);

        if let Some(before) = self.current.replace(session) {
            self.keep(before);
        }
    }

    /// Sends on the path that a handshake has just validated. Other addresses of the peer need no check any more.
    fn adopt_path(&mut self, now: Now, validated: LinkPath) {
        self.candidate = None;
        if let LinkPath::Direct(route) = validated
            && route != self.route
        {
            self.route = route;
            self.heard_at = None;
        }
        if let Some(path) = &mut self.nat {
            let is_first_session = self.current.is_none();
            path.establish(now, validated, is_first_session);
        }
    }

    /// Extends the streak, which counts the handshakes since the peer was last without a valid session.
    fn count_handshake(&mut self, now: Now) {
        let unbroken = self.streak.filter(|_| self.current.as_ref().is_some_and(|old| now < old.end()));
        let SessionStreak { since, handshakes } = unbroken.unwrap_or(SessionStreak { since: now, handshakes: 0 });
        self.streak = Some(SessionStreak { since, handshakes: handshakes + 1 });
    }

    /// Replaces the timers of the handshake with those of its new `session`.
    fn restart_timers(&mut self, now: Now, session: &SealSession) {
        // Stop retrying. The next handshake is the rekey, if this host needs a session with the peer.
        self.forget_pending();
        self.attempts = 0;
        self.begin_at = if self.peer.wanted { Some(session.rekey_at()) } else { None };

        // If either host sees the other through NAT, keepalives hold the mapping open. A link with a hidden host needs
        // none, because it sends periodic echoes.
        let sends_echoes = self.nat.is_some();
        let needs_keepalive = !sends_echoes && (session.terms.is_behind_nat || self.route().translated);
        self.nat_keepalive_at = if needs_keepalive { Some(now + NAT_KEEPALIVE_INTERVAL) } else { None };

        // Cancel the timeout for missing replies, and the repetition of the keepalive that confirms a handshake.
        self.no_reply_at = None;
        self.repeat_at = None;
    }

    /// Stops all keepalives.
    fn stop_keepalives(&mut self) {
        self.keepalive_at = None;
        self.repeat_at = None;
        self.nat_keepalive_at = None;
        self.no_reply_at = None;
    }

    /// Keeps a session for opening datagrams.
    fn keep(&mut self, session: SealSession) {
        self.changed = true;
        self.others.insert(0, session);
        let room = MAX_RECEIVE_ONLY_SESSIONS.min(self.others.len());
        self.retired.extend(self.others.drain(room..).map(|other| other.terms.index));
    }

    fn forget_pending(&mut self) {
        self.retired.extend(self.pending.take().map(|pending| pending.index));
    }

    /// Ends expired sessions.
    fn expire(&mut self, now: Now) {
        if let Some(session) = self.current.take_if(|session| session.end() <= now) {
            self.retired.push(session.terms.index);
            self.stop_keepalives();
            self.streak = None;
            self.handshake_soon(now);
        }

        for session in self.others.extract_if(.., |session| session.end() <= now) {
            self.retired.push(session.terms.index);
        }
    }

    fn keepalive(&mut self, now: Now) -> Option<Vec<u8>> {
        self.keepalive_at = None;
        if self.nat_keepalive_at.is_some() {
            self.nat_keepalive_at = Some(now + NAT_KEEPALIVE_INTERVAL);
        }
        let route = self.route();
        let datagram = self.current.as_mut()?.lanes.sender(ShardId::COMMON, route)?.keepalive().ok()?;
        self.sealed += 1;
        Some(datagram)
    }
}

fn has_expired(timer: Option<Now>, now: Now) -> bool {
    timer.is_some_and(|at| at <= now)
}
