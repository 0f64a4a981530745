//! The containers' resolv.conf, which attach writes and detach restores.

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::symlink;

use support::dns::{ELSEWHERE, Manner, Upstream, can, host};
use support::host::daemon_user;
use support::netns::Netns;
use support::{tool, wait_until};

#[test]
fn ping_finds_names_in_a_fresh_namespace() {
    need!(can());
    let mut host = host(&[]);
    host.ok("network create red --subnet 10.1.0.0/24");
    let [web, db] = ["web", "db"].map(Netns::new);
    host.attach("red", &web, "");
    host.attach("red", &db, "");
    let ping = format!("ip netns exec {} ping -c 1 -W 10 {}", web.name(), db.name());
    assert!(host.ns.run(&ping).contains("(10.1.0.3)"));

    fs::write(db.etc().join("hosts"), "").unwrap();
    host.kill_9();
    host.restart();
    host.ns.run(&ping);
    host.ok(&format!("detach {}", web.name()));
    host.ok(&format!("detach {}", db.name()));
    assert!(!web.etc().exists(), "the daemon made it");
    assert!(!db.etc().join("resolv.conf").exists() && db.etc().join("hosts").exists());
}

/// Sets the resolv.conf of a container. `None` removes it, with its directory.
fn set_file(container: &Netns, text: Option<&str>) {
    if let Some(text) = text {
        fs::create_dir_all(container.etc()).unwrap();
        fs::write(container.etc().join("resolv.conf"), text).unwrap();
    } else if container.etc().exists() {
        fs::remove_dir_all(container.etc()).unwrap();
    }
}

fn file_of(container: &Netns) -> Option<String> {
    fs::read_to_string(container.etc().join("resolv.conf")).ok()
}

#[test]
fn a_write_that_a_crash_has_interrupted_is_repeated() {
    need!(can());
    let mut host = host(&[]);
    host.ok("network create red --subnet 10.1.0.0/24");
    let own = Some("search a.example\n");
    // The file before the attach, and as the crash leaves it.
    let cases = [(None, None), (None, Some("")), (own, own), (own, Some(""))].map(|(before, left)| {
        let container = Netns::new("box");
        set_file(&container, before);
        host.attach("red", &container, "");
        let written = file_of(&container).unwrap();
        (container, before, written, left)
    });
    let edited = Netns::new("edited");
    host.attach("red", &edited, "");

    host.kill_9();
    for (container, _, _, left) in &cases {
        set_file(container, *left);
    }
    set_file(&edited, own);
    host.restart();

    for (container, before, written, left) in cases {
        assert_eq!(file_of(&container), Some(written), "{before:?}, then {left:?}");
        host.ok(&format!("detach {}", container.name()));
        assert_eq!(file_of(&container).as_deref(), before, "after {left:?}");
        assert_eq!(container.etc().exists(), before.is_some());
    }
    assert_eq!(file_of(&edited).as_deref(), own, "an edit is no interrupted write");
}

#[test]
fn a_namespace_that_is_deleted_leaves_no_file() {
    need!(can());
    let host = host(&[]);
    host.ok("network create red --subnet 10.1.0.0/24");
    let container = Netns::new("box");
    host.attach("red", &container, "");
    assert!(container.etc().join("resolv.conf").exists());
    host.ns.run(&format!("ip netns del {}", container.name()));
    wait_until("the directory is removed", || !container.etc().exists());
}

#[test]
fn a_link_under_etc_netns_is_not_followed() {
    need!(can());
    let host = host(&[]);
    host.ok("network create red --subnet 10.1.0.0/24");
    let container = Netns::new("box");
    let elsewhere = tempfile::tempdir().unwrap();
    let file = elsewhere.path().join("resolv.conf");
    fs::write(&file, "nameserver 192.0.2.1\n").unwrap();
    let etc = container.etc();
    fs::create_dir_all(etc.parent().unwrap()).unwrap();
    symlink(elsewhere.path(), &etc).unwrap();

    let endpoint = host.attach("red", &container, "");
    fs::remove_file(&etc).unwrap();
    let warning = endpoint.warnings.join("\n");
    assert!(warning.contains(&format!("{} is a symbolic link", etc.display())), "{warning}");
    assert_eq!(fs::read_to_string(&file).unwrap(), "nameserver 192.0.2.1\n");
    wait_until("the file is written once the link is gone", || etc.join("resolv.conf").exists());
}

#[test]
fn what_was_there_before_is_put_back() {
    need!(can());
    let mut host = host(&[]);
    host.ok("network create red --subnet 10.1.0.0/24");
    let container = Netns::new("box");
    fs::create_dir_all(container.etc()).unwrap();
    let file = container.etc().join("resolv.conf");
    let before = "search corp.example\nnameserver 192.0.2.1\n";
    fs::write(&file, before).unwrap();
    host.attach("red", &container, "");
    host.ok(&format!("attach red --netns {} --name second --ifname eth1", container.name()));
    let text = fs::read_to_string(&file).unwrap();
    let expected = "\nnameserver 127.0.0.11\nsearch vxmesh.internal corp.example\noptions ndots:1 ndots:0\n";
    assert!(text.contains(expected), "{text}");

    host.ok(&format!("detach {}", container.name()));
    assert_eq!(fs::read_to_string(&file).unwrap(), text, "another endpoint is there");
    host.kill_9();
    host.restart();
    host.ok("detach second");
    assert_eq!(fs::read_to_string(&file).unwrap(), before);
}

#[test]
fn any_file_can_be_given() {
    need!(can());
    let host = host(&[]);
    host.ok("network create red --subnet 10.1.0.0/24");
    let container = Netns::new("box");
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("resolv.conf");
    let attach = format!("attach red --netns {} --resolv-conf", container.name());
    let before = daemon_user().map(|_| "nameserver 192.0.2.1\n".to_owned());
    if let Some(text) = &before {
        for (path, words) in [(&file, "cannot create files outside"), (&dir.path().join("other"), "named resolv.conf")]
        {
            let refused = host.try_line(&format!("{attach} {}", path.display()));
            assert!(refused.code == Some(1) && refused.err.contains(words), "{refused:?}");
        }
        fs::write(&file, text).unwrap();
    }
    host.attach("red", &container, &format!("--resolv-conf {}", file.display()));
    assert!(fs::read_to_string(&file).unwrap().contains("nameserver 127.0.0.11\n"));
    assert!(!container.etc().exists());
    host.ok(&format!("detach {}", container.name()));
    assert_eq!(fs::read_to_string(&file).ok(), before);

    let directory = dir.path().join("etc/resolv.conf");
    fs::create_dir_all(&directory).unwrap();
    let refused = host.try_line(&format!("{attach} {}", directory.display()));
    assert!(refused.code == Some(1) && refused.err.contains("not a regular file"), "{refused:?}");
}

#[test]
fn a_link_in_a_parent_directory_is_not_followed() {
    need!(can());
    let host = host(&[]);
    host.ok("network create red --subnet 10.1.0.0/24");
    let container = Netns::new("box");
    let dir = tempfile::tempdir().unwrap();
    let [etc, secret] = ["root/etc", "secret"].map(|name| dir.path().join(name));
    fs::create_dir_all(&etc).unwrap();
    fs::create_dir(&secret).unwrap();
    let file = secret.join("resolv.conf");
    fs::write(&file, "nameserver 192.0.2.1\n").unwrap();
    let attach =
        format!("attach red --netns {0} --name {0} --resolv-conf {1}/resolv.conf", container.name(), etc.display());
    fs::write(etc.join("resolv.conf"), "").unwrap();
    host.ok(&attach);
    assert!(fs::read_to_string(etc.join("resolv.conf")).unwrap().contains("127.0.0.11"));

    // The container's owner replaces the directory.
    fs::rename(&etc, dir.path().join("moved")).unwrap();
    symlink(&secret, &etc).unwrap();
    host.ok(&format!("detach {}", container.name()));
    assert_eq!(fs::read_to_string(&file).unwrap(), "nameserver 192.0.2.1\n");
    let refused = host.try_line(&attach);
    assert!(refused.code == Some(1) && refused.err.contains("symbolic link"), "{refused:?}");
    assert_eq!(fs::read_to_string(&file).unwrap(), "nameserver 192.0.2.1\n");
}

/// Prints the IPv4 address of a name.
const LOOKUP: &str = r#"
#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>
int main(int count, char **arguments) {
    struct addrinfo hints = {.ai_family = AF_INET}, *found;
    int error = getaddrinfo(arguments[1], 0, &hints, &found);
    if (error) return puts(error == EAI_NONAME ? "no such name" : "no answer") < 0;
    return puts(inet_ntoa(((struct sockaddr_in *)found->ai_addr)->sin_addr)) < 0;
}
"#;

#[test]
fn musl_follows_ndots_and_hears_of_missing_names_at_an_internal_gateway() {
    need!(can().and_then(|()| tool("musl-gcc")));
    let host = host(&["127.0.0.1"]);
    let upstream = Upstream::start(&host.ns, Ipv4Addr::LOCALHOST, Manner::Honest);
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("lookup").display().to_string();
    fs::write(format!("{program}.c"), LOOKUP).unwrap();
    host.ns.run(&format!("musl-gcc -static -o {program} {program}.c"));
    let lookup = |ns: &Netns, name: &str| {
        host.ns.run(&format!("ip netns exec {} {program} {name}", ns.name())).trim().to_owned()
    };
    host.ok("network create red --subnet 10.1.0.0/24");
    host.ok("network create db --subnet 10.2.0.0/24 --internal");
    let [web, machine] = ["web", "machine"].map(Netns::new);

    fs::create_dir_all(web.etc()).unwrap();
    fs::write(web.etc().join("resolv.conf"), "search example\noptions ndots:2\n").unwrap();
    host.attach("red", &web, "--ip 10.1.0.7 --alias shop");
    assert_eq!([lookup(&web, "shop"), lookup(&web, "shop.red")], ["10.1.0.7"; 2]);
    assert_eq!(lookup(&web, "wiki.office"), ELSEWHERE);
    assert!(upstream.heard(b"\x04wiki\x06office\x07example\0"));

    // A VM gets this resolver by DHCP.
    host.attach("db", &machine, "");
    fs::write(machine.etc().join("resolv.conf"), "nameserver 10.2.0.1\n").unwrap();
    assert_eq!(lookup(&machine, "www.example.com"), "no such name");
    let first = machine.run("dig @10.2.0.1 +time=5 +tries=1 www.example.com");
    assert!(first.contains("REFUSED"), "other libraries go on to the next resolver: {first}");
}
