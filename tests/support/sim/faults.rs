//! Random work and random faults. The seed chooses them.

use std::time::Duration;

use ipnet::{IpNet, Ipv4Net};
use vxmesh::wire::vxlan::Vni;
use vxmesh_controlplane::cluster::entry::{EntryKey, NodeId};

use super::network::Weather;
use super::work::Command;
use super::world::{What, World};

impl World {
    /// Chooses the underlay's faults at random.
    pub fn draw_weather(&mut self) {
        let dice = &mut self.dice;
        let mut upto = |most: usize| if dice.chance(500) { dice.below(most) as u32 } else { 0 };
        let (loss, duplicates, corruption, spikes) = (upto(401), upto(300), upto(100), upto(100));
        let jitter = Duration::from_millis(upto(50).into());
        let burst = Duration::from_millis(upto(301).into());
        let large_loss = upto(301);
        self.network.weather = Weather { loss, duplicates, corruption, spikes, jitter, burst, large_loss };

        // A round trip passes two lines twice, so it takes up to a second.
        let longest_line = upto(251).into();
        self.network.far = (0..self.hosts.len()).map(|host| (host, self.dice.millis(0, longest_line))).collect();
    }

    /// Gives a random command to a random member.
    pub fn work_at_random(&mut self) {
        let running: Vec<usize> = self.members().map(|(i, _)| i).collect();
        let Some(host) = self.dice.pick(&running) else { return };

        // 15 % of the commands create, change or remove a service.
        if self.dice.chance(150) {
            return self.serve_at_random(host);
        }

        // The width of each range is the command's share in percent.
        match self.dice.below(100) {
            0..12 => {
                let command = self.any_network();
                self.command(host, command);
            }
            12..55 => {
                if let Some(network) = self.some_network(host) {
                    self.command(host, Command::Attach(network, None));
                }
            }
            55..75 => {
                self.detach(host);
            }
            75..88 => self.move_endpoint(host, &running),
            88..94 => self.delete_network(host),
            94 if self.dice.chance(200) => {
                self.with(host, |machine, clock| machine.rotate_key(clock));
            }
            95..98 => {
                self.with(host, |machine, clock| machine.rotate_token(clock));
            }
            98 => self.leave(host),
            99 => self.remove_dead(host),
            _ => {}
        }
    }

    /// Returns a command for a new network. There are few VNIs and subnets, so hosts must ask each
    /// other for them.
    fn any_network(&mut self) -> Command {
        let dice = &mut self.dice;
        let number = 4096 + dice.below(40) as u32;
        let vni = Vni::new(number).filter(|_| dice.chance(300));
        let subnet = Ipv4Net::new([10, 0, dice.below(8) as u8, 0].into(), 24);
        let subnet = subnet.ok().map(IpNet::V4).filter(|_| dice.chance(200));
        Command::Create(vni, subnet)
    }

    fn move_endpoint(&mut self, host: usize, running: &[usize]) {
        let to = self.dice.pick(running);
        if let (Some((network, ip)), Some(to)) = (self.detach(host), to) {
            self.command(to, Command::Attach(network, Some(ip)));
        }
    }

    /// Removes all nodes that are gone for good, and no others.
    pub fn remove_dead(&mut self, host: usize) {
        let alive: Vec<NodeId> = self.hosts.iter().filter(|h| h.joined).map(|h| h.id()).collect();
        let Some(machine) = self.hosts[host].machine() else { return };
        let gone = |id: &NodeId| !machine.is_up(id) && !alive.contains(id);
        let dead: Vec<NodeId> = machine.replica().members().filter(gone).collect();
        if !dead.is_empty() {
            self.with(host, |machine, clock| {
                // The removal is refused if too few members can be reached. A later call tries
                // again.
                let _ = machine.remove(clock, dead);
            });
        }
    }

    /// Returns a member that is gone for good.
    pub fn dead_member(&self) -> Option<NodeId> {
        let alive: Vec<NodeId> = self.hosts.iter().map(|h| h.id()).collect();
        let machine = self.hosts[0].machine()?;
        machine.replica().members().find(|id| !alive.contains(id))
    }

    /// Removes the nodes that do not answer, as `vxmesh cluster recover` on all hosts does.
    pub fn recover_cluster(&mut self) {
        for host in 0..self.hosts.len() {
            self.with(host, |machine, _| machine.follow_recovery(true));
        }
        self.with(0, |machine, clock| {
            // The cluster refuses this if a vote can remove the dead nodes.
            let _ = machine.recover(clock);
        });
        self.run(Duration::from_secs(20));
        for host in 0..self.hosts.len() {
            self.with(host, |machine, _| machine.follow_recovery(false));
        }
    }

    /// Causes a random fault, or ends one.
    pub fn fail_at_random(&mut self) {
        let n = self.hosts.len();
        let host = self.dice.below(n);
        let other = self.dice.below(n);

        // The width of each range is the event's share in percent. `islands` is a partition, and `cut` has the broken
        // paths between two hosts.
        match self.dice.below(100) {
            0..15 => {
                self.network.islands = (0..n).map(|_| self.dice.below(2) as u8).collect();
            }
            15..35 => self.network.islands.clear(),
            35..45 => {
                self.network.cut.insert((host, other));
            }
            45..55 => self.network.cut.clear(),
            55..65 => self.flap(host),
            65..75 => self.crash(host),
            75..83 => self.restart(host),
            83..86 => self.lose_disk(host),
            86..90 => self.hosts[host].asleep = self.now + self.dice.millis(500, 8000),
            90..93 => self.hosts[host].lag = self.dice.millis(0, 3000),
            93..95 => self.hosts[host].lag = Duration::ZERO,
            95..97 => self.hosts[host].disk_full = true,
            97..99 => self.hosts[host].disk_full = false,
            _ => self.draw_weather(),
        }
    }

    /// Cuts all links of a host, or restores them.
    fn flap(&mut self, host: usize) {
        let n = self.hosts.len();
        let links = (0..n).flat_map(|o| [(host, o), (o, host)]);
        if self.network.cut.contains(&(host, (host + 1) % n)) {
            links.for_each(|link| {
                self.network.cut.remove(&link);
            });
        } else {
            self.network.cut.extend(links);
        }
    }

    /// Kills a host, and sometimes all hosts at once.
    fn crash(&mut self, host: usize) {
        if self.dice.chance(50) {
            (0..self.hosts.len()).for_each(|h| self.kill(h));
        } else {
            self.kill(host);
        }
    }

    /// Starts a host from its disk, if the host does not run.
    pub fn restart(&mut self, host: usize) {
        if self.hosts[host].is_up() {
            return;
        }
        self.start(host);
        if !self.hosts[host].joined {
            self.after(host, Duration::ZERO, What::Join);
        }
    }

    /// Erases a host's disk. The host then joins as a new node with the same name. Does nothing if
    /// the rest of the cluster would fall into parts without any knowledge of each other, which
    /// nothing can heal.
    fn lose_disk(&mut self, host: usize) {
        let stay: Vec<usize> = (0..self.hosts.len())
            .filter(|other| *other != host && self.hosts[*other].joined)
            .filter(|other| !self.truth.removed.contains(&self.hosts[*other].id()))
            .collect();
        if stay.len() > 1 && self.find_each_other(stay) {
            self.restart_cluster_state(host);
        }
    }

    /// Returns whether these hosts can all find each other through the members on their disks.
    fn find_each_other(&self, mut unknown: Vec<usize>) -> bool {
        let knows = |a: usize, b: usize| self.hosts[a].disk.contains_key(&EntryKey::Member(self.hosts[b].id()));
        let mut known: Vec<usize> = unknown.pop().into_iter().collect();
        let mut next = 0;
        while let Some(a) = known.get(next).copied() {
            let found = unknown.extract_if(.., |b| knows(a, *b) || knows(*b, a));
            known.extend(found);
            next += 1;
        }
        unknown.is_empty()
    }

    /// Ends all faults, and starts all hosts.
    pub fn heal(&mut self) {
        self.network.heal();
        for host in 0..self.hosts.len() {
            let h = &mut self.hosts[host];
            (h.asleep, h.lag, h.disk_full) = (self.now, Duration::ZERO, false);
            self.restart(host);
        }
        self.replace_removed();
    }

    /// Restarts removed hosts as new nodes, as their users do. Such hosts were away during their
    /// removal, or got no answer when they joined or left.
    pub fn replace_removed(&mut self) {
        for host in 0..self.hosts.len() {
            if self.truth.removed.contains(&self.hosts[host].id()) {
                self.restart_cluster_state(host);
            }
        }
    }
}
