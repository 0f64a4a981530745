//! A disk whose writes hang on demand, or a /proc whose reads do. Needs `cc`.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

use crate::fabric::Fabric;
use crate::host::Host;
use crate::wait_until;

/// For replacements of the C library's functions in the daemon: `hold` waits while a file exists, for three
/// minutes at most.
const HOLD: &str = r#"
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
static int reached;
/* A daemon with --user cannot open the file later. */
__attribute__((constructor)) static void start(void) {
    reached = open(getenv("REACHED"), O_CREAT | O_WRONLY | O_APPEND | O_CLOEXEC, 0600);
}
static void hold(void) {
    const char *held = getenv("HELD");
    for (int i = 0; i < 18000 && access(held, F_OK) == 0; i++) {
        write(reached, "", 1);
        usleep(10000);
    }
}
"#;

const HELD_SYNC: &str = r#"
int fsync(int fd) { hold(); return syscall(SYS_fsync, fd); }
int fdatasync(int fd) { hold(); return syscall(SYS_fdatasync, fd); }
"#;

const REFUSED_WRITE: &str = r#"
#include <errno.h>
ssize_t pwrite64(int fd, const void *bytes, size_t count, off_t offset) {
    if (access(getenv("HELD"), F_OK) != 0) return syscall(SYS_pwrite64, fd, bytes, count, offset);
    errno = ENOSPC;
    return -1;
}
"#;

const HELD_TCP_TABLE: &str = r#"
#include <string.h>
int open64(const char *path, int flags, int mode) {
    if (strcmp(path, "/proc/thread-self/net/tcp") == 0) hold();
    return syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}
"#;

/// A disk that finishes no write while it is held.
#[derive(Debug)]
pub struct Disk(TempDir);

impl Disk {
    pub fn new() -> Disk {
        Disk::replacing(HELD_SYNC)
    }

    /// Holds the reads of /proc/net/tcp instead of writes.
    pub fn of_tcp_table() -> Disk {
        Disk::replacing(HELD_TCP_TABLE)
    }

    /// Refuses all writes of the state while it is held. A real disk that is full still takes some.
    pub fn full_while_held() -> Disk {
        Disk::replacing(REFUSED_WRITE)
    }

    fn replacing(functions: &str) -> Disk {
        let disk = Disk(tempfile::Builder::new().prefix("vxmesh-slow-").tempdir().unwrap());
        fs::write(disk.path("hold.c"), [HOLD, functions].concat()).unwrap();
        let mut cc = Command::new("cc");
        cc.args(["-shared", "-fPIC", "-o"]).arg(disk.path("hold.so")).arg(disk.path("hold.c"));
        assert!(cc.status().unwrap().success());
        disk
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// The arguments of a [`Host`] whose state is on this disk.
    pub fn arguments(&self) -> [String; 3] {
        let set = |name, file| format!("{name}={}", self.path(file).display());
        [set("LD_PRELOAD", "hold.so"), set("HELD", "held"), set("REACHED", "reached")]
    }

    /// A host whose state is on this disk.
    pub fn host(&self, fabric: &Fabric) -> Host {
        Host::start(fabric.plug(1), Fabric::vtep(1), &self.arguments().each_ref().map(String::as_str))
    }

    pub fn hold(&self) {
        fs::write(self.path("reached"), "").unwrap();
        fs::write(self.path("held"), "").unwrap();
    }

    pub fn wait_reached(&self) {
        wait_until("a call is held", || self.path("reached").metadata().unwrap().len() > 0);
    }

    pub fn release(&self) {
        fs::remove_file(self.path("held")).unwrap();
    }
}
