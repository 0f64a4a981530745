//! A developer's computer with the user `ada`. It has its own processes, /etc, /home, /run and /tmp, so the tests meet
//! only the sockets that they make. good.test and db answer HTTP.

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, Stdio};
use std::thread;

use tempfile::TempDir;

use crate::policy::sites::host_and_sites;
use support::host::binary;
use support::netns::{Netns, Output};
use support::zone_server::ZoneServer;
use support::{root, tool};

const USER: &str = "4711";

/// `$1` holds the test's programs. Everything ends with `cat`, when the test closes its input.
const BOOT: &str = r#"
set -e
hostname desktop
mount --bind "$VXMESH" "$1/vxmesh"
mount --rbind "$1" /mnt
for directory in /run /home /dev/net; do mount -t tmpfs -o mode=755 none $directory; done
for directory in /tmp /var/tmp /dev/shm; do mount -t tmpfs none $directory; done
mknod -m 666 /dev/net/tun c 10 200
mkdir /home/.etc /home/.etc.work
mount -t overlay -o lowerdir=/etc,upperdir=/home/.etc,workdir=/home/.etc.work none /etc
rm -f /etc/resolv.conf
echo 'nameserver 127.0.0.1' >/etc/resolv.conf
printf '%s localhost desktop\n' 127.0.0.1 ::1 >/etc/hosts
echo 'ada:*:4711:4711::/home/ada:/bin/bash' >>/etc/passwd
echo 'ada:x:4711:' >>/etc/group
mkdir /run/user
install -d -m 700 -o 4711 -g 4711 /home/ada /run/user/4711
echo ready
cat
exit
"#;

/// `serve PATH` returns when a server listens at this unix socket.
const SERVE: &str = "#!/usr/bin/python3 -IS
import os, socket, sys
listener = socket.socket(socket.AF_UNIX)
listener.bind(sys.argv[1])
listener.listen()
if os.fork() == 0:
    os.closerange(0, 3)
    while True:
        listener.accept()[0].close()
";

/// `reach PATH…` prints those that take a connection.
const REACH: &str = "#!/usr/bin/python3 -IS
import socket, sys
print(*[path for path in sys.argv[1:] if socket.socket(socket.AF_UNIX).connect_ex(path) == 0])
";

/// `await COMMAND…` repeats the command until it succeeds.
const AWAIT: &str = r#"#!/bin/bash
until "$@"; do
    ((SECONDS < 60)) || { echo "never true: $*" >&2; exit 1; }
    sleep 0.02
done
"#;

pub(super) fn can_run(tools: &[&str]) -> Result<(), String> {
    root()?;
    ["nsenter", "setpriv", "/usr/bin/python3"].iter().chain(tools).copied().try_for_each(tool)
}

pub(super) struct Desktop {
    holder: Child,
    programs: TempDir,
    _network: (Netns, Netns, ZoneServer),
}

impl Desktop {
    pub(super) fn new() -> Desktop {
        let (host, outside, zone) = host_and_sites();
        zone.set("good.test", &["203.0.113.5"]);
        zone.set("db", &["192.168.77.30"]);
        serve_http(outside.bind(|| TcpListener::bind("[::]:80")));

        let programs = TempDir::new().unwrap();
        fs::set_permissions(programs.path(), Permissions::from_mode(0o755)).unwrap();
        fs::write(programs.path().join("vxmesh"), "").unwrap();

        let mut boot = Command::new("unshare");
        boot.args(["--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "-c", BOOT, "boot"]);
        boot.arg(programs.path()).env("VXMESH", binary()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut holder = host.enter(|| boot.spawn().unwrap());
        let mut line = String::new();
        BufReader::new(holder.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, "ready\n");

        let desktop = Desktop { holder, programs, _network: (host, outside, zone) };
        for (name, text) in [("serve", SERVE), ("reach", REACH), ("await", AWAIT)] {
            desktop.install(name, text);
        }
        desktop
    }

    /// Puts a file into /mnt, which is in the PATH.
    pub(super) fn install(&self, name: &str, text: &str) {
        let path = self.programs.path().join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
    }

    /// Runs commands as root, and returns what they print. The first failure ends the test.
    pub(super) fn root(&self, script: &str) -> String {
        succeeded(script, self.try_as("0", script))
    }

    /// The same as `ada`, in her home.
    pub(super) fn user(&self, script: &str) -> String {
        succeeded(script, self.try_user(script))
    }

    pub(super) fn try_user(&self, script: &str) -> Output {
        self.try_as(USER, script)
    }

    fn try_as(&self, uid: &str, script: &str) -> Output {
        let holder = self.holder.id();
        let mut command = Command::new("nsenter");
        command.args(["--target", &holder.to_string(), "--mount", "--net", "--uts"]);
        command.arg(format!("--pid=/proc/{holder}/ns/pid_for_children"));
        command.args(["timeout", "--signal=KILL", "200", "setpriv", "--reuid", uid, "--regid", uid, "--clear-groups"]);
        command.args(["bash", "--norc", "-ec", &format!("cd\n{script}")]);

        command.env_clear().env("PATH", "/mnt:/usr/bin:/bin:/usr/sbin:/sbin").env("TERM", "xterm");
        command.env("HOME", "/home/ada").env("XDG_RUNTIME_DIR", format!("/run/user/{uid}"));
        Output::of(&mut command)
    }
}

impl Drop for Desktop {
    fn drop(&mut self) {
        drop(self.holder.stdin.take());
        _ = self.holder.wait();
    }
}

fn succeeded(script: &str, output: Output) -> String {
    assert!(output.ok(), "{script}\n{output:?}");
    output.out
}

fn serve_http(listener: TcpListener) {
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            BufReader::new(&client).lines().map_while(Result::ok).find(String::is_empty);
            _ = client.write_all(b"HTTP/1.0 200 OK\r\n\r\nhello\n");
        }
    });
}
