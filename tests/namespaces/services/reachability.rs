//! Backends on hosts that are up, but with which a client's host cannot exchange frames.

use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use serde_json::Value;
use vxmesh::api::{BackendState, Service};

use support::cluster::{Container, container, wait_backends, wait_settled};
use support::dns::{can, data};
use support::fabric::Fabric;
use support::host::Host;
use support::lab::wait_network;
use support::netns::Netns;
use support::pages::{Page, ask_udp, calls};
use support::problems::{wait_named, wait_over};
use support::slow_disk::Disk;
use support::{tool, wait_until};

fn shop(host: &Host) -> Service {
    serde_json::from_value(host.api("GET", "/v1/services/shop", &Value::Null).body).unwrap()
}

/// Three hosts, and a backend of service `shop` on the second and the third.
fn stocked(hosts: &[Host; 3], network_options: &str, service_options: &str) -> [Page; 2] {
    hosts[0].ok(&format!("network create red --subnet 10.1.0.0/24 {network_options}"));
    wait_network("red", &hosts.each_ref());
    hosts[0].ok(&format!("service create shop --network red {service_options}"));
    [1, 2].map(|n| Page::start(&hosts[n], "red", "shop"))
}

/// Waits until the host knows both backends, and sees `count` of them as ready.
fn wait_ready(host: &Host, count: usize) {
    wait_until("both backends are known", || {
        host.try_line("service inspect shop").ok() && shop(host).backends.len() == 2
    });
    wait_backends([host], "shop", count);
    assert_eq!(shop(host).backends.len(), 2);
}

/// Attaches a client on the first host, and waits until the others know it.
fn client(hosts: &[Host; 3]) -> Container {
    let client = container(&hosts[0], "red", "");
    wait_until("the client is known", || hosts[1..].iter().all(|h| h.knows(&client.endpoint)));
    client
}

pub(crate) fn vip(host: &Host) -> IpAddr {
    shop(host).networks[0].vips[0]
}

/// Checks that the first host uses only `page`, and gives a reason with these words for the other.
fn assert_only(host: &Host, client: &Container, page: &Page, words: &str) {
    wait_ready(host, 1);
    let away = shop(host).backends.into_iter().find(|b| b.name != page.name()).unwrap();
    assert_eq!(away.state, BackendState::Away);
    assert!(away.reason.as_ref().unwrap().contains(words), "{away:?}");
    assert!(host.ok("service ls").contains("   1/2   "));
    wait_until("DNS agrees", || data(&client.ns, "tasks.shop") == [page.ip().to_string()]);
    let answers = calls(&client.ns, vip(host), 4);
    assert_eq!(answers.by.get(page.name()), Some(&4), "{answers:?}");
    for _ in 0..2 {
        assert_eq!(ask_udp(&client.ns, vip(host), 1).unwrap().0, page.name());
    }
}

#[test]
fn a_backend_behind_a_closed_data_port_gets_no_new_connection() {
    need!(can());
    let fabric = Fabric::new();
    let hosts = fabric.cluster();
    let pages = stocked(&hosts, "", "");
    let client = client(&hosts);
    wait_ready(&hosts[0], 2);
    fabric.close_udp(4789, Some((1, 3)));
    assert_only(&hosts[0], &client, &pages[0], "is not getting through");
    assert_eq!(shop(&hosts[1]).ready, 2, "the second host reaches both");
    fabric.heal();
    wait_ready(&hosts[0], 2);
    wait_until("both serve again", || calls(&client.ns, vip(&hosts[0]), 2).by.len() == 2);
}

/// A container ends meanwhile, so the job that releases endpoints waits for the disk too.
#[test]
fn a_hanging_disk_does_not_stop_the_failover() {
    need!(can().and_then(|()| tool("cc")));
    let (disk, fabric) = (Disk::new(), Fabric::new());
    let hosts = [disk.host(&fabric), fabric.host(2), fabric.host(3)];
    hosts[1..].iter().for_each(|host| host.join(&hosts[0]));
    wait_settled(&hosts.each_ref());
    let pages = stocked(&hosts, "", "");
    let (client, ending) = (client(&hosts), container(&hosts[0], "red", ""));
    wait_ready(&hosts[0], 2);
    disk.hold();
    drop(ending);
    let problem = wait_named(&hosts[0], "disk_hangs", &[]);
    let kinds = Vec::from_iter(hosts[0].status().problems.into_iter().map(|problem| problem.kind));
    assert_eq!(kinds, ["disk"], "one cause is one problem");
    fabric.close_udp(4789, Some((1, 3)));
    assert_only(&hosts[0], &client, &pages[0], "is not getting through");
    assert!(hosts[0].status().problems.iter().any(|problem| problem.kind == "disk"), "the disk has not hung all along");
    disk.release();
    fabric.heal();
    wait_over(&hosts[0], &problem);
}

/// The first host has no container, and only the replies of the third are lost.
#[test]
fn a_published_port_leads_to_no_backend_whose_replies_are_lost() {
    need!(can());
    let fabric = Fabric::new();
    let hosts = fabric.cluster();
    fabric.close_udp(4789, Some((3, 1)));
    let pages = stocked(&hosts, "--opt encrypted", "--publish 80:80");
    let outside = fabric.plug(99);
    wait_named(&hosts[0], "data_port_closed_*", &[]);
    wait_ready(&hosts[0], 1);
    wait_until("the port is open", || !calls(&outside, hosts[0].vtep, 1).by.is_empty());
    let answers = calls(&outside, hosts[0].vtep, 4);
    assert_eq!(answers.by.get(pages[0].name()), Some(&4), "{answers:?}");
}

#[test]
fn a_published_udp_port_keeps_its_clients_while_the_data_port_is_closed() {
    udp_clients_outlive(|fabric| fabric.close_udp(4789, Some((1, 2))));
}

#[test]
fn a_published_udp_port_keeps_its_clients_while_its_containers_host_is_down() {
    udp_clients_outlive(|fabric| fabric.cut(&[2]));
}

/// The server speaks first after the fault, so only the port's memory of the client can carry its datagram.
fn udp_clients_outlive(fault: fn(&Fabric)) {
    need!(can());
    let fabric = Fabric::new();
    let hosts = fabric.cluster::<2>();
    hosts[0].ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &hosts.each_ref());
    hosts[1].ok("service create shop --network red --publish 81:81/udp --publish 81:81");
    let options = "--service shop --publish 82:82/udp --publish 82:82";
    let backend = container(&hosts[1], "red", options);
    let outside = fabric.plug(99);
    let bind = |ns: &Netns, port| {
        let socket = ns.enter(|| UdpSocket::bind(("0.0.0.0", port)).unwrap());
        socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        socket
    };
    let conversations = [81, 82].map(|port| {
        let (client, server) = (bind(&outside, 0), bind(&backend.ns, port));
        wait_until("the server hears its client", || {
            client.send_to(b"hello", (hosts[0].vtep, port)).unwrap();
            server.recv_from(&mut [0; 9]).and_then(|(_, from)| server.connect(from)).is_ok()
        });
        server.send(b"welcome").unwrap();
        wait_until("the client hears its server", || client.recv(&mut [0; 9]).is_ok());
        (client, server)
    });
    let tcp_is_open = || hosts[0].ns.run("ss --tcp --listening --numeric").contains("0.0.0.0:82 ");
    wait_until("the TCP ports are open", tcp_is_open);
    fault(&fabric);
    wait_backends([&hosts[0]], "shop", 0);
    assert!(tcp_is_open(), "the TCP ports stay open while the host may only have stalled");
    fabric.heal();
    wait_backends([&hosts[0]], "shop", 1);
    for (client, server) in conversations {
        wait_until("the client hears its server again", || {
            server.send(b"again").is_ok() && client.recv(&mut [0; 9]).is_ok()
        });
    }
}

#[test]
fn a_backend_without_an_encrypted_session_gets_no_new_connection() {
    need!(can());
    let fabric = Fabric::new();
    let hosts = fabric.cluster();
    fabric.pass_only_probes(3);
    let pages = stocked(&hosts, "--opt encrypted", "");
    let client = client(&hosts);
    wait_named(&hosts[0], "no_session", &[hosts[2].ns.name()]);
    assert_only(&hosts[0], &client, &pages[0], "no encrypted session");
}

/// Probes of the data path are answered at the gossip port, so all of them seem lost.
#[test]
fn a_closed_gossip_port_takes_no_backend_away() {
    need!(can());
    let fabric = Fabric::new();
    let hosts = fabric.cluster();
    let _pages = stocked(&hosts, "", "");
    let client = client(&hosts);
    wait_ready(&hosts[0], 2);
    fabric.without_gossip();
    // The log names a problem only after it has lasted for longer than an echo may take.
    wait_named(&hosts[0], "*", &["UDP "]);
    assert_eq!(shop(&hosts[0]).ready, 2);
    let answers = calls(&client.ns, vip(&hosts[0]), 4);
    assert!(answers.failures.is_empty() && answers.by.len() == 2, "{answers:?}");
}
