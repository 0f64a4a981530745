//! Real package managers in a container that may reach only their presets. The servers are the
//! test's own, in a namespace without egress.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use super::sites::Sites;
use support::netns::Output;
use support::{root, tool};

/// Each tool's preset, the names that serve it, and a script that ends with a look at what the tool has fetched. `$1`
/// is the first of its names. pip and npm get no name: they ask for their defaults.
const TOOLS: [(&str, &[&str], &str); 4] = [
    (
        "@pypi",
        &["pypi.org", "files.pythonhosted.org"],
        "pip install --no-cache-dir --cert ../cert.pem --target . hello; test -e hello.py",
    ),
    (
        "@apt",
        &["deb.debian.org"],
        r#"mkdir -p etc/apt.conf.d lists/partial
        echo "deb [trusted=yes] http://$1/debian ./" >etc/sources.list
        echo "Dir::Etc \"$PWD/etc\"; Dir::State::Lists \"$PWD/lists\"; Dir::Cache \"$PWD\";" >apt.conf
        APT_CONFIG=apt.conf apt-get update --error-on=any -o APT::Sandbox::User=root
        grep -q hello lists/*Packages"#,
    ),
    (
        "@github",
        &["github.com"],
        r#"GIT_SSL_CAINFO=$PWD/../cert.pem git clone "https://$1/hello.git"; test -e hello/README"#,
    ),
    (
        "@npm",
        &["registry.npmjs.org"],
        "npm install --globalconfig none --cafile ../cert.pem --prefix . --no-audit hello; test -d node_modules/hello",
    ),
];

/// A command without this machine's proxies, mirrors and configuration.
fn command(program: &str, directory: &Path) -> Command {
    let mut command = Command::new(program);
    command.env_clear().envs(std::env::vars().filter(|(name, _)| name == "PATH")).current_dir(directory);
    command.env("HOME", directory).env("PIP_CONFIG_FILE", "/dev/null").env("GIT_CONFIG_NOSYSTEM", "1");
    command
}

#[test]
#[ignore = "starts pip, apt-get, git and npm twice each"]
fn package_managers_need_only_their_presets() {
    need!(root().and_then(|()| ["python3", "openssl", "pip", "apt-get", "git", "npm"].into_iter().try_for_each(tool)));
    let names: Vec<&str> = TOOLS.iter().flat_map(|(_, names, _)| *names).copied().collect();
    let sites = Sites::allowing(&TOOLS.map(|(preset, ..)| preset).join(" "), &[]);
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
        for (preset, own, script) in TOOLS {
            let output = run(script, own[0]);
            assert!(output.ok(), "{preset}: {output:?}\n{}", log());
        }
        names.iter().for_each(|name| assert!(log().contains(&format!("{name} {ip}\n")), "{name}: {}", log()));
    }
    sites.zone.set("other.test", &["203.0.113.6"]);
    let output = run(TOOLS[2].2, "other.test");
    assert!(output.err.contains("Could not resolve host"), "{output:?}");
    assert!(sites.zone.asked().iter().all(|name| names.contains(&name.as_str())), "{:?}", sites.zone.asked());
    drop(server.stdin.take());
    server.wait().unwrap();
}
