//! The scheduler in front of simulated lines, with a thread that comes late at random.

use std::collections::VecDeque;

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};

use super::backlog::BacklogWatch;
use super::fq_codel::MAX_QUEUE_BYTES;
use super::*;
use crate::core::plan::PortId;
use crate::wire::ecn::Ecn;

const STEP: Duration = Duration::from_micros(100);
const MBIT: f64 = 1e6 / 8.0;
const FULL: usize = 1500;

fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// Sends at a fixed rate, whatever it loses.
#[derive(Clone, Copy)]
struct Source {
    port: u32,
    flows: u64,
    host: u8,
    rate: f64,
    len: usize,
    ecn: Ecn,
}

fn flood(port: u32, host: u8, mbit: f64) -> Source {
    Source { port, flows: 1, host, rate: mbit * MBIT, len: FULL, ecn: Ecn::NotEct }
}

/// Twenty packets a second.
fn ping(port: u32, host: u8) -> Source {
    Source { len: 150, rate: 3000.0, ..flood(port, host, 0.0) }
}

/// A FIFO in the kernel. Hosts from 100 on have a second one, and host 200 is a neighbour that does not answer ARP.
#[derive(Clone, Default)]
struct Line {
    rate: f64,
    /// From the end of a transmission until the socket gets its bytes back.
    completion: Duration,
    busy_until: Now,
    held: VecDeque<(Option<UplinkSocket>, usize, Now)>,
}

/// What a source has got in the second half of a run.
#[derive(Clone, Debug, Default)]
struct Outcome {
    mbit: f64,
    delays: Vec<Duration>,
    marked: usize,
    dropped: usize,
}

impl Outcome {
    fn median_delay(&self) -> Duration {
        let mut delays = self.delays.clone();
        delays.sort();
        delays[delays.len() / 2]
    }
}

/// The source's index, the host, and when the packet was made.
type Stamp = (usize, u8, Now);

struct Lab {
    scheduler: UplinkScheduler<Stamp>,
    watch: BacklogWatch,
    lines: [Line; 3],
    rng: ChaCha8Rng,
    now: Now,
    /// The longest time by which the thread misses a timer.
    jitter: Duration,
    /// How many of 1,000 waits take 30 ms longer.
    stalls: u32,
    is_behind_nat: bool,
    report: Option<UplinkReport>,
}

impl Lab {
    fn new(seed: u64, mbit: f64) -> Lab {
        let line = |mbit| Line { rate: mbit * MBIT, ..Line::default() };
        let (lines, rng) = ([line(mbit), line(1.0), line(1e-6)], ChaCha8Rng::seed_from_u64(seed));
        let (scheduler, watch) = (UplinkScheduler::new(), BacklogWatch::default());
        let now = Now::from_secs(seed);
        Lab { scheduler, watch, lines, rng, now, jitter: 3 * STEP, stalls: 0, is_behind_nat: false, report: None }
    }

    /// The kernel charges a socket more than a datagram's length.
    fn backlog(lines: &[Line], socket: Option<UplinkSocket>) -> usize {
        let held = lines.iter().flat_map(|line| &line.held).filter(|(of, ..)| *of == socket);
        held.map(|(_, len, _)| len + len / 2).sum()
    }

    fn run(&mut self, time: Duration, sources: &[Source]) -> Vec<Outcome> {
        let (half, end) = (self.now + time / 2, self.now + time);
        let (mut outcomes, mut credits) = (vec![Outcome::default(); sources.len()], vec![0.0; sources.len()]);
        let mut wake = self.now;
        while self.now < end {
            self.now += STEP;
            let now = self.now;
            for line in &mut self.lines {
                while line.held.pop_front_if(|(.., back)| *back <= now).is_some() {}
            }
            // The thread reads the containers' packets in batches, when it runs.
            credits.iter_mut().zip(sources).for_each(|(credit, source)| *credit += source.rate * STEP.as_secs_f64());
            if now < wake {
                continue;
            }
            for (index, (credit, source)) in credits.iter_mut().zip(sources).enumerate() {
                while *credit >= source.len as f64 {
                    *credit -= source.len as f64;
                    self.offer(index, source);
                }
            }
            let lines = &self.lines;
            self.report = self.scheduler.serve(now, |socket| Lab::backlog(lines, Some(socket))).or(self.report.take());
            assert!(self.scheduler.queues.values().all(|queue| queue.packets.memory() <= MAX_QUEUE_BYTES));
            wake = now + ms(1) + self.jitter.mul_f64(f64::from(self.rng.next_u32() % 100) / 100.0);
            wake += if self.rng.next_u32() % 1000 < self.stalls { ms(30) } else { Duration::ZERO };
            for (socket, packet) in std::mem::take(&mut self.scheduler.output.sent) {
                let (index, host, made) = packet.target;
                let line = &mut self.lines[usize::from(host / 100)];
                line.busy_until =
                    line.busy_until.max(now) + Duration::from_secs_f64(packet.wire_len as f64 / line.rate);
                line.held.push_back((socket, packet.wire_len, line.busy_until + line.completion));
                if (half..end).contains(&line.busy_until) {
                    outcomes[index].mbit += packet.wire_len as f64 / MBIT / (end - half).as_secs_f64();
                    outcomes[index].delays.push(line.busy_until - made);
                    outcomes[index].marked += usize::from(packet.ecn == Ecn::Ce);
                }
            }
            self.scheduler.output.dropped.drain(..).for_each(|packet| outcomes[packet.target.0].dropped += 1);
        }
        outcomes
    }

    fn offer(&mut self, index: usize, source: &Source) {
        let (host, is_shaped) = (IpAddr::from([192, 0, 2, source.host]), self.scheduler.limit.is_some());
        if !is_shaped
            && !self.scheduler.hosts.contains_key(&host)
            && let Some(rate) = self.watch.note(self.now, host, source.len, || Lab::backlog(&self.lines, None))
        {
            self.scheduler.open(self.now, host, self.is_behind_nat, rate);
        }
        let packet = UplinkPacket {
            user: UplinkUser::Port(PortId(source.port)),
            host,
            flow: 100 * index as u64 + self.rng.next_u64() % source.flows,
            ecn: source.ecn,
            bytes: vec![0; source.len].into(),
            wire_len: source.len,
            target: (index, source.host, self.now),
        };
        self.scheduler.push(self.now, is_shaped, packet);
    }
}

#[test]
fn a_flood_fills_the_line_and_delays_neither_a_neighbour_nor_its_own_ping() {
    for (seed, mbit, limit) in [(1, 2.0, 40), (2, 20.0, 6), (3, 100.0, 3), (4, 500.0, 3)] {
        let sources = [flood(1, 1, 2.0 * mbit), ping(1, 1), ping(2, 1), ping(2, 2)];
        let outcomes = Lab::new(seed, mbit).run(ms(3000), &sources);
        assert!(outcomes[0].mbit > 0.97 * (mbit - 0.072), "{} of {mbit}", outcomes[0].mbit);
        for ping in &outcomes[1..] {
            assert!(ping.dropped == 0 && ping.median_delay() < ms(limit), "{:?} at {mbit}", ping.median_delay());
        }
    }
}

#[test]
#[ignore = "takes seconds"]
fn containers_share_the_line_whatever_their_flows_and_hosts() {
    for seed in 0..2 {
        let many_flows = [Source { flows: 30, ..flood(1, 1, 60.0) }, Source { len: 600, ..flood(2, 1, 15.0) }];
        let outcomes = Lab::new(seed, 20.0).run(ms(3000), &many_flows);
        assert!(outcomes.iter().all(|outcome| outcome.mbit > 9.7), "{} {}", outcomes[0].mbit, outcomes[1].mbit);
        for mbit in [20.0, 100.0, 400.0] {
            let many_hosts = [(1, 1), (1, 2), (1, 3), (2, 4)].map(|(port, host)| flood(port, host, 0.6 * mbit));
            let share = Lab::new(seed, mbit).run(ms(2000), &many_hosts)[3].mbit / mbit;
            assert!((0.38..0.55).contains(&share), "{share} of {mbit}");
        }
    }
}

#[test]
fn a_dead_or_slow_host_holds_up_no_other() {
    for seed in 0..3 {
        let sources = [flood(1, 200, 10.0), flood(1, 100, 10.0), flood(1, 1, 150.0), ping(1, 2)];
        let outcomes = Lab::new(seed, 100.0).run(ms(4000), &sources);
        assert!(outcomes[1].mbit > 0.95 && outcomes[2].mbit > 97.0, "{} {}", outcomes[1].mbit, outcomes[2].mbit);
        assert!(outcomes[3].median_delay() < ms(5), "{:?}", outcomes[3].median_delay());
    }
}

#[test]
#[ignore = "takes seconds"]
fn hosts_that_share_a_socket_are_parted_from_a_dead_or_slow_one() {
    for (seed, bad) in [(1, 200), (2, 100)] {
        let mut lab = Lab::new(seed, 100.0);
        let mut sources: Vec<Source> = (1..=30).map(|host| flood(host.into(), host, 8.0)).collect();
        lab.run(ms(1500), &sources);
        assert_eq!((lab.scheduler.hosts().len(), lab.scheduler.queues.len()), (30, USUAL_SOCKETS));
        sources.push(flood(31, bad, 8.0));
        lab.scheduler.open(lab.now, [192, 0, 2, bad].into(), false, 0.0);
        let rates: Vec<f64> = lab.run(ms(2000), &sources)[..30].iter().map(|outcome| outcome.mbit).collect();
        assert!(rates.iter().all(|mbit| *mbit > 2.0) && rates.iter().sum::<f64>() > 97.0, "{rates:.1?}");
    }
}

#[test]
fn handshakes_that_wait_for_arp_do_not_stop_the_vxlan_port() {
    let mut lab = Lab::new(1, 20.0);
    lab.is_behind_nat = true;
    lab.run(ms(500), &[flood(1, 1, 40.0)]);
    lab.lines[2].held.push_back((Some(UplinkSocket::VxlanPort), 30_000, lab.now + ARP_TIMEOUT));
    let mbit = lab.run(ms(1000), &[flood(1, 1, 40.0)])[0].mbit;
    assert!(mbit > 19.4, "{mbit}");
}

#[test]
fn no_other_host_gets_the_socket_of_a_dead_one() {
    let mut lab = Lab::new(1, 100.0);
    lab.run(ms(100), &[flood(1, 200, 10.0)]);
    lab.run(ms(8000), &[flood(1, 200, 0.0)]);
    lab.scheduler.open(lab.now, [192, 0, 2, 1].into(), false, 0.0);
    assert_eq!(Lab::backlog(&lab.lines, lab.scheduler.hosts.values().next().copied()), 0);
}

#[test]
#[ignore = "takes seconds"]
fn the_line_stays_busy_if_the_thread_or_the_driver_is_late() {
    for (seed, jitter, completion) in [(1, 4, 0), (2, 0, 1), (3, 0, 4), (4, 1, 12)] {
        let mut lab = Lab::new(seed, 100.0);
        (lab.jitter, lab.lines[0].completion) = (ms(jitter), ms(completion));
        let mbit = lab.run(ms(4000), &[flood(1, 1, 150.0)])[0].mbit;
        assert!(mbit > 96.0, "{mbit} with {jitter} ms of jitter, and {completion} ms until completion");
    }
}

#[test]
fn stalls_of_the_thread_do_not_lengthen_the_kernels_queue() {
    for (seed, mbit) in [(1, 20.0), (2, 20.0), (3, 100.0)] {
        let mut lab = Lab::new(seed, mbit);
        lab.stalls = 10;
        let delay = lab.run(ms(5000), &[flood(1, 1, 2.0 * mbit), ping(2, 1)])[1].median_delay();
        assert!(delay < ms(8), "{delay:?} at {mbit}");
    }
}

#[test]
fn a_line_with_room_gets_no_queue_and_a_full_one_is_reported() {
    let mut lab = Lab::new(1, 100.0);
    lab.lines[0].completion = 5 * STEP;
    assert_eq!(lab.run(ms(1000), &[flood(1, 1, 80.0)])[0].dropped, 0);
    assert_eq!((lab.scheduler.hosts().len(), lab.scheduler.due(), &lab.report), (0, None, &None));
    lab.run(ms(2500), &[flood(1, 1, 20.0), flood(2, 1, 200.0)]);
    let rounded = |it: &UplinkShare| (it.user, (it.bits + 2_500_000) / 5_000_000 * 5, it.dropped_packets > 0);
    let shares = Vec::from_iter(lab.report.take().unwrap().shares.iter().map(rounded));
    assert_eq!(shares, [(UplinkUser::Port(PortId(2)), 80, true), (UplinkUser::Port(PortId(1)), 20, false)]);
    lab.run(ms(1500), &[flood(1, 1, 20.0), flood(2, 1, 0.0)]);
    assert_eq!((lab.scheduler.hosts().len(), lab.scheduler.due()), (0, None));
}

#[test]
fn a_limit_keeps_the_queue_of_a_router_empty() {
    let mut lab = Lab::new(1, 20.0);
    lab.scheduler.limit = Some("18mbit".parse().unwrap());
    let outcomes = lab.run(ms(3000), &[flood(1, 1, 40.0), flood(1, 2, 40.0), flood(2, 3, 40.0), ping(3, 1)]);
    let (all, second) = (outcomes.iter().map(|outcome| outcome.mbit).sum::<f64>(), outcomes[2].mbit);
    assert!((17.8..18.2).contains(&all) && (8.8..9.2).contains(&second), "{second} of {all}");
    assert!(outcomes[3].median_delay() < ms(3), "{:?}", outcomes[3].median_delay());
}

#[test]
fn codel_ends_a_standing_queue_by_drops_or_by_marks() {
    // Five packets a second too many, so that nothing waits for long enough to be dropped as stale.
    let run = |ecn| {
        let mut lab = Lab::new(1, 10.0);
        lab.scheduler.limit = Some("5mbit".parse().unwrap());
        lab.run(ms(6000), &[Source { ecn, ..flood(1, 1, 5.06) }]).remove(0)
    };
    let (plain, capable) = (run(Ecn::NotEct), run(Ecn::Ect0));
    assert!(plain.marked == 0 && plain.dropped > 20 && plain.median_delay() < ms(15), "{:?}", plain.median_delay());
    assert!(capable.marked > 20 && capable.dropped == 0, "{} {}", capable.marked, capable.dropped);
}
