//! The configuration file: when it is read, and what SIGHUP changes.

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use serde_json::{Value, json};

use support::dns::{self, ELSEWHERE, Manner, Upstream};
use support::host::{Host, binary};
use support::lab::{Family, underlay};
use support::netns::{Netns, Output};
use support::problems::{wait_named, wait_over};
use support::{SHORT_WAIT, root, wait_until};

/// Sends SIGHUP to all processes of a host, as `systemctl kill` does.
fn hang_up(host: &Host) {
    for process in host.ns.processes() {
        kill(process, Signal::SIGHUP).unwrap();
    }
}

#[test]
fn sighup_applies_what_can_change_and_names_the_rest() {
    need!(dns::can());
    let dir = tempfile::tempdir().unwrap();
    let (config, flow_log) = (dir.path().join("vxmesh.toml"), dir.path().join("flows.json"));
    let write = |more: &str| fs::write(&config, format!("flow-log = {flow_log:?}\n{more}")).unwrap();
    write("dns = [\"127.0.0.2\"]\nlog-level = \"warn\"");
    let (ns, _other) = underlay(Family::V4);
    let host = Host::start(ns, Family::V4.vtep(1), &["--config", config.to_str().unwrap()]);
    let _upstream = Upstream::start(&host.ns, Ipv4Addr::new(127, 0, 0, 3), Manner::Honest);
    host.ok("network create red --subnet 10.1.0.0/24");
    let container = Netns::new("box");
    host.attach("red", &container, "");
    let own = SocketAddr::new(host.vtep, 8000);
    let listener = host.ns.enter(|| TcpListener::bind(own).unwrap());
    let call = || container.enter(|| TcpStream::connect_timeout(&own, SHORT_WAIT));
    call().unwrap_err();
    assert!(!host.log().contains("INFO ready"), "{}", host.log());

    let live = format!("dns = [\"127.0.0.3\"]\nallow-egress = [\"{}\"]", host.vtep);
    write(&format!("{live}\ndata-port = 8472"));
    wait_until("there is a flow log", || flow_log.exists());
    fs::rename(&flow_log, dir.path().join("rotated")).unwrap();
    hang_up(&host);
    wait_until("the log has the new level", || host.log().contains("SIGHUP: reloaded"));
    assert!(host.log().contains("(SIGHUP) cannot change data-port:"), "{}", host.log());
    assert_eq!(host.status().underlay.port, 4789);
    wait_until("the flow log is back", || flow_log.exists());
    assert_eq!(dns::data(&container, "example.org"), [ELSEWHERE]);
    let (mut client, mut server) = (call().unwrap(), listener.accept().unwrap().0);

    write("dns = 7");
    hang_up(&host);
    let problem = wait_named(&host, "config_refused", &[]);
    call().unwrap();
    assert_eq!(dns::data(&container, "example.net"), [ELSEWHERE]);

    write("");
    hang_up(&host);
    wait_over(&host, &problem);
    wait_until("the host is closed again", || call().is_err());
    // The edge process has outlived the signals.
    client.set_read_timeout(Some(SHORT_WAIT)).unwrap();
    server.write_all(b"x").unwrap();
    client.read_exact(&mut [0]).unwrap();
}

/// The notes of a status, without those about CPU time, which a busy machine adds.
fn config_notes(status: &Value) -> Vec<&str> {
    let notes = status["notes"].as_array().into_iter().flatten().filter_map(Value::as_str);
    notes.filter(|note| !note.contains("CPU")).collect()
}

#[test]
fn status_has_a_note_while_the_file_differs_from_the_settings_in_force() {
    need!(root());
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("vxmesh.toml");
    fs::write(&config, "").unwrap();
    let (ns, _other) = underlay(Family::V4);
    let mut host = Host::start(ns, Family::V4.vtep(1), &["--config", config.to_str().unwrap(), "--data-port", "8472"]);
    let status = |host: &Host| host.api("GET", "/v1/status", &Value::Null).body;
    let note =
        |key: &str, remedy: &str| format!("the change to {key} in {} has not been applied: {remedy}", config.display());

    // The flag overrides data-port.
    fs::write(&config, "data-port = 4790\nbig-tcp = 'off'\nlog-level = 'warn'").unwrap();
    let (restart, reload) = (note("big-tcp", "restart the daemon"), note("log-level", "reload the daemon (SIGHUP)"));
    wait_until("both changes are named", || config_notes(&status(&host)) == [&restart, &reload]);
    hang_up(&host);
    wait_until("the reload has applied one", || config_notes(&status(&host)) == [&restart]);
    let page = host.ok("status --all");
    let shows = |row: [&str; 2]| page.lines().any(|line| line.split_whitespace().eq(row));
    assert!(
        shows(["log-level", "\"warn\""]) && shows(["big-tcp", "\"auto\""]) && shows(["data-port", "8472"]),
        "{page}"
    );

    fs::write(&config, "behind_nat = true").unwrap();
    wait_until("the mistake is named", || status(&host)["notes"].to_string().contains("behind_nat"));
    hang_up(&host);
    wait_until("it is a problem instead", || {
        let status = status(&host);
        status["problems"][0]["code"] == "config_refused" && config_notes(&status).is_empty()
    });

    let token = host.token();
    fs::write(&config, format!("big-tcp = 'off'\ntoken-file = '{}'", token.trim())).unwrap();
    host.terminate();
    host.restart();
    let status = status(&host);
    assert_eq!((&status["settings"]["big-tcp"], config_notes(&status)), (&json!("off"), vec![]));
    assert!(!status.to_string().contains(token.trim()), "{status}");
}

#[test]
fn the_default_file_is_read_or_named() {
    need!(root());
    let ns = Netns::new("host");
    // Both daemons end early: one at the file's mistake, one at a data directory below a file.
    let daemon = |arguments: &str| {
        let script = format!(
            "mount -t tmpfs etc /etc && mount -t tmpfs lib /var/lib && mount -t tmpfs run /run && mkdir /etc/vxmesh && \
             echo 'data-port = 0' >/etc/vxmesh/vxmesh.toml && exec timeout 20 {} daemon {arguments}",
            binary()
        );
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", &script]).env_remove("VXMESH_SOCKET");
        ns.enter(|| Output::of(&mut command))
    };
    let plain = daemon("");
    assert!(plain.code == Some(78) && plain.err.contains("data port 0"), "{}", plain.err);
    let second = daemon("--data-dir /dev/null/data");
    assert!(second.err.contains("/etc/vxmesh/vxmesh.toml is not read"), "{}", second.err);
    assert!(!second.err.contains("data port 0"), "{}", second.err);
}
