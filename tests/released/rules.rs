//! Rules that an earlier version cannot read, reads in its own way, or does not apply to every client.

use std::io::{ErrorKind, Read};
use std::net::{TcpListener, TcpStream};

use crate::upgrade::change;
use crate::{host_of, released};
use support::fabric::Fabric;
use support::host::{Host, binary};
use support::lab::{UNDERLAY, wait_members, wait_network};
use support::netns::Netns;
use support::{SHORT_WAIT, resumed, wait_until};

/// Each for a container of its own, so that none hides how another is read.
const LATER_RULES: [(&str, &str); 4] = [
    ("allow", "host:8000"),
    ("allow", "git.corp@192.168.7.7:443"),
    ("allow", "git.corp@[fd07::/64]:443"),
    ("deny", "gist.github.com"),
];

#[test]
fn a_host_of_0_9_is_named_while_ipv6_clients_get_past_a_rule_there() {
    let (released, fabric) = (released!("0.9"), Fabric::new());
    let (mut old, new, outside) = (host_of(&released, &fabric, 1), fabric.host(2), fabric.plug(99));
    old.ns.address("2001:db8::1/64", UNDERLAY);
    outside.address("2001:db8::99/64", UNDERLAY);
    new.join(&old);
    wait_members(&[&old, &new]);
    new.ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &[&old, &new]);
    let container = Netns::new("box");
    new.attach("red", &container, "--publish 8080:80 --deny-ingress internet");
    let listener = container.bind(|| TcpListener::bind("0.0.0.0:80"));
    let connect = || outside.enter(|| TcpStream::connect("[2001:db8::1]:8080"));
    let note = format!("on {}, IPv6 clients of published ports can get past", old.ns.name());
    let is_named = || new.api("GET", "/v1/status", &serde_json::Value::Null).body["notes"].to_string().contains(&note);

    let mut client = None;
    wait_until("the old host opens the port for IPv6", || {
        client = connect().ok();
        client.is_some()
    });
    let _server = listener.accept().unwrap();
    assert!(is_named());

    change(&mut old, binary().as_ref());
    let mut client = client.unwrap();
    client.set_read_timeout(Some(SHORT_WAIT)).unwrap();
    assert_eq!(resumed(|| client.read(&mut [0])).unwrap_err().kind(), ErrorKind::ConnectionReset);
    wait_until("the upgrade closes the port", || connect().is_err());
    wait_until("the note ends", || !is_named());
}

mod long {
    use super::*;

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_host_of_0_3_is_named_before_a_later_rule_and_keeps_its_subject_closed() {
        let (released, fabric) = (released!("0.3"), Fabric::new());
        let (mut old, new, outside) = (host_of(&released, &fabric, 1), fabric.host(2), fabric.plug(99));
        new.join(&old);
        wait_members(&[&old, &new]);
        old.ok("network create red --subnet 10.1.0.0/24 --allow any,host:5432");
        wait_network("red", &[&old, &new]);
        let _server = outside.bind(|| TcpListener::bind("0.0.0.0:81"));
        let reaches =
            |from: &Netns, to: (_, u16), wait| from.enter(|| TcpStream::connect_timeout(&to.into(), wait)).is_ok();
        let boxes = [0, 1, 2, 3].map(|n| Netns::new(&format!("box{n}")));
        let file = tempfile::NamedTempFile::new().unwrap();
        for (container, (action, target)) in boxes.iter().zip(LATER_RULES) {
            old.attach("red", container, "");
            std::fs::write(file.path(), format!("[[rules]]\nsubject = 'red'\n{action} = '{target}'")).unwrap();
            for line in [
                format!("policy {action} red {target}"),
                format!("network create blue --{action} {target}"),
                format!("attach red --netns {} --{action} {target}", outside.name()),
                format!("apply --dry-run -f {}", file.path().display()),
            ] {
                let told = new.try_line(&line);
                assert!(
                    !told.ok() && told.err.contains(&format!("upgrade {} first", old.ns.name())),
                    "{line}: {told:?}"
                );
            }
        }
        new.ok("policy allow red @pypi");
        assert!(old.ok("policy ls").contains("files.pythonhosted.org:443"));

        // The rule of 0.3 is about a container that is called host, also in an export.
        let id_of_host_rule = |host: &Host| {
            host.ok("policy ls red").lines().find(|it| it.contains(" host:5432")).unwrap()[..12].to_owned()
        };
        let id = id_of_host_rule(&old);
        change(&mut old, binary().as_ref());
        assert!(id_of_host_rule(&old) == id && old.ok("export").contains("name:host:5432"));
        let _of_host = old.ns.bind(|| TcpListener::bind("0.0.0.0:5432"));
        for (container, (action, target)) in boxes.iter().zip(LATER_RULES) {
            wait_until("the outside is open", || reaches(container, (Fabric::vtep(99), 81), SHORT_WAIT));
            assert!(!reaches(container, (Fabric::vtep(1), 5432), SHORT_WAIT));
            wait_until("all hosts read the rule", || {
                new.try_line(&format!("policy {action} {} {target}", container.name())).ok()
            });
        }

        change(&mut old, &released);
        let free = Netns::new("free");
        old.attach("red", &free, "");
        wait_until("other containers are open", || reaches(&free, (Fabric::vtep(99), 81), SHORT_WAIT));
        for container in &boxes {
            let before = old.drops("policy-pending");
            let socket = container.bind(|| std::net::UdpSocket::bind("0.0.0.0:0"));
            socket.send_to(b"closed", (Fabric::vtep(99), 81)).unwrap();
            old.wait_drop("policy-pending", before, container.name());
        }
        old.ok(&format!("policy rm {} --all", boxes[0].name()));
        wait_until("the container is open again", || reaches(&boxes[0], (Fabric::vtep(99), 81), SHORT_WAIT));
    }
}
