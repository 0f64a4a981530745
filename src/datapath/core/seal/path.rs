//! The path of a link with a hidden host: direct or through a relay, and the echoes that keep it true.
//!
//! Each host chooses the path on which it sends, and sessions do not depend on paths. A path counts once the peer has
//! answered an echo or a handshake message that *left* on it, as in QUIC's path validation (RFC 9000 section 8.2). The
//! answer's source proves nothing: anybody can send a copy from anywhere. A stranger can also pass a challenge on, so
//! another address gets none while the present path answers, unless the peer has [moved](super::migration) there. The
//! echoes also hold NAT mappings open.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::echo_loss::{EchoGaps, PATH_CHOICE_HOLD_TIME, PathChoice};
use super::message::EchoToken;
use super::migration::{EchoArrival, PeerMigration};
use super::punch::{HolePunch, PunchStep, RelayReason};
use crate::core::Now;

/// Between two checks of a path that carries traffic, or leads to one of this host's relays.
const BUSY_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Between two checks of other paths. Some routers forget a mapping after 20 s.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const ECHO_RETRY: Duration = Duration::from_millis(500);
const SILENT_ECHO_RETRY: Duration = Duration::from_secs(1);
/// After this many lost echoes, another direct address may replace the path.
const LOST_ECHOES_TO_DOUBT: u8 = 2;
/// After this many, a handshake begins: a public host that has restarted cannot call.
const LOST_ECHOES_TO_HANDSHAKE: u8 = 3;
/// After this many, the path is given up. That is 5 s after its end at the latest, and TCP retransmits after 6.2 s.
const LOST_ECHOES_TO_GIVE_UP: u8 = 6;
/// Answered echoes that announce a move. At [`ECHO_RETRY`], they last three times as long as the peer waits.
const MOVE_ANNOUNCEMENTS: u8 = 6;
/// A reply must show that the peer is on a path now, not that it once was.
const ECHO_LIFETIME: Duration = Duration::from_secs(10);
/// Echoes that leave closer together than this may overtake each other.
const ECHO_REORDER_WINDOW: Duration = Duration::from_millis(250);
/// A round of hole punching sends up to 30.
const MAX_PENDING_ECHOES: usize = 64;

/// The way on which a datagram has come, or leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkPath {
    Direct(SocketAddr),
    /// Both addresses are VTEPs.
    Relayed {
        relay: IpAddr,
        peer: IpAddr,
    },
}

impl LinkPath {
    /// `None` for a relayed path.
    pub(super) fn direct(self) -> Option<SocketAddr> {
        if let LinkPath::Direct(address) = self { Some(address) } else { None }
    }

    /// Stands for the other end in cookies, rate limits and counters.
    pub fn address(self) -> SocketAddr {
        match self {
            LinkPath::Direct(address) => address,
            LinkPath::Relayed { peer, .. } => SocketAddr::new(peer, 0),
        }
    }
}

/// Which ends of a link are hidden.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkKind {
    /// Only this host.
    ToPublic,
    /// Only the peer. A relay carries initiations, and nothing else: the peer can always call.
    ToHidden,
    BetweenHidden,
}

impl LinkKind {
    /// `None` for two public hosts.
    pub(super) fn of(is_hidden: bool, is_peer_hidden: bool) -> Option<LinkKind> {
        match (is_hidden, is_peer_hidden) {
            (false, false) => None,
            (true, false) => Some(LinkKind::ToPublic),
            (false, true) => Some(LinkKind::ToHidden),
            (true, true) => Some(LinkKind::BetweenHidden),
        }
    }
}

/// What a path's timers ask for.
pub(super) enum PathAction {
    /// Send an echo on the present path.
    Check,
    Handshake,
    NextRelay,
    Punch(PunchStep),
}

/// An echo without a reply so far.
struct PendingEcho {
    token: EchoToken,
    path: LinkPath,
    sent: Now,
}

pub(super) struct NatPath {
    pub(super) kind: LinkKind,
    /// The peer's VTEP and port.
    pub(super) home: SocketAddr,
    /// Where a public peer is within its own LAN.
    pub(super) listen: Option<SocketAddr>,
    direct: Option<SocketAddr>,
    /// It stays while the path is direct, and when no other relay is there.
    pub(super) relay: Option<IpAddr>,
    /// Whether any public member answers this host.
    pub(super) has_relay: bool,
    /// The path that the other shards know.
    published: Option<LinkPath>,
    /// When the last echo left. `None` if the next is due at once.
    checked_at: Option<Now>,
    lost_echoes: u8,
    /// Oldest first.
    pending_echoes: VecDeque<PendingEcho>,
    /// The path and the departure of the last echo that was answered on the present path.
    last_answered: Option<(LinkPath, Now)>,
    /// Of that path.
    gaps: EchoGaps,
    choice: Option<PathChoice>,
    /// Whether this host's link with the relay answers, and has lost no echo lately.
    pub(super) is_relay_sound: bool,
    /// Whether the peer was heard from another address since the last echo.
    is_heard_elsewhere: bool,
    /// How many more echoes must be answered on a direct path until the peer knows of this host's move.
    announcements_left: u8,
    migration: PeerMigration,
    /// The addresses in the peer's last offer of candidates.
    pub(super) offered: Vec<IpAddr>,
    /// Whether frames or gossip have left since the last echo.
    is_used: bool,
    /// The peer is one of this host's relays, and tells it of a new address.
    pub(super) is_own_relay: bool,
    /// The path was given up, and no other has answered yet.
    pub(super) is_silent: bool,
    /// The address at which a public peer sees this host.
    pub(super) seen: Option<SocketAddr>,
    pub(super) punch: HolePunch,
}

impl NatPath {
    /// Creates the unchecked path of a link with a hidden end. A public peer is reached directly at `home`, its VTEP
    /// and port. For a hidden peer, `direct` is the address of an existing session.
    pub(super) fn new(kind: LinkKind, home: SocketAddr, direct: Option<SocketAddr>) -> NatPath {
        NatPath {
            kind,
            home,
            listen: None,
            direct: if kind == LinkKind::ToPublic { Some(home) } else { direct },
            relay: None,
            has_relay: false,
            published: None,
            checked_at: None,
            lost_echoes: 0,
            pending_echoes: VecDeque::new(),
            last_answered: None,
            gaps: EchoGaps::default(),
            choice: None,
            is_relay_sound: false,
            is_heard_elsewhere: false,
            // A hidden host's first echoes say that it may have moved. A change of address renews all sessions, as a
            // restart does, and after either the peer may still have the old path.
            announcements_left: if kind == LinkKind::ToHidden { 0 } else { MOVE_ANNOUNCEMENTS },
            migration: PeerMigration::default(),
            offered: Vec::new(),
            is_used: false,
            is_own_relay: false,
            is_silent: false,
            seen: None,
            punch: HolePunch::new(Now::ZERO, RelayReason::Idle),
        }
    }

    /// The path of frames and messages.
    pub(super) fn current(&self) -> Option<LinkPath> {
        self.direct.map(LinkPath::Direct).or_else(|| self.relayed().filter(|_| self.kind == LinkKind::BetweenHidden))
    }

    fn relayed(&self) -> Option<LinkPath> {
        self.relay.map(|relay| LinkPath::Relayed { relay, peer: self.home.ip() })
    }

    /// Where an initiation goes. Every other one takes the way that does not depend on a NAT mapping.
    pub(super) fn handshake_target(&self, attempts: u32) -> Option<LinkPath> {
        let last = self.direct.map(LinkPath::Direct);
        // Without hairpinning (RFC 4787 section 6), the VTEP does not answer within the peer's own LAN.
        let public = self.listen.filter(|_| self.direct == Some(self.home)).unwrap_or(self.home);
        let sure = if self.kind == LinkKind::ToPublic { Some(LinkPath::Direct(public)) } else { self.relayed() };
        if attempts.is_multiple_of(2) { last.or(sure) } else { sure.or(last) }
    }

    /// Whether the path has changed since the last call.
    pub(super) fn take_moved(&mut self) -> bool {
        let current = self.current();
        std::mem::replace(&mut self.published, current) != current
    }

    pub(super) fn record_traffic(&mut self) {
        self.is_used = true;
        self.punch.has_traffic |= self.wants_direct();
    }

    fn wants_direct(&self) -> bool {
        self.kind == LinkKind::BetweenHidden && self.direct.is_none() && !self.avoids_direct()
    }

    /// Whether this host has left the direct path because it was lossy.
    pub(super) fn avoids_direct(&self) -> bool {
        matches!(self.choice, Some(PathChoice::Relay { .. }))
    }

    /// Whether the present path has lost an echo lately.
    pub(super) fn has_recent_loss(&self) -> bool {
        self.present_gaps().has_recent()
    }

    fn present_gaps(&self) -> EchoGaps {
        let is_present = self.last_answered.is_some_and(|(path, _)| Some(path) == self.current());
        if is_present { self.gaps } else { EchoGaps::default() }
    }

    /// Records whether echoes were lost before one that has been answered on the present path (RFC 9002 section 6.1).
    fn record_answered(&mut self, echo: &PendingEcho) {
        match self.last_answered.filter(|(path, _)| *path == echo.path) {
            Some((_, before)) if echo.sent < before => return,
            Some((_, before)) => {
                let follows_gap = self.pending_echoes.iter().any(|unanswered| {
                    let is_between = before < unanswered.sent && unanswered.sent + ECHO_REORDER_WINDOW < echo.sent;
                    unanswered.path == echo.path && is_between
                });
                self.gaps.record_reply(follows_gap);
            }
            None => self.gaps = EchoGaps::default(),
        }
        self.last_answered = Some((echo.path, echo.sent));
    }

    /// Leaves a lossy direct path for the relay, and returns if that is no better.
    fn choose_by_loss(&mut self, now: Now) {
        self.choice.take_if(|choice| choice.has_expired(now));
        if !self.present_gaps().is_lossy() {
            return;
        }

        let until = now + PATH_CHOICE_HOLD_TIME;
        match (self.choice, self.direct) {
            (None, Some(direct)) if self.is_relay_sound => {
                let has_left = self.leave_direct(now, RelayReason::Lossy);
                if has_left {
                    self.choice = Some(PathChoice::Relay { direct, until });
                }
            }
            (Some(PathChoice::Relay { .. }), _) => self.choice = Some(PathChoice::Direct { until }),
            _ => {}
        }
    }

    fn check_now(&mut self) {
        self.checked_at = None;
    }

    /// This hidden host may have a new address. The old one may go on answering, so the peer must be told.
    pub(super) fn announce_move(&mut self) {
        self.announcements_left = MOVE_ANNOUNCEMENTS;
        self.check_now();
    }

    pub(super) fn is_announcing(&self) -> bool {
        self.announcements_left > 0
    }

    /// Records where an echo of the peer has come from. `has_moved`: it announces a move.
    pub(super) fn on_peer_echo(&mut self, arrival: EchoArrival, has_moved: bool) {
        if self.direct == Some(arrival.source) {
            self.migration = PeerMigration::default();
            return;
        }

        self.migration.is_announced |= has_moved;
        let may_follow = match self.kind {
            // A public peer signs its new VTEP.
            LinkKind::ToPublic => false,
            LinkKind::ToHidden => true,
            // Each chooses its own path, so two that always followed each other could swap paths for ever.
            LinkKind::BetweenHidden => self.migration.is_announced,
        };
        if may_follow {
            self.migration.record_echo(arrival);
            self.is_heard_elsewhere = true;
        }
    }

    /// Records where the reply to a pending echo has come from.
    pub(super) fn on_peer_reply(&mut self, arrival: EchoArrival) {
        self.migration.record_reply(arrival);
    }

    /// The peer was heard from another address, so the present path may have ended (RFC 9000 section 9.3.3). Between
    /// two hidden hosts that is normal, since each chooses its own path.
    pub(super) fn check_soon(&mut self) {
        self.is_heard_elsewhere |= self.kind != LinkKind::BetweenHidden;
    }

    fn check_at(&self) -> Now {
        let interval = match self.lost_echoes {
            0 if self.is_heard_elsewhere => ECHO_RETRY,
            0 if self.is_announcing() && self.direct.is_some() => ECHO_RETRY,
            // More echoes tell sooner whether the loss lasts.
            0 if self.kind == LinkKind::BetweenHidden && self.is_used && self.has_recent_loss() => ECHO_RETRY,
            0 if self.is_used || self.is_own_relay => BUSY_CHECK_INTERVAL,
            0 => IDLE_CHECK_INTERVAL,
            _ if self.is_silent => SILENT_ECHO_RETRY,
            _ => ECHO_RETRY,
        };
        self.checked_at.map_or(Now::ZERO, |at| at + interval)
    }

    /// When to call [`NatPath::tick`] next. The timers only run while there is a session.
    pub(super) fn due(&self) -> Now {
        self.punch_due().map_or(self.check_at(), |due| due.min(self.check_at()))
    }

    /// An offer waits until the relayed path has answered its last echo. If only the answer to the offer were lost, as
    /// before the relay has found a host that has moved, the peer would punch alone, and a careless router would
    /// give the port away.
    fn punch_due(&self) -> Option<Now> {
        self.punch.due().filter(|_| self.lost_echoes == 0 || self.punch.is_in_round())
    }

    pub(super) fn tick(&mut self, now: Now) -> Vec<PathAction> {
        let mut actions = Vec::new();
        // Echoes are counted instead of seconds: a host that was suspended has not lost any.
        if self.check_at() <= now {
            self.choose_by_loss(now);
            if self.lost_echoes >= LOST_ECHOES_TO_GIVE_UP {
                self.give_up(now, &mut actions);
            } else if self.lost_echoes >= LOST_ECHOES_TO_HANDSHAKE && self.kind != LinkKind::BetweenHidden {
                actions.push(PathAction::Handshake);
            }

            actions.push(PathAction::Check);
            self.checked_at = Some(now);
            self.lost_echoes += 1;
            self.is_used = false;
            self.is_heard_elsewhere = false;
        }

        if self.punch_due().is_some_and(|due| due <= now) {
            actions.extend(self.punch.step(now).map(PathAction::Punch));
        }
        actions
    }

    fn give_up(&mut self, now: Now, actions: &mut Vec<PathAction>) {
        self.lost_echoes = 0;
        // A lossy path is better than none, and without a relay nobody could punch it again.
        if let Some(PathChoice::Relay { direct, .. }) = self.choice {
            self.take_direct(direct);
            return;
        }
        if self.leave_direct(now, RelayReason::FellSilent) {
            return;
        }
        self.is_silent = true;
        actions.push(PathAction::Handshake);
        match self.kind {
            LinkKind::ToPublic => self.direct = Some(self.home),
            LinkKind::ToHidden | LinkKind::BetweenHidden => actions.push(PathAction::NextRelay),
        }
    }

    /// Goes back to the relay, if there is one. Punching begins anew.
    pub(super) fn leave_direct(&mut self, now: Now, reason: RelayReason) -> bool {
        let leaves = self.kind == LinkKind::BetweenHidden && self.direct.is_some() && self.relay.is_some();
        if leaves {
            self.direct = None;
            self.lost_echoes = 0;
            self.punch = HolePunch::new(now, reason);
            // The peer takes the first candidate that answers, and that may be this host's second line.
            self.announcements_left = MOVE_ANNOUNCEMENTS;
        }
        leaves
    }

    /// This host is seen at another address or port. Failed punches say nothing about the new router.
    pub(super) fn on_own_move(&mut self, now: Now, is_other_ip: bool) {
        self.announce_move();
        // The loss may have been that of the old line.
        self.choice.take_if(|_| is_other_ip);
        if self.wants_direct() {
            self.punch = HolePunch::new(now, RelayReason::Idle);
        } else if is_other_ip && self.leave_direct(now, RelayReason::Punching) {
            // Only the offer stops the peer from sending to the old address.
            self.punch.has_traffic = true;
        }
    }

    /// Whether there is no direct path that answers.
    pub(super) fn is_doubted(&self) -> bool {
        self.direct.is_none() || self.is_silent || self.lost_echoes >= LOST_ECHOES_TO_DOUBT
    }

    /// Whether the reply to an echo to this address would move the link there. A public peer has signed its VTEP, so
    /// that one is better than any other.
    pub(super) fn would_take(&self, address: SocketAddr) -> bool {
        let is_vtep = self.kind == LinkKind::ToPublic && address == self.home;
        let is_better = is_vtep || self.is_doubted() || self.migration.has_moved_to(address);
        self.direct != Some(address) && is_better && !self.avoids_direct()
    }

    /// Records an echo that leaves on this path.
    pub(super) fn record_echo(&mut self, now: Now, token: EchoToken, path: LinkPath) {
        self.pending_echoes.retain(|echo| now < echo.sent + ECHO_LIFETIME);
        if self.pending_echoes.len() >= MAX_PENDING_ECHOES {
            self.pending_echoes.pop_front();
        }
        self.pending_echoes.push_back(PendingEcho { token, path, sent: now });
    }

    /// The path that a reply validates, wherever it comes from (RFC 9000 section 8.2.3). Each token counts once.
    pub(super) fn take_echo(&mut self, now: Now, token: EchoToken) -> Option<LinkPath> {
        let at = self.pending_echoes.iter().position(|echo| echo.token == token && now < echo.sent + ECHO_LIFETIME)?;
        let echo = self.pending_echoes.remove(at)?;
        if self.current() == Some(echo.path) {
            self.record_answered(&echo);
        }
        Some(echo.path)
    }

    /// The peer has answered what left on this path.
    pub(super) fn confirm(&mut self, path: LinkPath) {
        if let LinkPath::Direct(address) = path
            && self.would_take(address)
        {
            self.take_direct(address);
        }
        if self.current() == Some(path) {
            self.lost_echoes = 0;
            self.is_silent = false;
        }
        // An echo through a relay shows the peer no address.
        if self.direct.map(LinkPath::Direct) == Some(path) {
            self.announcements_left = self.announcements_left.saturating_sub(1);
        }
    }

    /// The peer has answered a handshake message that left on this path. `is_first`: there was no session before it.
    pub(super) fn establish(&mut self, now: Now, path: LinkPath, is_first: bool) {
        match path {
            LinkPath::Direct(address) if is_first => self.take_direct(address),
            LinkPath::Direct(_) => {}
            LinkPath::Relayed { relay, .. } => {
                self.relay = Some(relay);
                if is_first {
                    self.leave_direct(now, RelayReason::Idle);
                }
            }
        }
        self.confirm(path);
        self.check_now();
    }

    fn take_direct(&mut self, address: SocketAddr) {
        self.direct = Some(address);
        self.choice.take_if(|choice| matches!(choice, PathChoice::Relay { .. }));
        self.migration = PeerMigration::default();
        self.punch = HolePunch::new(Now::ZERO, RelayReason::Idle);
    }
}
