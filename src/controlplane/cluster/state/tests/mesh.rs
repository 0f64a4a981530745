//! The hosts of a test, and the network between them.

use super::*;

/// Hosts 0, 1, ... and the network between them.
pub(super) struct Mesh {
    pub(super) now: Now,
    /// The seed of all random choices.
    pub(super) seed: u8,
    pub(super) hosts: Vec<ClusterState>,
    pub(super) cut: BTreeSet<usize>,
    /// Hosts on the far side of a partition.
    pub(super) apart: BTreeSet<usize>,
    /// Hosts whose votes have false signatures.
    pub(super) liars: BTreeSet<usize>,
    /// Pairs of sender and receiver with a closed data port.
    pub(super) closed: BTreeSet<(usize, usize)>,
    /// Whether the UDP control port is closed between all hosts.
    pub(super) without_gossip: bool,
    /// The number of sent probes.
    pub(super) probes: usize,
    /// Answers to pings.
    pub(super) pongs: Vec<u64>,
    pub(super) forgotten: Vec<usize>,
    /// The results of removals.
    pub(super) removals: Vec<Result<(), String>>,
    /// The last path MTU that each host has reported for a VTEP.
    pub(super) paths: BTreeMap<(usize, IpAddr), Option<u16>>,
    /// Reported copies of data directories, and hosts that became new nodes.
    pub(super) copied: Vec<(usize, SocketAddr)>,
    pub(super) renamed: Vec<usize>,
    /// The time of each host's last [`ClusterOutput::Visible`].
    pub(super) visible: BTreeMap<usize, Now>,
    /// All delivered datagrams, with their receivers.
    pub(super) sent: Vec<(usize, Vec<u8>)>,
}

impl Mesh {
    /// Starts `n` hosts. The first host has admitted the others.
    pub(super) fn new(n: usize) -> Mesh {
        Mesh::seeded(n, 0)
    }

    pub(super) fn seeded(n: usize, seed: u8) -> Mesh {
        let mut mesh = Mesh {
            now: ms(1000),
            seed,
            hosts: Vec::new(),
            cut: BTreeSet::new(),
            apart: BTreeSet::new(),
            liars: BTreeSet::new(),
            closed: BTreeSet::new(),
            without_gossip: false,
            probes: 0,
            pongs: Vec::new(),
            forgotten: Vec::new(),
            removals: Vec::new(),
            paths: BTreeMap::new(),
            copied: Vec::new(),
            renamed: Vec::new(),
            visible: BTreeMap::new(),
            sent: Vec::new(),
        };
        (0..n).for_each(|n| mesh.join(0, n));
        mesh.run(3000);
        for host in &mesh.hosts {
            assert_eq!(host.up().len(), n - 1, "{host:?}");
        }
        mesh
    }

    pub(super) fn machine(&self, n: usize, generation: u64, entries: Vec<SignedEntry>) -> ClusterState {
        let start =
            ClusterStart { identity: identity(n), origin: IdentityOrigin::Made, node: node(n), generation, entries };
        let mut session = [n as u8; 16];
        session[0] = generation as u8;
        ClusterState::new(self.now, start, [self.seed + n as u8; 32], session)
    }

    /// Adds host `n`, which host `by` admits. Host 0 founds the cluster.
    pub(super) fn join(&mut self, by: usize, n: usize) {
        let mut entries = Vec::new();
        if n > 0 {
            let alone = self.machine(n, 1, Vec::new());
            let own = alone.replica().entry(&EntryKey::Node(id(n))).cloned();
            let exchange = identity(n).x25519_public();
            let request = RpcRequest::Join { exchange, entries: own.into_iter().collect() };
            let RpcResponse::Entries(answer) = self.hosts[by].admit(self.now, id(n), request) else {
                panic!("not admitted");
            };
            entries = answer;
        }
        let machine = self.machine(n, 2, entries);
        self.hosts.push(machine);
    }

    pub(super) fn restart(&mut self, n: usize) {
        let entries = self.hosts[n].replica().entries().cloned().collect();
        self.hosts[n] = self.machine(n, 3, entries);
    }

    /// Returns the host at an address, if host `from` can reach it.
    pub(super) fn at(&self, from: usize, to: SocketAddr) -> Option<usize> {
        let island = |n: &usize| self.apart.contains(n);
        let hears = |n: &usize| !self.cut.contains(n) && island(n) == island(&from);
        let found = (0..self.hosts.len()).find(|n| control(*n) == to);
        found.filter(|to| hears(to) && hears(&from))
    }

    /// Delivers all messages, until no host has more to send at this moment.
    pub(super) fn drain(&mut self) {
        loop {
            let mut quiet = true;
            for n in 0..self.hosts.len() {
                while let Some(output) = self.hosts[n].output() {
                    quiet = false;
                    self.deliver(n, output);
                }
            }
            if quiet {
                return;
            }
        }
    }

    pub(super) fn deliver(&mut self, from: usize, output: ClusterOutput) {
        match output {
            ClusterOutput::Datagram { to, bytes } => {
                if let Some(to) = self.at(from, to).filter(|_| !self.without_gossip) {
                    self.sent.push((to, bytes.clone()));
                    self.hosts[to].datagram(self.now, &mut bytes.clone());
                }
            }
            ClusterOutput::Probe { vtep, bytes } | ClusterOutput::TaggedProbe { vtep, bytes } => {
                self.probes += 1;
                let has = |host: &ClusterState| host.replica().node(&host.me()).unwrap().vtep == vtep;
                // If several hosts name the address, its original host gets the probe.
                let native = |n: &usize| control(*n).ip() == vtep && !self.cut.contains(n);
                let there = (0..self.hosts.len()).rev().filter(|n| has(&self.hosts[*n]));
                let to = there.clone().find(native).or_else(|| there.clone().next());
                let to = to.and_then(|to| self.at(from, control(to)));
                if let Some(to) = to.filter(|to| !self.closed.contains(&(from, *to))) {
                    self.hosts[to].datagram(self.now, &mut bytes.clone());
                }
            }
            ClusterOutput::Pong(nonce) => self.pongs.push(nonce),
            ClusterOutput::Forgotten => self.forgotten.push(from),
            ClusterOutput::Call { id: call, exchange, at, request, .. } => {
                let key = |n: &usize| self.hosts[*n].replica().identity().x25519_public();
                let to = self.at(from, at).filter(|to| key(to) == exchange);
                let response = to.and_then(|to| self.ask(from, to, request));
                self.hosts[from].answered(self.now, call, response);
            }
            ClusterOutput::Copied { at } => self.copied.push((from, at)),
            ClusterOutput::Renamed { seed, entries, .. } => self.rename(from, &seed, entries),
            ClusterOutput::Removal(result) => self.removals.push(result),
            ClusterOutput::PathMtu { vtep, mtu } => {
                self.paths.insert((from, vtep), mtu);
            }
            ClusterOutput::Visible => {
                self.visible.insert(from, self.now);
            }
        }
    }

    /// Sends a request over a connection. Receivers hang up on unknown senders.
    pub(super) fn ask(&mut self, from: usize, to: usize, request: RpcRequest) -> Option<RpcResponse> {
        let exchange = self.hosts[from].replica().identity().x25519_public();
        let peer = self.hosts[from].me();
        let joins = |entries: &[SignedEntry]| entries.first().is_some_and(|e| e.author == peer);
        if matches!(&request, RpcRequest::Join { entries, .. } if joins(entries)) {
            return Some(self.hosts[to].admit(self.now, peer, request));
        }
        self.hosts[to].peer_by_x25519_key(&exchange)?;
        let mut response = self.hosts[to].request(self.now, peer, request);
        if let RpcResponse::Vote(signature) = &mut response
            && self.liars.contains(&to)
        {
            signature.s[0] ^= 1;
        }
        Some(response)
    }

    pub(super) fn run(&mut self, millis: u64) {
        let end = self.now + ms(millis);
        while self.now < end {
            self.now += ms(10);
            for n in 0..self.hosts.len() {
                if self.hosts[n].due() <= self.now {
                    self.hosts[n].tick(self.now);
                }
            }
            self.drain();
        }
    }

    pub(super) fn refused(&self, n: usize) -> u64 {
        self.hosts[n].counters().refused.values().sum()
    }

    pub(super) fn digests(&self, n: usize) -> Vec<(crate::cluster::entry::Realm, u64)> {
        self.hosts[n].replica().digests().collect()
    }

    pub(super) fn owned(&self, who: usize, of: usize, resource: IpamResource) -> Option<&OwnedRanges> {
        match self.hosts[who].replica().get(&EntryKey::OwnedRanges(id(of), resource))? {
            EntryBody::OwnedRanges(owned) => Some(owned),
            _ => None,
        }
    }

    /// Asserts that no range has two owners among host 0's members. Returns how many numbers they own.
    pub(super) fn check(&self, resource: IpamResource) -> u128 {
        let mut all = crate::cluster::owned::RangeSet::default();
        let mut total = 0;
        for (n, host) in self.hosts.iter().enumerate() {
            let Some(own) = self.owned(n, n, resource) else { continue };
            if !self.hosts[0].replica().is_member(&host.me()) {
                continue;
            }
            assert!(all.intersect(&own.ranges).is_empty(), "owned twice");
            all = all.union(&own.ranges);
            total += own.ranges.count();
        }
        total
    }
}
