//! Checks whether a test can run on this machine, and reports skipped tests.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::Path;

/// Reports that the calling test cannot run, on the terminal and in the file where `tests/run`
/// counts skipped tests.
pub(crate) fn skip(why: &str) {
    let thread = std::thread::current();
    let line = format!("SKIPPED: {}: {why}\n", thread.name().unwrap_or("a test"));
    // The test harness captures the output of eprint!.
    std::io::stderr().write_all(line.as_bytes()).unwrap();
    if let Some(file) = std::env::var_os("VXMESH_SKIP_FILE") {
        let mut file = OpenOptions::new().create(true).append(true).open(file).unwrap();
        file.write_all(line.as_bytes()).unwrap();
    }
}

/// Returns an error if this process may not create namespaces and TAPs.
pub(crate) fn root() -> Result<(), String> {
    if !nix::unistd::Uid::effective().is_root() {
        return Err("it makes network namespaces, which needs root".into());
    }
    if !Path::new("/dev/net/tun").exists() {
        return Err("there is no /dev/net/tun: `modprobe tun`".into());
    }
    ["ip", "ping"].into_iter().try_for_each(tool)
}

/// Returns an error if a program is not installed.
pub(crate) fn tool(name: &str) -> Result<(), String> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found =
        std::env::split_paths(&path).chain(["/usr/sbin".into(), "/sbin".into()]).any(|dir| dir.join(name).is_file());
    if found { Ok(()) } else { Err(format!("{name} is not installed")) }
}
