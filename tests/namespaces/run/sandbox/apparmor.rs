//! The profile for Ubuntu 24.04. It is compiled as for a kernel with AppArmor 4, and loaded into none.

mod long {
    use std::env::consts::ARCH;
    use std::path::Path;
    use std::process::Command;

    use support::netns::Output;

    /// `tests/install` puts the parser there, with its C library.
    const APPARMOR: &str = "/usr/local/lib/vxmesh-tests/apparmor";

    fn parse_profile(option: &str) -> Output {
        let libraries = format!("{APPARMOR}/usr/lib/{ARCH}-linux-gnu");
        let loader = if ARCH == "x86_64" { "ld-linux-x86-64.so.2" } else { "ld-linux-aarch64.so.1" };
        let profiles = format!("{APPARMOR}/etc/apparmor.d");

        let mut parser = Command::new(format!("{libraries}/{loader}"));
        parser.args(["--library-path", &libraries, &format!("{APPARMOR}/usr/sbin/apparmor_parser")]);
        parser.args(["--config-file", "/dev/null", "--skip-kernel-load", "--skip-cache", "--warn=all", "--Werror"]);
        parser.args(["--base", &profiles, "--kernel-features", &format!("{profiles}/abi/4.0"), option]);
        Output::of(parser.arg(format!("{}/dist/apparmor-profile", support::ROOT)))
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn the_profile_compiles_and_grants_user_namespaces() {
        if !Path::new(APPARMOR).exists() {
            return support::skip("AppArmor 4's parser is not installed");
        }

        let compiled = parse_profile("--stdout");
        assert!(compiled.ok() && compiled.err.is_empty() && compiled.out.contains("vxmesh"), "{compiled:?}");

        let rules = parse_profile("--debug");
        assert!(rules.out.contains("userns,") && rules.err.contains("Mode: unconfined"), "{rules:?}");
    }
}
