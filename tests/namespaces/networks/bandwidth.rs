//! The bandwidth limits of containers.

use std::net::UdpSocket;
use std::time::Instant;

use serde_json::{Value, json};

use support::lab::{Family, Pair, attach_known};
use support::netns::Netns;
use support::transfer::Transfer;
use support::{CONVERGENCE_WAIT, holds_within, root};

/// What a receiver may report at once: its chunk, its socket's buffer after a stall, and the shaper's burst.
const SLACK_BITS: f64 = 8e6;

/// Checks that a transfer, which has begun after `start`, comes close to a rate, and has not exceeded it.
fn runs_at(transfer: &Transfer, start: Instant, bits_per_second: f64) {
    let bits = || transfer.received() as f64 * 8.0;
    let (mut since, mut before, mut best) = (Instant::now(), bits(), 0f64);
    // A busy machine slows some seconds down, but not all.
    let is_close = holds_within(CONVERGENCE_WAIT, || {
        if since.elapsed().as_secs() >= 1 {
            best = best.max((bits() - before) / since.elapsed().as_secs_f64());
            (since, before) = (Instant::now(), bits());
        }
        best >= 0.9 * bits_per_second
    });
    assert!(is_close, "{best:.0} bits a second at most, of {bits_per_second}");
    let (sent, took) = (bits(), start.elapsed().as_secs_f64());
    assert!(sent <= bits_per_second * took + SLACK_BITS, "{sent} bits in {took} s, at {bits_per_second}");
}

#[test]
fn tcp_reaches_a_containers_rates_and_no_more_also_after_a_restart() {
    need!(root());
    let mut pair = Pair::start(Family::V4, &[], &[]);
    pair.create("web", 4200, "--subnet 10.1.0.0/24");
    let [slow, near, far] = ["slow", "near", "far"].map(Netns::new);
    let refused = pair.a.try_line(&format!("attach web --netns {} --rate 50MB", slow.name()));
    assert!(refused.err.contains("such as 50mbit"), "{}", refused.err);
    let in_bytes = Netns::new("bytes");
    let warned = pair.a.try_line(&format!("attach web --netns {} --ip 10.1.0.9 --rate-out 5Mbps", in_bytes.name()));
    assert!(warned.ok() && warned.err.contains("is in bytes per second (as in tc), which is 40mbit"), "{}", warned.err);

    attach_known(&pair.a, "web", &slow, "--ip 10.1.0.2 --rate 40mbit --rate-in 24mbit", &[&pair.b]);
    attach_known(&pair.a, "web", &near, "--ip 10.1.0.3", &[&pair.b]);
    attach_known(&pair.b, "web", &far, "--ip 10.1.0.4", &[&pair.a]);

    // From the same host come super-frames, and from the other one frames that are joined.
    for peer in [(&far, [10, 1, 0, 4]), (&near, [10, 1, 0, 3])] {
        let inspected: Value = serde_json::from_str(&pair.a.ok(&format!("endpoint inspect {}", slow.name()))).unwrap();
        assert_eq!(inspected[0]["rate"], json!({ "out": 40_000_000, "in": 24_000_000 }));
        let start = Instant::now();
        let (out, into) = (Transfer::start(&slow, peer.0, peer.1, 0), Transfer::start(peer.0, &slow, [10, 1, 0, 2], 0));
        std::thread::scope(|scope| {
            scope.spawn(|| runs_at(&out, start, 40e6));
            runs_at(&into, start, 24e6);
        });
        // Every byte is right, also of segmented super-frames.
        std::thread::scope(|scope| {
            scope.spawn(|| out.finish());
            into.finish();
        });
        if peer.0.name() == far.name() {
            pair.a.terminate();
            pair.a.restart();
        }
    }
    let table = pair.a.ok(&format!("endpoint inspect {} --format table", slow.name()));
    assert!(table.contains("40mbit out, 24mbit in"), "{table}");
}

#[test]
fn a_flood_above_the_rate_is_counted_and_holds_nobody_up() {
    need!(root());
    let host = support::lab::one_host();
    host.ok("network create web --subnet 10.1.0.0/24");
    let [slow, one, two] = ["slow", "one", "two"].map(Netns::new);
    host.attach("web", &slow, "--ip 10.1.0.2 --rate-out 1kbit");
    host.attach("web", &one, "--ip 10.1.0.3 --rate-in 1gbit");
    host.attach("web", &two, "--ip 10.1.0.4");
    let socket = slow.enter(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    support::wait_until_no_backoff("datagrams are dropped", || {
        (0..50).for_each(|_| _ = socket.send_to(&[0; 1400], "10.1.0.4:9"));
        host.drops("rate-limit") > 1000
    });
    // The frames that wait take three minutes.
    support::transfer::transfer(&one, &two, [10, 1, 0, 4], 1 << 20);
    assert_eq!(host.status().problems, []);

    // `one` has a rate too, and stays below it.
    let note = format!("{} is being throttled by its rate limit, 1kbit out", slow.name());
    let (from, to) = (format!("explain {} 10.1.0.3", slow.name()), format!("explain {} 10.1.0.2", one.name()));
    for line in ["status", "top", &from, &to] {
        let output = host.try_line(line);
        let said = output.out + &output.err;
        assert!(said.contains(&note) && said.matches("being throttled").count() == 1, "{line}: {said}");
    }
}
