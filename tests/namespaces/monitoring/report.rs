//! `vxmesh report`.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::{Signal, kill};

use support::host::Host;
use support::lab::{Family, underlay};
use support::netns::Output;
use support::problems::wait_named;
use support::{root, tool, wait_until};

/// Returns the files of a new archive, and the command's stderr.
fn report(host: &Host, config: &Path) -> (BTreeMap<String, String>, String) {
    let dir = tempfile::tempdir().unwrap();
    let mut command = host.command(&["report", "--config"]);
    let output = host.ns.enter(|| Output::of(command.arg(config).current_dir(&dir)));
    assert!(output.ok(), "{output:?}");
    let archive = output.out.trim();
    assert!(Output::of(Command::new("tar").args(["-xzf", archive]).current_dir(&dir)).ok(), "{archive}");
    let top = dir.path().join(archive.strip_suffix(".tar.gz").unwrap());
    let files = [top.join("host"), top].into_iter().flat_map(|dir| fs::read_dir(dir).unwrap());
    let files = files.map(Result::unwrap).filter(|file| file.path().is_file());
    let read = |file: fs::DirEntry| (file.file_name().into_string().unwrap(), fs::read_to_string(file.path()).unwrap());
    (files.map(read).collect(), output.err)
}

#[test]
fn a_report_has_the_state_of_a_host_and_no_secret_also_without_a_daemon() {
    need!(root());
    need!(tool("tar"));
    need!(tool("gzip"));
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("vxmesh.toml");
    fs::write(&config, "data-port = 8472").unwrap();
    let (ns, _other) = underlay(Family::V4);
    let mut host = Host::start(ns, Family::V4.vtep(1), &["--config", config.to_str().unwrap(), "--cipher=aes-256-gcm"]);
    host.ok("network create red --opt encrypted --label password=hunter2");
    let token = host.token();
    let reload = |text: &str| {
        fs::write(&config, text).unwrap();
        kill(host.pid(), Signal::SIGHUP).unwrap();
    };
    reload("data-port = 9000\ndns = ['10.99.0.2']");
    wait_until("the file is read again", || host.log().contains("SIGHUP: reloaded"));
    // Problems and events quote the line.
    reload(&format!("name = {token}"));
    wait_named(&host, "config_refused", &[]);

    let has_no_secret = |(files, stderr): &(BTreeMap<String, String>, String)| {
        for text in files.values().chain([stderr]) {
            assert!(!text.contains(token.rsplit('-').next().unwrap()) && !text.contains("hunter2"), "{text}");
        }
    };
    let has = |files: &BTreeMap<String, String>, expected: &[(&str, &str)]| {
        for (file, words) in expected {
            assert!(files.get(*file).is_some_and(|text| text.contains(words)), "{file}: {words}: {files:#?}");
        }
    };
    let running = report(&host, &config);
    has_no_secret(&running);
    assert_eq!(running.1, "");
    let expected = [
        ("status.txt", "[token removed]"),
        ("nodes.txt", host.ns.name()),
        ("events.txt", "network created"),
        ("doctor.txt", "8472/udp"),
        ("networks.txt", "red"),
        ("addresses.txt", "10.99.0.1/24"),
        ("config.toml", "data-port = 8472\ndns = [\"10.99.0.2\"]"),
        ("config.toml", "cipher = \"aes-256-gcm\""),
    ];
    has(&running.0, &expected);

    host.terminate();
    let down = report(&host, &config);
    has_no_secret(&down);
    assert!(down.1.contains("the daemon does not answer"), "{}", down.1);
    let expected = [
        ("version.txt", "Client"),
        ("doctor.txt", "the daemon cannot start"),
        ("missing.txt", "status.txt: the daemon does not answer"),
        ("missing.txt", "line 1: name = [token removed]"),
    ];
    has(&down.0, &expected);
}
