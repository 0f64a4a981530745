//! Real package managers in a container that may reach only the names of the manual's recipes. The servers are the
//! test's own, in a namespace without egress.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use super::sites::Sites;
use support::netns::Output;
use support::{root, tool};

/// Each tool as the manual calls it, and a script that ends with a look at what the tool has fetched. `$1` is the first
/// of its names. pip and npm get no name: they ask for their defaults.
const TOOLS: [(&str, &str); 4] = [
    ("pip install", "pip install --no-cache-dir --cert ../cert.pem --target . hello; test -e hello.py"),
    (
        "apt-get",
        r#"mkdir -p etc/apt.conf.d lists/partial
        echo "deb [trusted=yes] http://$1/debian ./" >etc/sources.list
        echo "Dir::Etc \"$PWD/etc\"; Dir::State::Lists \"$PWD/lists\"; Dir::Cache \"$PWD\";" >apt.conf
        APT_CONFIG=apt.conf apt-get update --error-on=any -o APT::Sandbox::User=root
        grep -q hello lists/*Packages"#,
    ),
    ("git clone", r#"GIT_SSL_CAINFO=$PWD/../cert.pem git clone "https://$1/hello.git"; test -e hello/README"#),
    (
        "npm install",
        "npm install --globalconfig none --cafile ../cert.pem --prefix . --no-audit hello; test -d node_modules/hello",
    ),
];

/// The targets in a tool's row of the manual's table, such as `pypi.org:443`.
fn targets_for(tool: &str) -> Vec<&'static str> {
    let manual = include_str!("../../../docs/features/policy.md");
    let row = manual.lines().find(|line| line.starts_with(&format!("| `{tool}"))).expect(tool);
    row.split('|').nth(2).unwrap().split('`').skip(1).step_by(2).collect()
}

fn names_for(tool: &str) -> Vec<&'static str> {
    targets_for(tool).into_iter().map(|target| target.split_once(':').expect("a recipe names its port").0).collect()
}

/// A command without this machine's proxies, mirrors and configuration.
fn command(program: &str, directory: &Path) -> Command {
    let mut command = Command::new(program);
    command.env_clear().envs(std::env::vars().filter(|(name, _)| name == "PATH")).current_dir(directory);
    command.env("HOME", directory).env("PIP_CONFIG_FILE", "/dev/null").env("GIT_CONFIG_NOSYSTEM", "1");
    command
}

#[test]
#[ignore = "starts pip, apt-get, git and npm twice each"]
fn package_managers_need_only_the_names_of_the_manual() {
    need!(root().and_then(|()| ["python3", "openssl", "pip", "apt-get", "git", "npm"].into_iter().try_for_each(tool)));
    let names: Vec<&str> = TOOLS.iter().flat_map(|(tool, _)| names_for(tool)).collect();
    let targets: Vec<&str> = TOOLS.iter().flat_map(|(tool, _)| targets_for(tool)).collect();
    let sites = Sites::allowing(&targets.join(" "), &[]);
    let dir = tempfile::tempdir().unwrap();
    let script = ["-c", include_str!("registries.sh"), "sh"];
    let made = Output::of(command("sh", dir.path()).args(script).args(&names));
    assert!(made.ok(), "{made:?}");
    let mut server = command("python3", dir.path());
    server.args(["-c", include_str!("registries.py")]).stdin(Stdio::piped()).stdout(Stdio::piped());
    server.stderr(File::create(dir.path().join("log")).unwrap());
    let mut server = sites.outside.enter(|| server.spawn().unwrap());
    assert_eq!(BufReader::new(server.stdout.take().unwrap()).lines().next().unwrap().unwrap(), "ready");
    let log = || fs::read_to_string(dir.path().join("log")).unwrap();
    let run = |script: &str, name: &str| {
        let work = tempfile::tempdir_in(dir.path()).unwrap();
        let inside = ["netns", "exec", sites.container.name(), "sh", "-ec", script, "sh", name];
        Output::of(command("ip", work.path()).args(inside))
    };

    // All sites share one address, as on a CDN, and then move to another.
    for ip in ["203.0.113.5", "203.0.113.6"] {
        names.iter().for_each(|name| sites.zone.set(name, &[ip]));
        for (tool, script) in TOOLS {
            let output = run(script, names_for(tool)[0]);
            assert!(output.ok(), "{tool}: {output:?}\n{}", log());
        }
        names.iter().for_each(|name| assert!(log().contains(&format!("{name} {ip}\n")), "{name}: {}", log()));
    }
    sites.zone.set("other.test", &["203.0.113.6"]);
    let output = run(TOOLS[2].1, "other.test");
    assert!(output.err.contains("Could not resolve host"), "{output:?}");
    assert!(sites.zone.asked().iter().all(|name| names.contains(&name.as_str())), "{:?}", sites.zone.asked());
    drop(server.stdin.take());
    server.wait().unwrap();
}
