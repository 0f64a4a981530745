//! docs/engines/lxc.md.

use super::Reader;
use support::engines::{self, Host, Underlay};
use support::wait_until;

/// Creates LXC's container `web`. `CONFIG` is what the page says about its configuration.
const LXC: &str = r#"
# LXC makes cgroups below those of the first process, and the host removes only its own ones.
for processes in /sys/fs/cgroup/cgroup.procs /sys/fs/cgroup/*/cgroup.procs; do
    [ ! -e $processes ] || echo 1 >$processes
done
mkdir -p /var/lib/lxc
lxc-create --template busybox --name web >/var/log/lxc.log
sed -i '/^lxc.net/d' /var/lib/lxc/web/config
echo "$CONFIG
lxc.cgroup.dir = $CGROUP" >>/var/lib/lxc/web/config
lxc-start --name web
"#;

/// The file with the resolver of LXC's container, as the page has it.
const RESOLV_CONF: &str = "/var/lib/lxc/web/rootfs/etc/resolv.conf";

/// Stands for Incus, which Debian 12 does not have: prints what `incus info web` of Incus 6.0.4 has
/// printed, with the process of LXC's container. Incus runs its containers by the same library.
const INCUS: &str = r#"
cat >/run/bin/incus <<'END'
#!/bin/sh
[ "$*" = 'info web' ] || exit 1
cat <<INFO
Name: web
Description: 
Status: RUNNING
Type: container
Architecture: x86_64
PID: $(lxc-info --name web --pid --no-humanize)
Created: 2026/12/24 00:26 UTC
Last Used: 2026/12/24 00:26 UTC
Started: 2026/12/24 00:26 UTC

Resources:
  Processes: 2
  CPU usage:
    CPU usage (in seconds): 0
  Memory usage:
    Memory (current): 644.00KiB
    Memory (peak): 1.11MiB
INFO
END
chmod +x /run/bin/incus
"#;

/// Prepares a container's files, and the service behind `machinectl`.
const MACHINED: &str = r#"
mkdir -p /run/dbus /run/systemd/system /run/image/usr
touch /run/image/etc/os-release
dbus-daemon --system --fork --nopidfile --nosyslog
/lib/systemd/systemd-machined >/var/log/machined.log 2>&1 &
"#;

/// Starts systemd-nspawn's container `web`. systemd does not run on this host, so the shell makes
/// the cgroup that `machinectl start` gives a container.
const NSPAWN: &str = r#"
root=/sys/fs/cgroup/unified
[ -e $root/cgroup.procs ] || root=/sys/fs/cgroup
mkdir -p "$root/$CGROUP.slice/systemd-nspawn@web.service"
(
    sh -c 'echo $PPID' >"$root/$CGROUP.slice/systemd-nspawn@web.service/cgroup.procs"
    exec systemd-nspawn --private-network --keep-unit --machine web --directory /run/image /bin/web
) </dev/null >>/var/log/nspawn.log 2>&1 &
"#;

/// Checks that a container on the other host reaches `web` by its name.
fn reach(b: &Host) {
    wait_until("web answers", || b.try_run("ip netns exec visitor ping -c 1 -W 1 web").status.success());
}

#[test]
fn lxc_and_systemd_nspawn_follow_the_page() {
    let tools = ["lxc-start", "systemd-nspawn", "dbus-daemon"];
    need!(engines::can_run().and_then(|()| tools.into_iter().try_for_each(support::tool)));
    let underlay = Underlay::new();
    let [a, b] = &Host::cluster(&underlay);
    let mut page = Reader::open("docs/engines/lxc.md", &[]);
    page.run(a);
    b.run("ip netns add visitor");
    wait_until("the network is there", || b.try_run("vxmesh attach blue --netns visitor").status.success());
    a.run(&format!("CONFIG='{}'\n{LXC}", page.next()));
    page.run(a);
    reach(b);
    a.run("lxc-stop --kill --name web");
    a.run("lxc-start --name web");
    reach(b);
    a.run("vxmesh detach web");

    // With one more option, the container finds others by name.
    assert!(include_str!("../../../docs/engines/lxc.md").contains(RESOLV_CONF));
    a.run(INCUS);
    a.run(&format!("touch {RESOLV_CONF}"));
    a.run(&format!("{} --resolv-conf {RESOLV_CONF}", page.next().trim_end()));
    reach(b);
    a.run("lxc-attach --name web -- ping -c 1 visitor");
    a.run("vxmesh detach web");
    a.run("lxc-stop --kill --name web");

    a.run(MACHINED);
    a.run(NSPAWN);
    let is_there = "machinectl show web";
    wait_until("the machine is there", || a.try_run(is_there).status.success());
    page.run(a);
    reach(b);
}
