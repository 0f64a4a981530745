//! The packages and the unit of the daemon, on a machine with systemd.

#![allow(clippy::unwrap_used, reason = "what a test cannot have it should stop at")]

mod page;

use std::fs::{self, File};
use std::process::Command;

use support::need;
use support::systemd::Machine;

support::ignore_without_root!();

/// Two containers, a host `outside`, and functions to hold connections.
const LAB: &str = include_str!("lab.sh");
const VERBS: &str = include_str!("verbs.sh");
const REFUSALS: &str = include_str!("refusals.sh");

/// Boots a machine, or says why the test is skipped.
fn machine() -> Option<Machine> {
    let tools = ["dpkg-deb", "systemctl", "unshare", "findmnt", "curl", "python3"];
    let able = support::root().and_then(|()| tools.into_iter().try_for_each(support::tool));
    // A machine waits only a limited time for its next script, so the packages are made first.
    match able.inspect(|()| _ = packages()).and_then(|()| Machine::boot()) {
        Ok(mut machine) => {
            machine.run(LAB);
            Some(machine)
        }
        Err(why) => {
            support::skip(&why);
            None
        }
    }
}

/// Makes the packages, once for all tests, with the program under test. Returns their directory.
fn packages() -> &'static str {
    // `tests/packages/demos` has made the real ones, whose program is static.
    if let Ok(real) = std::env::var("VXMESH_PACKAGES") {
        return real.leak();
    }
    let out = concat!(env!("CARGO_TARGET_TMPDIR"), "/packages");
    // nextest gives each test a process of its own. The file names the run for which the packages were made.
    let stamp = format!("{out}.run");
    let lock = File::options().create(true).append(true).open(&stamp).unwrap();
    lock.lock().unwrap();
    let run = std::env::var("NEXTEST_RUN_ID").unwrap_or_else(|_| std::process::id().to_string());
    if fs::read_to_string(&stamp).unwrap() != run {
        let _ = fs::remove_dir_all(out);
        let mut make = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../dist/package"));
        make.args(["--program", env!("CARGO_BIN_EXE_vxmesh"), "--out", out]);
        let made = make.env("DPKG_DEB_COMPRESSOR_TYPE", "none").output().unwrap();
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        fs::write(&stamp, run).unwrap();
    }
    out
}

/// Makes the Debian package of the last release. Returns its path, or why it cannot be made here.
fn released() -> Result<String, String> {
    let version = support::LAST_RELEASE.to_string();
    let out = format!("{}/released-{version}", env!("CARGO_TARGET_TMPDIR"));
    fs::create_dir_all(&out).unwrap();
    let mut make = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/packages/released"));
    let made = make.args([&version, &out]).env("DPKG_DEB_COMPRESSOR_TYPE", "none").output().unwrap();
    let printed = String::from_utf8_lossy(&made.stderr);
    match made.status.code() {
        Some(0) => Ok(format!("{out}/vxmesh_*.deb")),
        Some(77) => Err(printed.trim().to_owned()),
        _ => panic!("{printed}"),
    }
}

/// The command that installs a package, or upgrades to it.
fn install(package: &str) -> String {
    format!("dpkg --no-triggers --install {package}")
}

/// The command of the manual's page on upgrades that has these words, as a script without a terminal runs it.
fn manuals_command(words: &str, package: &str) -> String {
    let page = fs::read_to_string(format!("{}/docs/operate/upgrades.md", support::ROOT)).unwrap();
    let command = page.lines().filter_map(|line| line.strip_prefix("sudo ")).find(|line| line.contains(words));
    format!("{} -y </dev/null", command.unwrap().replace("./vxmesh_*.deb", package))
}

/// Installs one package over another, under connections.
fn upgrade(machine: &mut Machine, from: &str, to: &str) {
    machine.run(from);
    machine.run("systemctl is-enabled vxmesh; systemctl is-active vxmesh");
    machine.run("vxmesh network create blue; vxmesh attach blue --netns web");
    machine.run("vxmesh attach blue --netns db --ip 10.0.0.9");
    machine.run("serve db; connect inside 10.0.0.9; serve outside; connect outwards 198.51.100.2");
    machine.run("chatter inside; chatter outwards");

    machine.run("echo 'name = \"host-a\"' >>/etc/vxmesh/vxmesh.toml");
    let main_process = "systemctl show --property MainPID vxmesh";
    let before = machine.run(main_process);
    machine.run(to);
    assert_ne!(before, machine.run(main_process), "the new program runs");
    machine.run("say inside upgraded; say outwards upgraded; vxmesh node ls | grep host-a");
    // systemd gives the directories that it manages to root again at a reload.
    machine.run("daemon-runs-as vxmesh; systemctl reload vxmesh; belongs-to /var/lib/vxmesh 'root:vxmesh 770'");
    machine.run("vxmesh status --all | grep -E 'seccomp +on'");
    // SAFETY: with the flag LANDLOCK_CREATE_RULESET_VERSION, the call reads no memory.
    if unsafe { libc::syscall(libc::SYS_landlock_create_ruleset, 0usize, 0usize, 1usize) } > 0 {
        machine.run("vxmesh status --all | grep -E 'Landlock +on'");
    }
    machine.run("eventually vxmesh status --check");
}

/// Prepares apt, and returns the manual's command for an upgrade to today's package.
fn apt_upgrade_command(machine: &mut Machine) -> String {
    // apt would spend its time on the lists of packages, and on the index of manual pages.
    machine.run("rm -rf /var/lib/apt/lists/* /var/lib/man-db/auto-update");
    manuals_command("apt install ./", &format!("{}/vxmesh_*.deb", packages()))
}

#[test]
fn the_released_package_is_upgraded_and_downgraded_under_connections() {
    need!(support::root());
    need!(support::tool("dpkg-deb"));
    let released = match released() {
        Ok(package) => package,
        Err(why) => return support::skip(&why),
    };
    let Some(mut machine) = machine() else { return };

    let to_today = apt_upgrade_command(&mut machine);
    upgrade(&mut machine, &install(&released), &to_today);
    let version = machine.run("vxmesh --version; vxmesh node inspect host-a --format json");
    assert_eq!(version.matches(env!("CARGO_PKG_VERSION")).count(), 2, "{version}");
    machine.run("ip netns add later; vxmesh attach blue --netns later");

    machine.run(&manuals_command("--allow-downgrades", &released));
    machine.run("grep ^name /etc/vxmesh/vxmesh.toml");
    machine.run("daemon-runs-as vxmesh; say inside downgraded; say outwards downgraded");
    machine.run("vxmesh detach later; eventually vxmesh status --check; systemctl restart vxmesh");
    machine.run("say inside restarted; say outwards restarted");
    machine.run("missed-nothing inside; missed-nothing outwards");
}

#[test]
fn a_package_is_installed_upgraded_removed_and_purged() {
    let Some(mut machine) = machine() else { return };
    let install = install(&format!("{}/vxmesh_*.deb", packages()));
    upgrade(&mut machine, &install, &install);
    machine.run("pgrep -u vxmesh-edge vxmesh-edge");

    let said = machine.run("dpkg --no-triggers --remove vxmesh");
    assert!(said.contains("2 attached container(s) will lose network access"), "{said}");
    machine.run("ip -n web link show eth0; not ip link show vxmesh0; not pgrep vxmesh");
    machine.run(&install);
    machine.run("say inside installed-again; vxmesh node ls | grep host-a");

    machine.run("vxmesh cluster token --quiet >/etc/vxmesh/token; has-routing-rule");
    machine.run("test -d /var/log/vxmesh; dpkg --no-triggers --purge vxmesh");
    machine.run("not has-routing-rule");
    let left = machine.run("find /etc /usr/{bin,lib/systemd,share} /var/{lib,log} -name '*vxmesh*'");
    assert_eq!(left, "");

    // The state on a volume of its own.
    machine.run("mkdir /var/lib/vxmesh; mount -t tmpfs -o mode=700 none /var/lib/vxmesh");
    machine.run(&install);
    machine.run("cmp /etc/vxmesh/vxmesh.toml /usr/share/vxmesh/vxmesh.toml");
    machine.run("touch /etc/vxmesh/token; dpkg --no-triggers --purge vxmesh; test ! -e /etc/vxmesh/token");
    assert_eq!(machine.run("ls -A /var/lib/vxmesh"), "");
}

#[test]
fn an_rpm_is_installed_upgraded_and_removed() {
    need!(support::tool("rpmbuild"));
    let Some(mut machine) = machine() else { return };
    machine.run(&format!("(cd {} && sha256sum --check SHA256SUMS)", packages()));
    // Debian's rpm knows of no installed package, so /bin/sh seems to be missing.
    let rpm = "rpm --dbpath /var/lib/rpm --nodeps";
    let install = format!("{rpm} --force-debian --upgrade --replacepkgs {}/vxmesh-*.rpm", packages());
    upgrade(&mut machine, &format!("{install}; systemctl enable --now vxmesh"), &install);
    machine.run("pgrep -u vxmesh-edge vxmesh-edge");

    machine.run(&format!("{rpm} --force-debian --erase vxmesh"));
    machine.run("not test -e /usr/bin/vxmesh; not ip link show vxmesh0; eventually not pgrep vxmesh");
    machine.run("not has-routing-rule");
}

#[test]
fn each_package_has_the_licences_of_what_it_contains() {
    need!(["dpkg-deb", "rpmbuild"].into_iter().try_for_each(support::tool));
    let shell = |script: &str| {
        let output = Command::new("bash").args(["-ec", script]).current_dir(packages()).output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let notices = shell("tar -xOf *.tar.gz --wildcards '*/share/doc/vxmesh/THIRD-PARTY-NOTICES'");
    for part in ["ring/LICENSE-BoringSSL", "libaegis", "Frank Denis", "GNU LESSER GENERAL", "Mozilla Public", "tokio"] {
        assert!(notices.contains(part), "{part}");
    }
    assert!(!notices.contains(".cargo/"), "a path of this machine");
    let layer = shell(r#"tar -xOf *.oci.tar "$(tar -xOf *.oci.tar manifest.json | cut -d '"' -f 12)" | tar -tv"#);
    for files in [&layer, &shell("dpkg-deb --contents *.deb"), &shell("rpm --query --list --package *.rpm")] {
        assert!(files.contains("/usr/share/doc/vxmesh/THIRD-PARTY-NOTICES"), "{files}");
    }
    assert!(layer.lines().any(|line| line.starts_with("drwxrwxrwt") && line.ends_with("./tmp/")), "{layer}");
    assert!(shell("rpm --query --requires --package *.rpm").contains("useradd"));
}

/// Installs the tarball.
fn unpack(machine: &mut Machine) {
    let unpack = "tar -C /usr/local --strip-components=1 -xf";
    machine.run(&format!("{unpack} {}/vxmesh-*.tar.gz", packages()));
}

#[test]
fn a_daemon_that_refuses_its_configuration_or_state_is_started_once() {
    let Some(mut machine) = machine() else { return };
    unpack(&mut machine);
    machine.run(REFUSALS);
}

#[test]
fn the_unit_lets_the_daemon_do_everything() {
    let Some(mut machine) = machine() else { return };
    unpack(&mut machine);
    machine.run(VERBS);
    let log = machine.run("cat /run/vxmesh.log");
    let expected = |line: &&str| !line.contains("WARN") || line.contains("port 9000/tcp is closed");
    assert_eq!(log.lines().find(|line| !expected(line)), None, "{log}");
}

#[test]
fn the_labels_of_podmans_containers_are_checked_under_the_unit() {
    need!(["podman", "busybox"].into_iter().try_for_each(support::tool));
    let Some(mut machine) = machine() else { return };
    unpack(&mut machine);
    machine.run(include_str!("podman.sh"));
}

mod long {
    use super::*;

    const READER: &str = include_str!("reader.sh");

    /// Stands in for the packages up to 0.7, which have `vxmesh.toml` as a conffile.
    const MAKE_CONFFILE_PACKAGE: &str = r#"
mkdir -p /run/conffile/{DEBIAN,etc/vxmesh}
echo '# An example.' >/run/conffile/etc/vxmesh/vxmesh.toml
echo /etc/vxmesh/vxmesh.toml >/run/conffile/DEBIAN/conffiles
printf '%s\n' 'Package: vxmesh' 'Version: 0.7.0' "Architecture: $(dpkg --print-architecture)" \
    'Maintainer: vxmesh maintainers' 'Description: only its conffile' >/run/conffile/DEBIAN/control
dpkg-deb --build /run/conffile /run/conffile.deb
"#;

    #[test]
    #[ignore = "tests/long runs it"]
    fn the_unit_serves_dockers_api_to_traefik_as_its_user() {
        need!(support::engines::can_run());
        need!(support::installed("/usr/local/lib/vxmesh-tests/traefik/bin/traefik"));
        let Some(mut machine) = machine() else { return };
        machine.run(&install(&format!("{}/vxmesh_*.deb", packages())));
        machine.run(READER);
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_configuration_that_was_a_conffile_stays_until_the_package_is_purged() {
        let Some(mut machine) = machine() else { return };
        machine.run(MAKE_CONFFILE_PACKAGE);
        let to_today = apt_upgrade_command(&mut machine);

        // dpkg treats an edited conffile differently from one that nobody has touched.
        for edit in ["echo 'name = \"host-a\"' >>/etc/vxmesh/vxmesh.toml", "true"] {
            machine.run(&format!("{}; {edit}; cp /etc/vxmesh/vxmesh.toml /run/before", install("/run/conffile.deb")));
            machine.run(&to_today);
            machine.run("cmp /etc/vxmesh/vxmesh.toml /run/before; eventually vxmesh status");
            machine.run("dpkg --no-triggers --purge vxmesh; test ! -e /etc/vxmesh");
        }
    }
}
