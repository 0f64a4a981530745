//! Streams arrive with the right bytes over an underlay that damages, loses and reorders packets. Between nodes, no
//! inner TCP checksum stands behind the outer one.

use vxmesh_controlplane::node::TapKind;

use support::cluster::wait_settled;
use support::faulty_cable::{Faults, FaultyCable};
use support::host::Host;
use support::lab::{Family, Pair, kernel_vtep};
use support::netns::Netns;
use support::root;
use support::transfer::transfer;

/// Two hosts on a cable without faults so far.
fn cluster(kind: TapKind, arguments: &[&str]) -> (FaultyCable, Pair) {
    let (cable, a, b) = FaultyCable::underlay(kind);
    let a = Host::start(a, Family::V4.vtep(1), arguments);
    let b = Host::start(b, Family::V4.vtep(2), arguments);
    a.join(&b);
    wait_settled(&[&a, &b]);
    (cable, Pair { a, b })
}

/// A host with the container 10.1.0.2, and a kernel VTEP with 10.1.0.200.
fn with_kernel_vtep(a: Netns, b: &Netns, arguments: &[&str]) -> (Host, Netns, Netns) {
    let [own, foreign] = [1, 2].map(|number| Family::V4.vtep(number));
    let host = Host::start(a, own, arguments);
    host.ok("network create red --vni 7 --subnet 10.1.0.0/24");
    host.ok(&format!("vtep add red {foreign}"));
    let (ours, kernels) = (Netns::new("ours"), kernel_vtep(b, 7, foreign, own, 1450));
    host.attach("red", &ours, "--ip 10.1.0.2");
    kernels.address("10.1.0.200/24", "eth0");
    (host, ours, kernels)
}

#[test]
fn no_flipped_bit_reaches_a_container() {
    need!(root());
    let (cable, pair) = cluster(TapKind::Plain, &[]);
    pair.create("plain", 7, "--subnet 10.1.0.0/24 --subnet fd01::/64");
    pair.create("secret", 8, "--subnet 10.2.0.0/24 --opt encrypted");
    let networks = ["plain", "secret"].map(|network| {
        let [web, db] = ["web", "db"].map(Netns::new);
        pair.on_a(network, &web, "");
        let addresses = pair.on_b(network, &db, "").addresses;
        (web, db, addresses)
    });
    cable.set(Faults { damaged: 2, ..Faults::default() });
    for (web, db, addresses) in &networks {
        for address in addresses {
            let caught = pair.b.ns.snmp("UdpInCsumErrors");
            transfer(web, db, address.addr(), 4 << 20);
            assert!(pair.b.ns.snmp("UdpInCsumErrors") > caught, "{address}");
        }
    }
    // Two transfers in plaintext have some 6,000 segments.
    assert!(cable.partial_checksums() > 5000, "{}", cable.partial_checksums());
}

#[test]
fn a_foreign_vtep_gets_complete_checksums() {
    need!(root());
    let (cable, a, b) = FaultyCable::underlay(TapKind::Plain);
    let (_host, ours, kernels) = with_kernel_vtep(a, &b, &[]);
    transfer(&ours, &kernels, [10, 1, 0, 200], 1 << 20);
    assert_eq!((cable.partial_checksums(), kernels.snmp("TcpInCsumErrors")), (0, 0));
}

#[test]
fn a_host_with_partial_checksums_off_sends_complete_ones() {
    need!(root());
    let (cable, pair) = cluster(TapKind::Plain, &["--partial-checksums", "off"]);
    pair.create("plain", 7, "--subnet 10.1.0.0/24 --subnet fd01::/64");
    let [web, db] = ["web", "db"].map(Netns::new);
    pair.on_a("plain", &web, "");
    for address in pair.on_b("plain", &db, "").addresses {
        transfer(&web, &db, address.addr(), 1 << 20);
    }
    assert_eq!(cable.partial_checksums(), 0);
}

/// 200 MB on every path, compared byte by byte.
mod long {
    use std::io::{Read, Write};
    use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};

    use serde_json::Value;

    use super::*;
    use crate::endpoints::machines::{backend, boot};
    use support::machine::machines;
    use support::transfer::{Transfer, pattern};
    use support::{CONVERGENCE_WAIT, wait_until};

    /// `VXMESH_MEGABYTES` sets another amount, as for `tests/kernels`.
    fn bytes() -> u64 {
        std::env::var("VXMESH_MEGABYTES").map_or(200, |n| n.parse().unwrap()) << 20
    }

    /// Runs a test with one and with three workers, on a sound cable, on one that loses and reorders super-frames, and
    /// on one that does so with single packets.
    fn in_all_settings(test: impl Fn(TapKind, Faults, &[&str])) {
        let bad = Faults { lost: 1, late: 1, ..Faults::default() };
        let cables = [(TapKind::Fast, Faults::default()), (TapKind::Fast, bad), (TapKind::Plain, bad)];
        for workers in ["1", "3"] {
            for (kind, faults) in cables {
                println!("{workers} workers, {kind:?} TAPs as the cable, {faults:?}");
                test(kind, faults, &["--workers", workers]);
            }
        }
    }

    /// Both directions, on a plain network with both families and on an encrypted one.
    #[test]
    #[ignore = "tests/long runs it"]
    fn between_two_nodes() {
        need!(root());
        in_all_settings(|kind, faults, arguments| {
            let (cable, pair) = cluster(kind, arguments);
            pair.create("plain", 7, "--subnet 10.1.0.0/24 --subnet fd01::/64");
            pair.create("secret", 8, "--subnet 10.2.0.0/24 --opt encrypted");
            cable.set(faults);
            for network in ["plain", "secret"] {
                let [web, db] = ["web", "db"].map(Netns::new);
                let (on_a, on_b) = (pair.on_a(network, &web, ""), pair.on_b(network, &db, ""));
                transfer(&web, &db, on_b.addresses[0].addr(), bytes());
                transfer(&db, &web, on_a.addresses.last().unwrap().addr(), bytes());
            }
        });
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn by_a_virtual_ip_and_a_published_port() {
        need!(root());
        in_all_settings(|kind, faults, arguments| {
            let (cable, pair) = cluster(kind, arguments);
            pair.create("red", 7, "--subnet 10.1.0.0/24");
            pair.b.ok("service create shop --network red --publish 8080:80");
            let [web, db] = ["web", "db"].map(Netns::new);
            pair.on_a("red", &web, "");
            pair.on_b("red", &db, "--service shop");
            let shown = || pair.a.api("GET", "/v1/services/shop", &Value::Null).body;
            support::cluster::wait_backends([&pair.a], "shop", 1);
            wait_until("the port is open", || pair.a.ns.run("ss -ltn").contains(":8080"));
            let vip: IpAddr = shown()["networks"][0]["vips"][0].as_str().unwrap().parse().unwrap();
            cable.set(faults);
            for (from, to) in [(&web, (vip, 80)), (&pair.a.ns, (pair.a.vtep, 8080))] {
                let listener = db.bind(|| TcpListener::bind("0.0.0.0:80"));
                Transfer::to_listener(from, to.into(), listener, bytes()).finish();
                // The translation of replies is other code.
                let listener = db.bind(|| TcpListener::bind("0.0.0.0:80"));
                let client = from.enter(|| TcpStream::connect(to).unwrap());
                send_and_compare(&listener.accept().unwrap().0, &client);
            }
        });
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn with_a_kernel_vtep() {
        need!(root());
        in_all_settings(|kind, faults, arguments| {
            let (cable, a, b) = FaultyCable::underlay(kind);
            let (_host, ours, kernels) = with_kernel_vtep(a, &b, arguments);
            cable.set(faults);
            transfer(&ours, &kernels, [10, 1, 0, 200], bytes());
            transfer(&kernels, &ours, [10, 1, 0, 2], bytes());
        });
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn to_a_virtual_machine_and_back() {
        need!(root().and_then(|()| machines()));
        in_all_settings(|kind, faults, arguments| {
            let (cable, pair) = cluster(kind, arguments);
            pair.create("red", 7, "--subnet 10.1.0.0/24");
            let client = Netns::new("client");
            pair.on_b("red", &client, "");
            pair.a.ok("attach red --tap vm0 --ip 10.1.0.5");
            let endpoint = pair.a.endpoint("vm0");
            wait_until("the other host knows the VM", || pair.b.knows(&endpoint));
            let mut vm = boot(&pair.a.ns, &backend("tap"), &endpoint.mac.to_string());
            vm.configure();
            vm.run("(nc -l -p 9000 -e dd bs=64k &); until netstat -ltn | grep :9000; do sleep 0.1; done");
            cable.set(faults);
            let echo = client.enter(|| TcpStream::connect(SocketAddr::from(([10, 1, 0, 5], 9000))));
            let echo = echo.unwrap();
            send_and_compare(&echo, &echo);
        });
    }

    fn send_and_compare(mut sender: &TcpStream, mut receiver: &TcpStream) {
        const CHUNK: usize = 128 << 10;
        sender.set_write_timeout(Some(CONVERGENCE_WAIT)).unwrap();
        receiver.set_read_timeout(Some(CONVERGENCE_WAIT)).unwrap();
        let chunks = || {
            (0..bytes()).step_by(CHUNK).map(|at| {
                let mut chunk = vec![0; CHUNK];
                pattern(at, &mut chunk);
                chunk
            })
        };
        std::thread::scope(|scope| {
            scope.spawn(move || chunks().for_each(|chunk| sender.write_all(&chunk).unwrap()));
            let mut received = vec![0; CHUNK];
            for (n, chunk) in chunks().enumerate() {
                receiver.read_exact(&mut received).unwrap();
                assert!(received == chunk, "wrong bytes in chunk {n}");
            }
        });
    }
}
