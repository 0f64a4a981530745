//! Encryption of the data plane: Noise sessions with other hosts, for the frames of encrypted networks.
//!
//! A [`Seal`] holds a host's sessions, and belongs to the common shard. Each pair of hosts with a common encrypted
//! network agrees on keys, which *seal* (encrypt and authenticate) and *open* the frames between them. Without a
//! session, no frame is sent.
//!
//! | file | contents |
//! | --- | --- |
//! | [`cipher`] | the AEAD ciphers, and the libraries that implement them |
//! | [`lane`] | one direction of a session: keys, counters, replay windows |
//! | `noise` | the messages of the handshake, Noise IKpsk2 |
//! | `gate` | DoS protection: MACs, cookies and rate limits |
//! | `session` | the keys, indexes and lifetime of one session |
//! | `keys` | one shard's lanes of a session |
//! | `keyring` | how the container shards seal and open |
//! | `peer` | the sessions with one host, and their timers |
//! | `message` | messages in a link: gossip, relayed datagrams, echoes, candidates |
//! | `path`, `punch` | the path to one peer if either host is behind NAT; hole punching |
//! | `echo_loss` | the loss on a path, and the choice between a lossy direct path and a relay |
//! | `migration` | when to follow a hidden peer whose old address still answers |
//! | `traversal`, `links` | relays, this host's addresses, answers to messages; sending on a path |
//! | `shard_sessions` | what any shard does with a datagram, also as a relay |
//! | `handshake` | handles incoming handshake messages |
//! | `report`, `failure` | the status of a session, and why a handshake failed |
//! | `seeds` | a forward-secure random generator |
//!
//! Handshakes and sealed frames use the VXLAN port ([`sealed`](crate::wire::sealed)).

pub mod cipher;
mod echo_loss;
mod failure;
mod gate;
mod handshake;
mod keyring;
mod keys;
pub mod lane;
mod links;
mod message;
mod migration;
mod noise;
mod path;
mod peer;
mod punch;
mod report;
mod seeds;
mod session;
mod shard_sessions;
#[cfg(test)]
mod tests;
mod traversal;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use zeroize::Zeroizing;

use self::cipher::{CipherBackend, CipherSuite};
use self::failure::HandshakeFailure;
use self::gate::{HandshakeGate, RingKey};
use self::keyring::SessionUsage;
pub use self::keyring::{OpenedFrame, SealUsage, SessionKeyring, ShardSeal};
use self::keys::{OpenedStats, SealedStats};
pub use self::keys::{SealedRoute, opener};
use self::links::Links;
pub use self::links::{SealDatagram, SendMode};
pub use self::message::{CandidateOffer, LinkMessage, message_vni};
use self::noise::{
    HANDSHAKE_MAC_LEN, HandshakeInitiator, INITIATION_MAC1, InitiationPayload, InitiationStamp, StaticKeyPair,
};
use self::path::LinkKind;
pub use self::path::LinkPath;
pub use self::peer::SealPeer;
use self::peer::{PeerSessions, PendingInitiation};
pub use self::punch::RelayReason;
pub use self::report::{EstablishedSession, PeerPath, SessionReport};
use self::seeds::SeedRatchet;
use self::session::LocalSessionParams;
pub use self::shard_sessions::{MessageVerdict, SealLayout, ShardSessions};
use self::traversal::NatTraversal;
use super::Now;
use super::collections::map::{SeededMap, map};
use super::shard::ShardId;
use super::stats::drops::DropReason;
use crate::core::hidden::is_hidden;
use crate::core::keys::ClusterSecret;
use crate::core::keys::derive;
use crate::core::node_id::NodeId;
use crate::wire::sealed::Header;
use crate::wire::vxlan::Vni;

/// Most handshakes that start in one tick.
const MAX_HANDSHAKES_PER_TICK: usize = 4;
/// When two running hosts come to need a session, the one with the higher public key waits this long
/// for the other to start the handshake.
const INITIATOR_HEAD_START: Duration = Duration::from_millis(100);

/// The ciphers of this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CipherOffer {
    /// The accepted ciphers, in order of preference. Not empty.
    pub suites: Vec<CipherSuite>,
    /// The library that implements them.
    pub backend: CipherBackend,
}

/// The peers and keys from the cluster's tables.
#[derive(Clone)]
pub struct SealConfig {
    /// This host's X25519 private key.
    pub private: Zeroizing<[u8; 32]>,
    /// The other members.
    pub peers: Vec<SealPeer>,
    /// All accepted keys of the cluster's key ring, by number.
    pub keys: BTreeMap<u32, ClusterSecret>,
    /// The number of the ring key for new handshakes.
    pub primary: u32,
    /// The VXLAN port, here and at every peer.
    pub port: u16,
    /// This host's name, if it is hidden.
    pub name: Option<IpAddr>,
}

impl SealConfig {
    /// Also wants the links that hidden hosts need, whatever networks there are.
    pub fn with_hidden_links(mut self) -> SealConfig {
        traversal::want_links(self.name.is_some(), &mut self.peers);
        self
    }
}

/// A host's sessions.
pub struct Seal {
    kind: LocalSessionParams,
    offer: CipherOffer,
    generation: u64,
    /// The counter in this host's last initiation.
    initiation_count: u64,
    seeds: SeedRatchet,
    gate: HandshakeGate,
    shared: Option<StaticKeys>,
    /// Sorted by the peers' ids.
    links: Vec<PeerSessions>,
    /// Positions in `links` by the peer's VTEP, the peer's public key, and the local session index.
    by_vtep: SeededMap<IpAddr, usize>,
    by_public: SeededMap<[u8; 32], usize>,
    by_index: SeededMap<u32, usize>,
    output: VecDeque<SealDatagram>,
    traversal: NatTraversal,
    /// No timer is due before this time.
    wake: Option<Now>,
    key_exchange_count: u64,
    /// Whether the last keyring is outdated.
    changed: bool,
    /// The last frame that has updated the timers, unless anything else has touched them since.
    last_frame: Option<(Now, TimerFrameKey)>,
}

/// All that the timers take from a frame, besides its time. The frames of a batch have one time,
/// so only the first of a run of equal ones can move a timer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TimerFrameKey {
    Sealed { link: usize },
    Opened { index: u32, source: IpAddr },
}

/// The keys that this host uses with all peers.
struct StaticKeys {
    pair: StaticKeyPair,
    keys: BTreeMap<u32, RingKey>,
    primary: u32,
}

impl Seal {
    /// Creates the state of this host's handshakes and sessions, without peers yet. `grouped` says that the host has
    /// several workers. `generation` rises with each start of the daemon. `seed` is random and never used again.
    pub fn new(now: Now, grouped: bool, mut offer: CipherOffer, generation: u64, seed: [u8; 32]) -> Seal {
        let mut seeds = SeedRatchet::new(seed);
        // A seed of its own: a draw from `seeds` would change all later handshakes, and break the test vectors.
        let traversal = NatTraversal::new(SeedRatchet::new(*derive(&seed, "vxmesh data echo tokens")));
        offer.suites.retain(|suite| offer.backend.aead_constructor(*suite).is_some());
        Seal {
            kind: LocalSessionParams { backend: offer.backend, grouped },
            offer,
            generation,
            initiation_count: 0,
            gate: HandshakeGate::new(now, seeds.draw()),
            shared: None,
            links: Vec::new(),
            by_vtep: map(seeds.number()),
            by_public: map(seeds.number()),
            by_index: map(seeds.number()),
            seeds,
            output: VecDeque::new(),
            traversal,
            wake: None,
            key_exchange_count: 0,
            changed: true,
            last_frame: None,
        }
    }

    /// Forgets all peers, sessions and keys, as a restart of the daemon does.
    pub fn renew(&mut self, now: Now, generation: u64, seed: [u8; 32]) {
        let local = std::mem::take(&mut self.traversal.local);
        *self = Seal::new(now, self.kind.grouped, self.offer.clone(), generation, seed);
        self.traversal.local = local;
    }

    /// Applies the cluster's tables. If a peer was removed or has another key, its sessions end at once. If a peer
    /// is no longer wanted, its session is not rekeyed. A new primary ring key rekeys all sessions. If several
    /// members claim one VTEP, only the single wanted one keeps its session. If several of them are wanted, none
    /// has a session.
    pub fn configure(&mut self, now: Now, config: SealConfig) {
        // No session outlives this host's own key.
        let pair = StaticKeyPair::new(config.private.clone());
        if self.shared.as_ref().is_some_and(|shared| shared.pair.public != pair.public) {
            self.links.clear();
        }

        self.rebuild_links(now, &config, &pair.public);
        self.index();
        self.traversal.name = config.name;
        self.traversal.is_needed = self.links.iter().any(|link| link.nat.is_some());

        let keys = config.keys.iter().map(|(number, key)| (*number, RingKey::new(key))).collect();
        self.shared = Some(StaticKeys { pair, keys, primary: config.primary });

        self.changed = true;
        self.wake = Some(now);
        self.last_frame = None;
    }

    /// Rebuilds `links` from a new configuration. A link holds the encryption sessions and handshake timers for one
    /// peer. A peer whose public key is unchanged keeps its link and sessions; links of peers that are gone are
    /// dropped.
    fn rebuild_links(&mut self, now: Now, config: &SealConfig, own_public: &[u8; 32]) {
        let mut old_links: BTreeMap<NodeId, PeerSessions> =
            self.links.drain(..).map(|link| (link.peer.node, link)).collect();
        // Members that claim another member's VTEP or public key get no session.
        let contested = contested(&config.peers, own_public);
        // The primary is the pre-shared key for new handshakes. When it changes, sessions are renewed with it.
        let previous_keys = self.shared.as_ref();
        let has_new_primary = previous_keys.is_some_and(|keys| keys.primary != config.primary);
        // A hidden host is one behind NAT. Only such a host has a `name` in its configuration.
        let is_this_host_hidden = config.name.is_some();

        for peer in &config.peers {
            let vtep_socket = SocketAddr::new(peer.vtep, config.port);
            let old_link = old_links.remove(&peer.node).filter(|link| link.peer.public == peer.public);
            let mut link = old_link.unwrap_or_else(|| PeerSessions::new(peer.clone(), vtep_socket, own_public));

            let is_peer_hidden = is_hidden(&peer.node, peer.vtep);
            link.set_kind(LinkKind::of(is_this_host_hidden, is_peer_hidden), vtep_socket);
            let handshake_delay = self.draw_handshake_delay();
            link.apply_peer(now, peer.clone(), vtep_socket, handshake_delay);
            link.set_contested(contested.contains(&peer.node));
            if has_new_primary {
                link.schedule_rekey_to(now, config.primary);
            }
            self.links.push(link);
        }
        self.links.sort_by_key(|link| link.peer.node);
    }

    /// How long one host of a pair waits, so that the other initiates the handshake. Nobody waits after the start of
    /// this daemon: peers still trust their old sessions then, and would not initiate.
    fn draw_handshake_delay(&mut self) -> Now {
        let is_first_configuration = self.shared.is_none();
        if is_first_configuration { Now::ZERO } else { delay(self.seeds.number()) }
    }

    /// Rebuilds the lookup tables.
    fn index(&mut self) {
        self.by_vtep.clear();
        self.by_public.clear();
        self.by_index.clear();
        for (at, link) in self.links.iter_mut().enumerate() {
            link.retired.clear();
            self.by_index.extend(link.indices().map(|index| (index, at)));
            if link.contested {
                self.by_public.entry(link.peer.public).or_insert(at);
            } else {
                self.by_public.insert(link.peer.public, at);
                self.by_vtep.insert(link.peer.vtep, at);
            }
        }
    }

    /// Seals `datagram` for a peer's shard: [`HEADROOM`](crate::wire::sealed::HEADROOM) bytes, the
    /// frame, and [`TAG`](crate::wire::sealed::TAG) bytes. Says where to send it.
    ///
    /// # Errors
    /// [`DropReason::NoSession`] if there is no session with the peer, and [`DropReason::Malformed`]
    /// without a frame. Do not send the datagram then.
    pub fn seal(
        &mut self,
        now: Now,
        (vtep, to): (IpAddr, ShardId),
        vni: Vni,
        datagram: &mut [u8],
    ) -> Result<SealedRoute, DropReason> {
        let at = *self.by_vtep.get(&vtep).ok_or(DropReason::NoSession)?;
        let link = &mut self.links[at];
        let (route, needs_rekey) = link.seal(now, to, vni, datagram)?;

        // Of a run of equal frames at one time, only the first can move a timer.
        let frame = Some((now, TimerFrameKey::Sealed { link: at }));
        if (frame == self.last_frame || link.has_recorded_sent(now)) && !needs_rekey {
            link.sealed += 1;
        } else {
            link.record_sent(now, SealedStats { datagrams: 1, last: now, needs_rekey });
            self.settle(at);
            self.last_frame = frame;
        }
        Ok(route)
    }

    /// Authenticates and decrypts ("opens") an encrypted datagram from another host in place, and updates that peer's
    /// timers. Returns the sender's VTEP and the frame's VNI, or `None` for a keepalive, which has no frame.
    ///
    /// The plaintext frame is then behind the first [`HEADROOM`](crate::wire::sealed::HEADROOM) bytes, and ends before
    /// the last [`TAG`](crate::wire::sealed::TAG) bytes.
    ///
    /// # Errors
    /// The reason to drop the datagram. The content must not be used then.
    pub fn open(
        &mut self,
        now: Now,
        source: SocketAddr,
        datagram: &mut [u8],
    ) -> Result<Option<OpenedFrame>, DropReason> {
        let Some(header) = Header::parse(datagram) else {
            return Err(self.refuse(source, None, DropReason::SealedMalformed));
        };
        // The header's session index gives the peer's position in `links`.
        let Some(at) = self.by_index.get(&header.index).copied() else {
            return Err(self.refuse(source, None, DropReason::SealedUnknownKey));
        };
        let opened = self.links[at].open(now, &header, datagram);
        let vni = opened.map_err(|reason| self.refuse(source, Some(at), reason))?;

        let Some(vni) = vni else {
            self.on_opened_keepalive(now, at, header.index, source);
            return Ok(None);
        };
        self.on_opened_frame(now, at, header.index, source);
        Ok(Some(OpenedFrame { vtep: self.links[at].peer.vtep, vni }))
    }

    /// Counts a keepalive of the peer `links[at]` in the session `index`, and updates the peer's timers.
    #[inline]
    fn on_opened_keepalive(&mut self, now: Now, at: usize, index: u32, source: SocketAddr) {
        self.on_opened(now, at, index, OpenedStats { datagrams: 1, frames: 0, last: now, source });
        self.last_frame = None;
    }

    /// Counts a frame of the peer `links[at]` in the session `index`. The frames of one batch have the same `now`, so
    /// only the first from a session and source needs to update the peer's timers.
    #[inline]
    fn on_opened_frame(&mut self, now: Now, at: usize, index: u32, source: SocketAddr) {
        let this_frame = Some((now, TimerFrameKey::Opened { index, source: source.ip() }));
        if this_frame == self.last_frame || self.links[at].has_recorded_received(now, index) {
            self.links[at].opened += 1;
            return;
        }
        self.on_opened(now, at, index, OpenedStats { datagrams: 1, frames: 1, last: now, source });
        self.last_frame = this_frame;
    }

    /// Updates a peer's timers for opened datagrams, and begins a handshake if these came from a new address.
    fn on_opened(&mut self, now: Now, at: usize, index: u32, heard: OpenedStats) {
        let elsewhere = self.links[at].record_received(now, index, heard);
        self.settle(at);
        if elsewhere.is_some() {
            self.begin(now, at, elsewhere);
        }
    }

    /// Accounts for what another shard has sealed, opened and dropped.
    pub fn note(&mut self, now: Now, usage: SealUsage) {
        for SessionUsage { vtep, index, sealed_stats, heard } in usage.sessions {
            let Some(&at) = self.by_vtep.get(&vtep) else { continue };
            if let Some(sealed_stats) = sealed_stats {
                self.links[at].record_sent(now, sealed_stats);
                self.settle(at);
            }
            if let Some(heard) = heard {
                self.on_opened(now, at, index, heard);
            }
        }

        for (from, source, message) in usage.messages {
            self.take_message(now, from, source, &message);
        }

        for ((vtep, reason), count) in usage.drops {
            if let Some(&at) = self.by_vtep.get(&vtep) {
                *self.links[at].drops.entry(reason.name()).or_default() += count;
            }
        }
    }

    /// Handles a message in a link that is not for a relay or from one.
    fn take_message(&mut self, now: Now, from: IpAddr, source: LinkPath, message: &[u8]) {
        let (Some(&at), Some(message)) = (self.by_vtep.get(&from), LinkMessage::parse(message, from)) else { return };
        let (traversal, mut links) = self.parts();
        let moves = traversal.moves;
        traversal.receive(now, &mut links, (at, source), message);
        if self.traversal.moves != moves {
            self.wake = Some(now);
        }
        self.settle(at);
    }

    /// Sends a gossip datagram or a path probe in the link with a VTEP.
    pub fn send_gossip(&mut self, now: Now, vtep: IpAddr, datagram: Vec<u8>, is_probe: bool) {
        let (traversal, mut links) = self.parts();
        traversal.gossip(now, &mut links, vtep, datagram, is_probe);
        if let Some(&at) = self.by_vtep.get(&vtep) {
            self.settle(at);
        }
    }

    /// The next gossip datagram or path probe that has arrived in a link.
    pub fn take_gossip(&mut self) -> Option<Vec<u8>> {
        self.traversal.received.pop_front()
    }

    /// The address at which public members see this hidden host, if it is new.
    pub fn take_seen_address(&mut self) -> Option<SocketAddr> {
        self.traversal.take_seen_address()
    }

    /// Sets the addresses of this hidden host's interfaces. After a change, it announces a move on all paths.
    pub fn set_local_addresses(&mut self, now: Now, addresses: Vec<IpAddr>) {
        if self.traversal.local != addresses {
            self.traversal.local = addresses;
            for path in self.links.iter_mut().filter_map(|link| link.nat.as_mut()) {
                path.announce_move();
            }
            self.wake = Some(now);
        }
    }

    /// Begins a handshake with a peer that may have restarted.
    pub fn reconnect(&mut self, now: Now, vtep: IpAddr) {
        if let Some(&at) = self.by_vtep.get(&vtep) {
            self.links[at].reconnect(now);
            self.settle(at);
        }
    }

    fn is_hidden(&self) -> bool {
        self.traversal.name.is_some()
    }

    fn path_to_hidden(&self, vtep: IpAddr) -> Option<LinkPath> {
        self.links[*self.by_vtep.get(&vtep)?].path_to_hidden()
    }

    fn parts(&mut self) -> (&mut NatTraversal, Links<'_>) {
        (&mut self.traversal, Links { all: &mut self.links, by_vtep: &self.by_vtep, output: &mut self.output })
    }

    /// The keys for the other shards, if they have changed. Publish the keys before sending [`Seal::output`], which
    /// tells peers to use them.
    pub fn take_keyring(&mut self) -> Option<SessionKeyring> {
        if !std::mem::take(&mut self.changed) {
            return None;
        }

        let seed = self.seeds.number();
        let mut peers = map(seed);
        let mut sessions = map(seed);
        let mut hidden = map(seed);

        for link in self.links.iter().filter(|link| !link.contested) {
            let vtep = link.peer.vtep;
            peers.insert(vtep, link.current.as_ref().map(|session| (session.terms.index, link.route())));
            if let Some(path) = link.path_to_hidden() {
                hidden.insert(vtep, path);
            }
            for session in link.sessions() {
                sessions.insert(session.terms.index, (vtep, session.lanes.keys.clone()));
            }
        }
        Some(SessionKeyring { peers, sessions, hidden, is_hidden: self.is_hidden() })
    }

    /// Runs the timers that are due. Starts only a few handshakes at a time, so that frames do not
    /// wait long. [`Seal::due`] may then still be in the past.
    pub fn tick(&mut self, now: Now) {
        if self.wake.is_none_or(|wake| now < wake) {
            return;
        }

        let (traversal, mut links) = self.parts();
        traversal.tick(now, &mut links);
        let mut begins = 0;
        for at in 0..self.links.len() {
            let link = &mut self.links[at];
            if let Some((bytes, to)) = link.tick(now).zip(link.path()) {
                self.send(now, to, bytes);
            }
            if begins < MAX_HANDSHAKES_PER_TICK && self.links[at].begins(now) {
                begins += 1;
                self.begin(now, at, None);
            }
            self.settle(at);
        }

        self.wake = self.links.iter().filter_map(PeerSessions::due).min();
    }

    /// When to call [`Seal::tick`] next.
    pub fn due(&self) -> Option<Now> {
        self.wake
    }

    /// The next datagram to send, if there is one.
    pub fn output(&mut self) -> Option<SealDatagram> {
        self.output.pop_front()
    }

    /// The number of handshake messages that needed X25519 operations, about 0.2 ms each.
    pub fn exchanges(&self) -> u64 {
        self.key_exchange_count
    }

    /// The state of the session with each peer.
    pub fn report(&self, now: Now) -> Vec<SessionReport> {
        let is_symmetric = self.traversal.is_symmetric(&self.links);
        let mut reports = Vec::with_capacity(self.links.len());
        for link in &self.links {
            reports.push(link.report(now, &self.offer.suites, is_symmetric, |vtep| self.node_at(vtep)));
        }
        reports
    }

    fn node_at(&self, vtep: IpAddr) -> Option<NodeId> {
        self.by_vtep.get(&vtep).map(|at| self.links[*at].peer.node)
    }

    /// Sends the first message of a Noise handshake to the peer `links[at]`, on the path `to` or else on its known one.
    /// If the message cannot be built, the link records why. While a session is wanted, a retry is scheduled in either
    /// case.
    fn begin(&mut self, now: Now, at: usize, to: Option<LinkPath>) {
        let seed = self.seeds.draw();
        let index = self.allocate_index(at);

        // `shared` has this host's key pair and the cluster's pre-shared keys. Until `configure` has set them, no
        // handshake is possible.
        if self.shared.is_none() {
            return;
        }

        // Each outcome ends with the same two calls. `begun` counts the attempt, and schedules the retry with backoff.
        // `settle` frees the session indexes that the link no longer uses, and sets the timer for that retry.
        let Some(to) = to.or_else(|| self.links[at].target()) else {
            // A hidden peer may have neither an address nor a relay yet.
            self.links[at].begun(now, None);
            return self.settle(at);
        };

        match self.write_initiation(now, at, to, index, &seed) {
            Ok((pending, message)) => {
                self.links[at].begun(now, Some(pending));
                self.by_index.insert(index, at);
                self.send(now, to, message);
            }
            Err(failure) => {
                self.links[at].failure = Some((failure, now));
                self.links[at].begun(now, None);
            }
        }
        self.settle(at);
    }

    /// Builds the first message of a Noise handshake with the peer `links[at]`. Returns the state that is needed to
    /// read the response, and the message, which the caller sends on the path `to`.
    ///
    /// `index` is this host's index for the future session, and `seed` the randomness for the ephemeral key. The
    /// pre-shared key is the primary one of the cluster's key ring, and `ring` is its number.
    fn write_initiation(
        &mut self,
        now: Now,
        at: usize,
        to: LinkPath,
        index: u32,
        seed: &[u8; 32],
    ) -> Result<(PendingInitiation, Vec<u8>), HandshakeFailure> {
        debug_assert!(self.shared.is_some(), "handshakes begin only after `configure`");
        let shared = self.shared.as_ref().ok_or(HandshakeFailure::BadKey)?;
        let ring = shared.primary;
        let key = shared.keys.get(&ring).ok_or(HandshakeFailure::NoKey(ring))?;

        // The stamp rises with each initiation, so that the peer can reject replays. The payload also offers this
        // host's ciphers, and says whether it has several worker threads (`grouped`).
        self.initiation_count += 1;
        self.key_exchange_count += 1;
        let stamp = InitiationStamp { generation: self.generation, count: self.initiation_count };
        let hello = InitiationPayload { stamp, suites: self.offer.suites.clone(), grouped: self.kind.grouped };

        let link = &self.links[at];
        let initiation =
            HandshakeInitiator::new(&shared.pair, &link.peer.public, &key.psk, seed, (ring, index), &hello);
        let (initiator, mut message) = initiation.ok_or(HandshakeFailure::BadKey)?;
        // As in WireGuard, a first MAC (mac1) is always there. A second one proves this host's address, if the peer has
        // sent a cookie because it is under load.
        key.sign(&link.peer.public, &mut message, INITIATION_MAC1);
        if let Some(cookie) = link.cookie(now) {
            cookie.sign(&mut message);
        }

        // Keep mac1: if the peer answers with a cookie, that can only be decrypted with it.
        let mut mac1 = [0; HANDSHAKE_MAC_LEN];
        mac1.copy_from_slice(&message[INITIATION_MAC1..][..HANDSHAKE_MAC_LEN]);
        Ok((PendingInitiation { initiator, index, ring, mac1, sent: now, to, forged: 0 }, message))
    }

    /// Returns an unused session index for a peer. The low bits choose the shard of row 0, and must stay the same
    /// for the peer: otherwise a rekey could reorder its frames.
    fn allocate_index(&mut self, at: usize) -> u32 {
        let group = 1 + u32::from(self.links[at].peer.public[0]) % (ShardId::COUNT as u32 - 1);
        loop {
            let random = self.seeds.number() as u32;
            let number = if self.kind.grouped { random << 4 | group } else { random };
            if !self.by_index.contains_key(&number) {
                return number;
            }
        }
    }

    /// Forgets the indexes of ended sessions, and updates the next timer.
    fn settle(&mut self, at: usize) {
        self.last_frame = None;
        let link = &mut self.links[at];
        self.changed |= std::mem::take(&mut link.changed) || !link.retired.is_empty();
        self.changed |= link.nat.as_mut().is_some_and(|path| path.take_moved());
        for index in link.retired.drain(..) {
            self.by_index.remove(&index);
        }
        self.wake = earliest(self.wake, link.due());
    }

    /// Counts a dropped datagram for its peer. If the peer is unknown, the source address names it.
    fn refuse(&mut self, source: SocketAddr, whose: Option<usize>, reason: DropReason) -> DropReason {
        if let Some(at) = whose.or_else(|| self.by_vtep.get(&source.ip()).copied()) {
            *self.links[at].drops.entry(reason.name()).or_default() += 1;
        }
        reason
    }

    fn send(&mut self, now: Now, to: LinkPath, bytes: Vec<u8>) {
        self.parts().1.send(now, to, bytes, SendMode::Deliver);
    }
}

/// Prints the number of peers, and no keys.
impl fmt::Debug for Seal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Seal").field("peers", &self.links.len()).finish_non_exhaustive()
    }
}

/// Prints no keys.
impl fmt::Debug for SealConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys: Vec<&u32> = self.keys.keys().collect();
        let mut config = f.debug_struct("SealConfig");
        config.field("peers", &self.peers).field("keys", &keys).field("primary", &self.primary);
        config.field("port", &self.port).finish_non_exhaustive()
    }
}

/// Members that must not have a session. Several members may share a VTEP or a key: all of them are
/// refused, except a single wanted one. Members with this host's own key are refused too.
fn contested(peers: &[SealPeer], own: &[u8; 32]) -> BTreeSet<NodeId> {
    let mut vteps: BTreeMap<IpAddr, Vec<&SealPeer>> = BTreeMap::new();
    let mut keys: BTreeMap<[u8; 32], Vec<&SealPeer>> = BTreeMap::new();
    for peer in peers {
        vteps.entry(peer.vtep).or_default().push(peer);
        keys.entry(peer.public).or_default().push(peer);
    }

    let several = vteps.into_values().chain(keys.into_values()).filter(|peers| peers.len() > 1);
    let refused = several.flat_map(|peers| {
        let alone = peers.iter().filter(|peer| peer.wanted).count() == 1;
        peers.into_iter().filter(move |peer| !(alone && peer.wanted))
    });
    let mirrored = peers.iter().filter(|peer| peer.public == *own);
    refused.chain(mirrored).map(|peer| peer.node).collect()
}

/// How long the host with the higher public key waits for the other to start a handshake.
fn delay(random: u64) -> Now {
    INITIATOR_HEAD_START + Duration::from_millis(random % 256)
}

fn earliest(a: Option<Now>, b: Option<Now>) -> Option<Now> {
    a.into_iter().chain(b).min()
}
