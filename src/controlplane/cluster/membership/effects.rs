//! Applies what foca asks for after each call: notifications, timers and datagrams to send.

use foca::{Header, Member, Message, OwnedNotification, State, Timer};
use vxmesh_datapath::core::Now;

use super::packet::SwimPacket;
use super::{Membership, SwimOutput, SwimPeer, SwimProbe, settings};

impl Membership {
    /// Handles all effects of foca's last call.
    pub(super) fn apply_effects(&mut self, now: Now) {
        // Notifications come first, because they change the health, which stretches the timers.
        while let Some(notification) = self.effects.to_notify() {
            self.notified(now, notification);
        }
        while let Some((after, timer)) = self.effects.to_schedule() {
            self.timers.add(now, self.health, timer, after);
        }
        while let Some((to, bytes)) = self.effects.to_send() {
            let bytes = self.without_forgotten_deaths(&bytes);
            self.outputs.push_back(SwimOutput::Datagram { to, bytes });
        }

        // Poor health stretches the time between probes to seconds, which is too long to go without a tick.
        let is_answered = self.probe.as_ref().is_some_and(|probe| probe.answered);
        let is_quiet = is_answered && self.foca.updates_backlog() == 0 && self.health.score() == 0;
        self.timers.set_quiet(now, is_quiet);
    }

    /// Takes the deaths that [`Membership::rejoined`] has forgotten out of a datagram. foca keeps them in its backlog,
    /// so a node that was cut off would tell each healthy member that the others are dead, and be believed.
    fn without_forgotten_deaths(&self, bytes: &[u8]) -> Vec<u8> {
        if self.seeds.is_empty() {
            return bytes.to_vec();
        }
        let Some(mut packet) = SwimPacket::decode(bytes) else { return bytes.to_vec() };

        let is_forgotten = |id| self.seeds.contains_key(&id) && self.record(&id).is_none();
        packet.news.retain(|member| member.state() != State::Down || !is_forgotten(member.id().id));
        packet.encode()
    }

    /// Applies a notification of foca, the SWIM library: keeps the set of live members current, tells the cluster who
    /// has come up or gone down, and follows the progress of probes. `resize` scales the suspicion timeout and the
    /// retransmit limit to the new number of live members.
    fn notified(&mut self, now: Now, notification: OwnedNotification<SwimPeer>) {
        use OwnedNotification as N;
        match notification {
            N::MemberUp(peer) => {
                // Seeds are the members that foca has no record of.
                self.seeds.remove(&peer.id);
                // After one member has come back, others may follow, so contact lost ones in the next two periods.
                self.eager = self.eager.max(2);
                self.up.insert(peer.id, peer);
                self.outputs.push_back(SwimOutput::Up(peer));
                self.resize();
            }
            N::MemberDown(peer) => {
                self.timers.clear_suspicion(&peer.id);
                self.up.remove(&peer.id);
                self.outputs.push_back(SwimOutput::Down(peer));
                self.resize();
            }
            // A member is back under a newer SWIM identity, as after a restart.
            N::Rename(_, to) => {
                self.up.entry(to.id).and_modify(|peer| *peer = to);
            }
            // The others had declared this node dead, probably in a partition. Contact lost members at once.
            N::Rejoin(_) => {
                self.rejoined();
                self.reconnect = now;
            }
            N::DataSent(header) => self.sent(now, &header),
            N::DataReceived(header) => self.heard(now, &header),
            N::ProbeFailed(_, peer) => self.probe_failed(now, peer),
            // These tell of foca's own state, and not of a peer.
            N::Active | N::Idle | N::Defunct => {}
        }
    }

    /// Scales the suspicion timeout and the retransmit limit with the number of live nodes.
    fn resize(&mut self) {
        // foca refuses only changed periods, and these stay the same.
        let _ = self.foca.set_config(settings::config(self.up.len() + 1));
    }

    /// Starts this node's new generation, after others had declared it dead. The node was probably partitioned then, so
    /// it also forgets which members it had declared dead.
    pub(super) fn rejoined(&mut self) {
        self.incarnation = 0;
        self.probe = None;
        self.eager = 8;
        let down = self.foca.iter_membership_state().filter(|m| m.state() == State::Down);
        let down: Vec<SwimPeer> = down.map(|m| *m.id()).collect();
        for peer in down {
            self.seeds.insert(peer.id, peer);
            let _ = self.foca.handle_timer(Timer::RemoveDown(peer), &mut self.effects);
        }
        // This call has no updates, but makes foca start to probe again.
        let _ = self.foca.apply_many(std::iter::empty(), false, &mut self.effects);
    }

    fn sent(&mut self, now: Now, header: &Header<SwimPeer>) {
        if header.src == *self.me() && header.src_incarnation > self.incarnation {
            self.incarnation = header.src_incarnation;
            self.health.worse(1); // it has just refuted a suspicion
        }
        match header.message {
            Message::Ping(number) => self.probe = Some(SwimProbe::new(now, header.dst, number)),
            Message::PingReq { probe_number, .. } => {
                if let Some(probe) = &mut self.probe {
                    probe.relayed_by(header.dst.id, now + self.timers.rto(&header.dst.id));
                    self.send_message(header.dst, Message::Ping(probe_number), Vec::new());
                }
            }
            _ => {}
        }
    }

    fn heard(&mut self, now: Now, header: &Header<SwimPeer>) {
        // Even a late datagram shows that the sender is alive.
        self.timers.clear_suspicion(&header.src.id);
        let Some(probe) = &mut self.probe else { return };
        let answer = match header.message {
            Message::Ack(number) => probe.answer(&header.src, number),
            Message::ForwardedAck { origin, probe_number } => {
                // Records that the relay answers, too. Only the peer's own answer improves the health.
                probe.answer(&header.src, probe_number);
                probe.answer(&origin, probe_number)
            }
            _ => false,
        };
        if answer {
            self.health.better();
            self.timers.on_probe_answered(now);
        }
    }

    fn probe_failed(&mut self, now: Now, peer: SwimPeer) {
        if let Some(probe) = self.probe.take() {
            self.health.worse(probe.health_penalty(now, |id| self.timers.suspects(id)));
        }
        if let Some(suspect) = self.record(&peer.id).cloned()
            && suspect.state() == State::Suspect
        {
            self.send_message(*suspect.id(), Message::Gossip, vec![suspect]);
        }
    }

    /// Requests a TCP probe of a peer, in parallel with the indirect probes.
    pub(super) fn probe_by_tcp(&mut self, peer: SwimPeer) {
        let silent = self.probe.as_ref().is_some_and(|p| p.peer == peer && !p.answered);
        if silent && self.up.contains_key(&peer.id) && self.asked.insert(peer.id) {
            self.outputs.push_back(SwimOutput::Stream { to: peer });
        }
    }

    /// Synthesizes the ack that the probed peer would have sent, so that foca counts a TCP answer as a successful
    /// probe.
    pub(super) fn ack_of(&self, probe: &SwimProbe) -> Vec<u8> {
        let message = Message::Ack(probe.number);
        let header = Header { src: probe.peer, src_incarnation: 0, dst: *self.me(), message };
        SwimPacket { header, news: Vec::new() }.encode()
    }

    /// Sends a datagram that foca would not send by itself.
    pub(super) fn send_message(&mut self, to: SwimPeer, message: Message<SwimPeer>, news: Vec<Member<SwimPeer>>) {
        let header = Header { src: *self.me(), src_incarnation: self.incarnation, dst: to, message };
        let bytes = SwimPacket { header, news }.encode();
        self.outputs.push_back(SwimOutput::Datagram { to, bytes });
    }
}
