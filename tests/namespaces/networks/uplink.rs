//! A line that is slower than the CPU. `core::uplink` has the tests of delays and shares, which need no clock.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, UdpSocket};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use serde_json::Value;
use socket2::SockRef;

use support::capture::Capture;
use support::cluster::container;
use support::host::Host;
use support::internet::{Internet, NatKind};
use support::lab::{Family, Pair, UNDERLAY, wait_network};
use support::netns::Netns;
use support::transfer::{Transfer, transfer};
use support::{root, tool, wait_until};

/// The codepoint of RFC 3168.
const ECT_0: u32 = 2;

fn can_run() -> Result<(), String> {
    root()?;
    ["tc", "nft", "tcpdump", "tshark"].into_iter().try_for_each(tool)
}

/// Gives a host's interface 8 Mbit/s, and a FIFO of ten seconds.
fn slow_down(host: &Host) {
    host.ns.run(&format!("tc qdisc add dev {UNDERLAY} root tbf rate 8mbit burst 70000 limit 10000000"));

    // The queues step aside if other tests keep their thread from the CPU. A container may not permit this priority.
    host.ns.try_run(&format!("chrt --all-tasks --rr --pid 1 {}", host.pid()));
}

fn kernel_backlog(host: &Host) -> u64 {
    let listed: Value = serde_json::from_str(&host.ns.run(&format!("tc -s -j qdisc show dev {UNDERLAY}"))).unwrap();
    listed[0]["backlog"].as_u64().unwrap()
}

/// The line of `status` about a full uplink, or nothing.
fn note(host: &Host) -> String {
    host.ok("status").lines().filter(|line| line.contains("note: the uplink is full")).collect()
}

/// Sends about 30 Mbit/s while `work` runs.
fn with_flood(from: &Netns, to: IpAddr, work: impl FnOnce()) {
    let socket = from.enter(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    with_flood_from(socket, to, work);
}

fn with_flood_from(socket: UdpSocket, to: IpAddr, work: impl FnOnce()) {
    thread::scope(|scope| {
        let (_flooding, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            while ended.recv_timeout(Duration::from_millis(5)) == Err(RecvTimeoutError::Timeout) {
                (0..16).for_each(|_| _ = socket.send_to(&[0; 1200], (to, 9)));
            }
        });
        work();
    });
}

#[test]
fn a_flood_waits_in_the_daemon_and_its_neighbour_gets_through() {
    need!(can_run());
    for (family, options) in [(Family::V4, ""), (Family::V6, "--opt encrypted")] {
        let pair = Pair::start(family, &[], &[]);
        pair.create("red", 7, &format!("--subnet 10.1.0.0/24 {options}"));
        let [flooder, neighbour, far] = ["flooder", "neighbour", "far"].map(Netns::new);
        pair.on_a("red", &flooder, "");
        pair.on_a("red", &neighbour, "");
        let to = pair.on_b("red", &far, "").addresses[0].addr();
        slow_down(&pair.a);
        with_flood(&flooder, to, || {
            wait_until("the flood loses frames", || pair.a.drops("uplink-full") > 5000);
            wait_until("the kernel holds a tenth of a second at most", || kernel_backlog(&pair.a) < 100_000);
            wait_until("status names the flooder", || note(&pair.a).contains(&format!(": {} ", flooder.name())));
            wait_until("top on the other host shows the drops", || {
                let warnings = pair.b.try_line("top").err;
                warnings.contains(flooder.name()) && warnings.contains(" drops/s)")
            });
            transfer(&neighbour, &far, to, 2 << 20);
            assert_eq!((pair.a.status().problems, pair.b.status().problems), (vec![], vec![]));
        });
        assert_eq!(pair.b.drops("sealed-replay"), 0);
        wait_until("the note is gone", || note(&pair.a).is_empty());
    }
}

/// A container on each of two hosts, of which the first has a slow line.
struct SlowLine {
    pair: Pair,
    near: Netns,
    _far: Netns,
    far_address: IpAddr,
}

impl SlowLine {
    fn start(arguments: &[&str]) -> SlowLine {
        let pair = Pair::start(Family::V4, arguments, &[]);
        pair.create("red", 7, "--subnet 10.1.0.0/24");

        let [near, far] = ["near", "far"].map(Netns::new);
        pair.on_a("red", &near, "");
        let far_address = pair.on_b("red", &far, "").addresses[0].addr();
        near.ping(far_address);

        slow_down(&pair.a);
        SlowLine { pair, near, _far: far, far_address }
    }
}

#[test]
fn a_queued_flow_keeps_its_source_port_and_is_marked_inside() {
    need!(can_run());
    let line = SlowLine::start(&[]);
    let Pair { a, b, .. } = &line.pair;

    // The inner packet's ECN bits follow the UDP, VXLAN and Ethernet headers.
    b.ns.run("nft add table ip seen");
    b.ns.run("nft add chain ip seen input { type filter hook input priority 0 ; }");
    b.ns.run("nft add rule ip seen input udp dport 4789 udp length > 1000 @th,254,2 3 counter");
    let capture = Capture::start(&b.ns, UNDERLAY, "udp dst port 4789 and greater 1200 and udp[52:2] = 9");

    let socket = line.near.enter(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    SockRef::from(&socket).set_tos_v4(ECT_0).unwrap();
    with_flood_from(socket, line.far_address, || {
        wait_until("the flood is queued", || a.drops("uplink-full") > 1000);
        wait_until("an inner packet is marked", || !b.ns.run("nft list table ip seen").contains("packets 0 "));
    });

    let source_ports: BTreeSet<Vec<String>> = capture.fields(&["udp.srcport"]).into_iter().collect();
    assert_eq!(source_ports.len(), 1, "{source_ports:?}");
}

#[test]
fn the_queues_step_aside_while_the_host_itself_fills_the_line() {
    need!(can_run());
    let line = SlowLine::start(&[]);
    let Pair { a, b, .. } = &line.pair;

    with_flood(&line.near, line.far_address, || {
        wait_until("the flood is queued", || note(a).contains(line.near.name()));

        with_flood(&a.ns, b.vtep, || {
            wait_until("status says so", || note(a).contains("without fair queueing"));
            // The host's socket buffer is a fifth of that.
            wait_until("the container has most of the FIFO", || kernel_backlog(a) > 1_000_000);
        });
    });
}

#[test]
fn the_queues_are_switched_off_and_on_by_a_reload() {
    need!(can_run());
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("vxmesh.toml");
    fs::write(&config, "uplink = \"18Mbps\"").unwrap();

    let line = SlowLine::start(&["--config", config.to_str().unwrap()]);
    let host = &line.pair.a;
    let in_force = || {
        let status = host.ok("status --all");
        let mut rows = status.lines().filter_map(|line| Some(line.strip_prefix("  uplink ")?.trim()));
        // The quoted one is among the settings.
        rows.find(|mode| !mode.starts_with('"')).unwrap().to_owned()
    };
    let reload = |mode: &str| {
        fs::write(&config, format!("uplink = {mode:?}")).unwrap();
        kill(host.pid(), Signal::SIGHUP).unwrap();
        wait_until("status shows the mode", || in_force() == mode);
    };

    assert_eq!(in_force(), "144mbit");
    assert!(host.log().contains("uplink: \"18Mbps\" is in bytes per second"), "{}", host.log());

    with_flood(&line.near, line.far_address, || {
        wait_until("the flood is queued", || host.drops("uplink-full") > 0);

        reload("off");
        wait_until("the flood waits in the kernel", || kernel_backlog(host) > 1_000_000);
        let dropped = host.drops("uplink-full");

        reload("auto");
        wait_until("the flood is queued again", || host.drops("uplink-full") > dropped);
    });
}

#[test]
fn a_limit_holds_behind_a_router_only_and_follows_a_reload() {
    need!(can_run());
    let (internet, dir) = (Internet::new(Family::V4), tempfile::tempdir().unwrap());
    let config = dir.path().join("vxmesh.toml");
    fs::write(&config, "uplink = \"4mbit\"").unwrap();
    let router = internet.router(2, NatKind::Home);
    let server = internet.host(1);
    let home = router.host(2, &["--behind-nat", "--config", config.to_str().unwrap()]);
    home.join(&server);
    let beside = router.hidden_member(3, &server);
    server.ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &[&home, &beside]);
    let [here, near, far] = [&home, &beside, &server].map(|host| container(host, "red", ""));
    here.ns.ping(far.ip);

    let start = Instant::now();
    let stream = Transfer::start(&here.ns, &far.ns, far.ip, 1 << 20);
    wait_until("status names the sender", || note(&home).contains(&here.endpoint.name));
    let (bits, seconds) = (stream.received() as f64 * 8.0, start.elapsed().as_secs_f64());
    assert!(bits <= 4e6 * seconds + 1e5, "{bits} bits in {seconds} s");
    stream.finish();

    // At the limit, each of these transfers would take a minute.
    wait_until("the path in the LAN is direct", || {
        here.ns.ping(near.ip);
        let node = home.nodes().into_iter().find(|node| node.name == beside.ns.name());
        node.and_then(|node| node.path).is_some_and(|path| path.address.is_some() && path.relay.is_none())
    });
    let is_unshaped = |to: &support::cluster::Container| {
        let before = home.drops("uplink-full");
        transfer(&here.ns, &to.ns, to.ip, 30 << 20);
        home.drops("uplink-full") == before
    };
    assert!(is_unshaped(&near));
    fs::write(&config, "").unwrap();
    kill(home.pid(), Signal::SIGHUP).unwrap();
    wait_until("the file is read again", || home.log().contains("SIGHUP: reloaded"));
    assert!(is_unshaped(&far));
}

#[test]
fn relayed_traffic_has_a_share_beside_the_relays_own() {
    need!(can_run());
    let internet = Internet::new(Family::V4);
    let server = internet.host(1);
    let routers = [2, 3].map(|site| internet.router(site, NatKind::Symmetric));
    let hosts = routers.each_ref().map(|router| router.hidden_member(2, &server));
    server.ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &hosts.each_ref());
    let [here, there, flooder] = [&hosts[0], &hosts[1], &server].map(|host| container(host, "red", ""));
    here.ns.ping(there.ip);
    flooder.ns.ping(there.ip);
    slow_down(&server);
    with_flood(&flooder.ns, there.ip, || {
        let stream = Transfer::start(&here.ns, &there.ns, there.ip, 1 << 20);
        let names = ["(relayed)", &flooder.endpoint.name];
        wait_until("both have a share", || names.iter().all(|name| note(&server).contains(name)));
        stream.finish();
    });
}
