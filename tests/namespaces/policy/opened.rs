//! The addresses that names open.

use hickory_proto::rr::Record;
use socket2::{Domain, Socket, Type};

use super::sites::{Sites, pass};
use support::dns::{can, data};
use support::netns::Netns;
use support::wait_until;
use support::zone_server::address_record;

#[test]
fn a_name_opens_only_the_addresses_in_our_answer_to_this_container() {
    need!(can());
    let sites = Sites::allowing("a.test:80", &[]);
    let _servers = [80, 81].map(|port| sites.listen(port));
    let other = Netns::new("other");
    sites.host.attach("red", &other, "--allow a.test");
    sites.zone.set("a.test", &["203.0.113.4"]);
    assert_eq!(data(&other, "a.test"), ["203.0.113.4"]);
    for (answered, unasked) in [("203.0.113.5", "203.0.113.6"), ("2001:db8:113::5", "2001:db8:113::6")] {
        assert!(!sites.reaches(answered, 80), "before the answer");
        sites.resolve("a.test", answered);
        assert!(sites.reaches(answered, 80) && !sites.reaches(answered, 81) && !sites.reaches(unasked, 80));
    }
    assert!(!sites.reaches("203.0.113.4", 80), "another container's answer");
}

/// The hours that follow are a unit test of `core::connections`, which has a clock of its own.
#[test]
fn addresses_outlive_their_ttl_and_later_answers() {
    need!(can());
    let sites = Sites::allowing("a.test", &[]);
    let _server = sites.listen(80);
    let addresses: Vec<String> = (10..130).map(|n| format!("203.0.113.{n}")).collect();
    for answer in addresses.chunks(20) {
        let expired = |ip: &String| -> Record {
            let mut record = address_record("a.test", ip);
            record.ttl = 0;
            record
        };
        sites.zone.set_records("a.test", answer.iter().map(expired).collect());
        assert_eq!(data(&sites.container, "a.test").len(), answer.len());
    }
    assert!(addresses.iter().step_by(7).all(|ip| sites.reaches(ip, 80)));
}

#[test]
fn a_restart_remembers_which_addresses_a_name_has_opened() {
    need!(can());
    let mut sites = Sites::allowing("a.test", &[]);
    let server = sites.listen(22);
    sites.resolve("a.test", "203.0.113.5");
    let (client, accepted) = sites.pair(&server, "203.0.113.5");
    assert!(sites.host.terminate().success());
    sites.host.restart();
    pass(&accepted, &client, b"the server first");
    pass(&client, &accepted, b"and the client");
    assert!(sites.reaches("203.0.113.5", 22) && !sites.reaches("203.0.113.6", 22));
}

/// A busy host can switch any container's TAP at any time. Many raw sockets are the sure way to cause it.
#[test]
fn a_switch_to_threaded_napi_keeps_connections_and_opened_addresses() {
    need!(can());
    let sites = Sites::allowing("a.test", &[]);
    let server = sites.listen(22);
    sites.resolve("a.test", "203.0.113.5");
    let (client, accepted) = sites.pair(&server, "203.0.113.5");

    let open = |_| Socket::new(Domain::PACKET, Type::RAW, None).unwrap();
    let _sockets = sites.container.enter(|| Vec::from_iter((0..100).map(open)));
    wait_until("the TAP is switched", || sites.host.log().contains("switched to threaded NAPI"));

    pass(&accepted, &client, b"the server first");
    pass(&client, &accepted, b"and the client");
    assert!(sites.reaches("203.0.113.5", 22) && !sites.reaches("203.0.113.6", 22));

    // The next container has the same port number.
    sites.host.ok("detach box");
    sites.host.ok(&format!("attach red --netns {} --name box --allow a.test", sites.container.name()));
    assert!(!sites.reaches("203.0.113.5", 22));
}
