//! A user without root on a host of the lab. The account and its files are in the host's memory, and go with it.

use std::fs;
use std::process::Output;

use crate::podman;
use support::engines::Host;
use support::wait_until;

/// What a distribution provides: an account with subordinate ids, and devices for everybody. `as-user` runs a command
/// with the environment of a login. The build directory may be closed to other users, so the binary is copied;
/// not below /run, which Podman hides from its plug-ins.
const ACCOUNT: &str = r#"
mount -t tmpfs -o mode=755 none /dev/net
mknod -m 666 /dev/net/tun c 10 200
mount -t tmpfs none /dev/shm
mount --make-rshared /
install -D "$(command -v vxmesh)" /var/lib/bin/vxmesh
echo ada:x:4711:4711::/var/lib/ada:/bin/sh >>/etc/passwd
echo ada:500000:65536 | tee /etc/subuid >/etc/subgid
install -d -m 700 -o 4711 -g 4711 /var/lib/ada
cat >/run/bin/as-user <<'END'
#!/bin/sh
cd /var/lib/ada
[ ! -d /run/user/4711 ] || runtime=XDG_RUNTIME_DIR=/run/user/4711
exec setpriv --reuid 4711 --regid 4711 --clear-groups env -i HOME=$PWD USER=ada TMPDIR=/var/tmp $runtime \
    PATH=/var/lib/bin:/run/bin:/usr/bin:/bin:/usr/sbin PODMAN_IGNORE_CGROUPSV1_WARNING=1 "$@"
END
chmod +x /run/bin/as-user
"#;

/// Settings for a host without overlayfs for users, pasta and D-Bus, and the images `busybox` and `nginx`.
const PODMAN: &str = r#"
mkdir -p .config/containers
printf '[storage]\ndriver = "vfs"\n' >.config/containers/storage.conf
cat >.config/containers/containers.conf <<'END'
[network]
network_backend = "netavark"
network_config_dir = "/var/lib/ada/networks"
default_rootless_network_cmd = "slirp4netns"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
END
tar -c -C /run/image . | podman import --quiet --change 'CMD ["web"]' - nginx
podman tag nginx busybox
"#;

/// What logind does at a login: a runtime directory, and a service manager with a cgroup of its own.
const SESSION: &str = r#"
mkdir -p /run/systemd/system /run/user /etc/systemd/user/vxmesh.service.d
printf '[Service]\nStandardError=append:/var/lib/ada/log\n' >/etc/systemd/user/vxmesh.service.d/log.conf
install -d -m 700 -o 4711 -g 4711 /run/user/4711
for hierarchy in /sys/fs/cgroup /sys/fs/cgroup/unified /sys/fs/cgroup/systemd; do
    [ -e $hierarchy/cgroup.procs ] || continue
    mkdir -p $hierarchy/$CGROUP
    chown -R 4711 $hierarchy/$CGROUP
    echo $$ >$hierarchy/$CGROUP/cgroup.procs
done
setsid as-user /usr/lib/systemd/systemd --user --unit=basic.target --log-target=null >/dev/null 2>&1 &
"#;

pub(crate) struct User<'a> {
    pub(crate) host: &'a Host,
}

impl User<'_> {
    /// Adds the account, on a host with the newer Podman.
    pub(crate) fn add(host: &Host) -> User<'_> {
        podman::choose_newer(host);
        host.run(ACCOUNT);
        User { host }
    }

    pub(crate) fn start_session(&self) {
        self.host.run(SESSION);
        self.await_success("systemctl --user show-environment");
    }

    pub(crate) fn prepare_podman(&self) {
        self.run(PODMAN);
    }

    /// Starts the daemon by hand, and waits until it answers.
    pub(crate) fn start_daemon(&self) {
        self.run("setsid vxmesh daemon >>log 2>&1 & echo $! >pid");
        self.await_success("vxmesh status");
    }

    /// Ends the process that [`User::start_daemon`] has started.
    pub(crate) fn stop_daemon(&self) {
        self.run("kill $(cat pid); tail --pid=$(cat pid) -s .02 -f /dev/null");
    }

    /// As [`Host::run`].
    pub(crate) fn run(&self, script: &str) -> String {
        self.host.run(&as_user(script))
    }

    pub(crate) fn try_run(&self, script: &str) -> Output {
        self.host.try_run(&as_user(script))
    }

    /// As [`Host::refuses`].
    pub(crate) fn refuses(&self, script: &str, words: &str) {
        self.host.refuses(&as_user(script), words);
    }

    pub(crate) fn await_success(&self, script: &str) {
        wait_until(script, || self.try_run(script).status.success());
    }
}

impl Drop for User<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let status = self.try_run("vxmesh status").stdout;
            let log = fs::read_to_string(self.host.file("/var/lib/ada/log")).unwrap_or_default();
            eprintln!("the user of {}:\n{}{log}", self.host.address(), String::from_utf8_lossy(&status));
        }
    }
}

fn as_user(script: &str) -> String {
    format!("as-user sh -ec '{}'", script.replace('\'', r"'\''"))
}
