//! Checks whether a test can run on this machine, and reports skipped tests.

use std::env;
use std::ffi::OsStr;
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// Where `tests/install` puts the programs that are not installed as packages.
pub(crate) const INSTALLED: &str = "/usr/local/lib/vxmesh-tests";

/// Reports that the calling test cannot run, in the file where `tests/run` counts skipped tests. The gate
/// fails unless `tests/allowed-skips` has the reason.
///
/// # Panics
///
/// Without that file. The test harness knows only two results, and the test has not passed.
pub fn skip(why: &str) {
    let Some(file) = env::var_os("VXMESH_SKIP_FILE") else { panic!("the test cannot run here: {why}") };
    append_to_report(&file, |test| format!("SKIPPED: {test}: {why}"));
}

/// Appends a line to a file that `tests/run` reads. `line` gets the calling test as `PROGRAM NAME`.
pub(crate) fn append_to_report(file: &OsStr, line: impl FnOnce(&str) -> String) {
    let [program, name] = ["NEXTEST_BINARY_ID", "NEXTEST_TEST_NAME"].map(|variable| env::var(variable).unwrap());
    let test = format!("{} {name}", program.trim_start_matches("vxmesh-tests::"));

    // One write, because other tests append at the same time.
    let line = line(&test) + "\n";
    OpenOptions::new().create(true).append(true).open(file).unwrap().write_all(line.as_bytes()).unwrap();
}

/// Without root, lets plain `cargo test` report all tests of this program as ignored. Tests that are asked for by
/// name still run.
#[macro_export]
macro_rules! ignore_without_root {
    () => {
        // The harness owns `main`, so this must run before it.
        #[used]
        #[unsafe(link_section = ".init_array")]
        static IGNORE_WITHOUT_ROOT: extern "C" fn() = $crate::restart_to_ignore_tests;
    };
}

#[doc(hidden)]
pub extern "C" fn restart_to_ignore_tests() {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let runs_all = arguments.iter().all(|it| it.starts_with('-') && it != "--bench" && it != "--list");
    if runs_all && !nix::unistd::Uid::effective().is_root() {
        eprintln!("These tests are ignored without root. tests/run runs the few that need none.");
        // A test cannot declare itself ignored at run time, but `--bench` ignores all that is no benchmark.
        let error = Command::new(env::current_exe().unwrap()).args(arguments).arg("--bench").exec();
        panic!("cannot restart the test program: {error}");
    }
}

/// Returns an error if this process may not create namespaces and TAPs.
pub fn root() -> Result<(), String> {
    if !nix::unistd::Uid::effective().is_root() {
        return Err("it makes network namespaces, which needs root".into());
    }
    if !Path::new("/dev/net/tun").exists() {
        return Err("there is no /dev/net/tun: `modprobe tun`".into());
    }
    ["ip", "ping"].into_iter().try_for_each(tool)
}

/// Returns an error if a program is not installed.
pub fn tool(name: &str) -> Result<(), String> {
    let path = env::var_os("PATH").unwrap_or_default();
    let found = env::split_paths(&path).chain(["/usr/sbin".into(), "/sbin".into()]).any(|dir| dir.join(name).is_file());
    if found { Ok(()) } else { Err(format!("{name} is not installed")) }
}

/// Returns an error if a file or directory of `tests/install` is missing.
pub fn installed(path: impl AsRef<Path>) -> Result<(), String> {
    let path = path.as_ref();
    if path.exists() { Ok(()) } else { Err(format!("there is no {}: see `tests/install --help`", path.display())) }
}
