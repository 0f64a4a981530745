//! The profile for Ubuntu 24.04. It is compiled as for a kernel with AppArmor 4, and loaded into none.

use super::desktop::{Desktop, can_run};

/// Runs `vxmesh ARGUMENTS` as on Ubuntu, and pastes the advised command into a shell. Returns the profile that it
/// installs. A chroot stands in for AppArmor, since the kernel refuses a user namespace there too.
fn advised_profile(arguments: &str) -> String {
    let desktop = Desktop::new();
    desktop.install("sudo", "#!/bin/sh\nexec \"$@\"\n");
    desktop.install("apparmor_parser", "#!/bin/sh\ncat >/tmp/loaded\n");
    let error = desktop.root(&format!(
        "mount -t tmpfs none /proc/sys/kernel
        echo 1 >/proc/sys/kernel/apparmor_restrict_unprivileged_userns
        mount --rbind / /var/tmp
        ! chroot --userspec 4711:4711 /var/tmp vxmesh {arguments} 2>&1"
    ));

    let (_, command) = error.split_once("an AppArmor profile: ").expect(&error);
    desktop.root(&format!(
        "mkdir -p /etc/apparmor.d\n{command}cmp /tmp/loaded /etc/apparmor.d/vxmesh-mnt-*; cat /tmp/loaded"
    ))
}

#[test]
fn run_and_demo_advise_a_profile_for_their_own_binary() {
    need!(can_run(&[]));
    for arguments in ["run --allow good.test -- true", "demo"] {
        let expected = "abi <abi/4.0>, profile vxmesh-mnt-vxmesh /mnt/vxmesh flags=(unconfined) { userns, }\n";
        assert_eq!(advised_profile(arguments), expected);
    }
}

mod long {
    use std::env::consts::ARCH;
    use std::path::Path;
    use std::process::Command;

    use support::netns::Output;

    /// `tests/install` puts the parser there, with its C library.
    const APPARMOR: &str = "/usr/local/lib/vxmesh-tests/apparmor";

    fn parse_profile(profile: &Path, option: &str) -> Output {
        let libraries = format!("{APPARMOR}/usr/lib/{ARCH}-linux-gnu");
        let loader = if ARCH == "x86_64" { "ld-linux-x86-64.so.2" } else { "ld-linux-aarch64.so.1" };
        let profiles = format!("{APPARMOR}/etc/apparmor.d");

        let mut parser = Command::new(format!("{libraries}/{loader}"));
        parser.args(["--library-path", &libraries, &format!("{APPARMOR}/usr/sbin/apparmor_parser")]);
        parser.args(["--config-file", "/dev/null", "--skip-kernel-load", "--skip-cache", "--warn=all", "--Werror"]);
        parser.args(["--base", &profiles, "--kernel-features", &format!("{profiles}/abi/4.0"), option]);
        Output::of(parser.arg(profile))
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn the_profile_compiles_and_grants_user_namespaces() {
        if !Path::new(APPARMOR).exists() {
            return support::skip("AppArmor 4's parser is not installed");
        }

        assert_grants_user_namespaces(&Path::new(support::ROOT).join("dist/apparmor-profile"));

        need!(super::can_run(&[]));
        let advised = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&advised, super::advised_profile("demo")).unwrap();
        assert_grants_user_namespaces(advised.path());
    }

    fn assert_grants_user_namespaces(profile: &Path) {
        let compiled = parse_profile(profile, "--stdout");
        assert!(compiled.ok() && compiled.err.is_empty() && compiled.out.contains("vxmesh"), "{compiled:?}");

        let rules = parse_profile(profile, "--debug");
        assert!(rules.out.contains("userns,") && rules.err.contains("Mode: unconfined"), "{rules:?}");
    }
}
