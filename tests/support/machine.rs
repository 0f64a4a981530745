//! A virtual machine: QEMU with a Linux kernel and busybox, and a shell at its console.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use tempfile::TempDir;

use crate::ability::tool;

/// `tests/install` puts a kernel and its modules here.
const KERNEL: &str = "/usr/local/lib/vxmesh-tests";
/// The kernel's modules for the network, in the order of loading.
const MODULES: &str =
    "virtio_ring virtio virtio_pci_legacy_dev virtio_pci_modern_dev virtio_pci failover net_failover virtio_net";

const INIT: &str = r"#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev
for module in $MODULES; do insmod /$module.ko; done
ip link set lo up
exec < /dev/console > /dev/console 2>&1
stty -echo
echo the shell is ready
PS1= exec sh
";

/// `udhcpc` calls this script with the address.
const LEASE: &str = r#"#!/bin/sh
[ "$1" = bound ] || exit 0
ip addr add $ip/$mask dev $interface
ip link set $interface mtu $mtu
[ -z "$router" ] || ip route add default via $router
echo nameserver $dns > /etc/resolv.conf
"#;

/// Returns an error if no machine can run here.
pub fn machines() -> Result<(), String> {
    ["qemu-system-x86_64", "busybox", "cc"].into_iter().try_for_each(tool)?;
    crate::installed(Path::new(KERNEL).join("vmlinuz"))
}

/// The kernel and the files of a machine.
#[derive(Debug)]
pub struct Disk(TempDir);

impl Disk {
    pub fn new() -> Disk {
        let directory = tempfile::Builder::new().prefix("vxmesh-test-").tempdir().unwrap();
        pack_files(directory.path());
        Disk(directory)
    }

    /// Returns QEMU's options for a machine without KVM that starts from this disk.
    pub fn options(&self) -> String {
        format!(
            "-accel tcg -nodefaults -no-reboot -display none -serial stdio \
             -global virtio-net-pci.romfile= -kernel {KERNEL}/vmlinuz -initrd {}/files \
             -append 'console=ttyS0 quiet panic=-1'",
            self.0.path().display()
        )
    }
}

/// A running machine, killed when dropped.
#[derive(Debug)]
pub struct Machine {
    monitor: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Machine {
    /// Boots a machine. The command runs QEMU with the options of a [`Disk`].
    pub fn boot(monitor: &mut Command) -> Machine {
        let mut monitor = monitor.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let input = monitor.stdin.take().unwrap();
        let output = BufReader::new(monitor.stdout.take().unwrap());
        let mut machine = Machine { monitor, input, output };
        // The console loses what comes before.
        while !machine.read().contains("the shell is ready") {}
        machine
    }

    /// Reads a line from the console.
    fn read(&mut self) -> String {
        let mut line = String::new();
        assert_ne!(self.output.read_line(&mut line).unwrap(), 0, "the machine has stopped");
        line
    }

    /// Runs a line in the machine's shell, and returns its output. The line must succeed.
    pub fn run(&mut self, line: &str) -> String {
        const END: &str = "the command has ended with ";
        writeln!(self.input, "{{ {line}; }} 2>&1; echo \"{END}$?\"").unwrap();
        let mut out = String::new();
        loop {
            let said = self.read();
            match said.trim_end().split_once(END) {
                Some((_, "0")) => return out,
                Some((_, code)) if code.parse::<u8>().is_ok() => panic!("{line}: {out}"),
                _ => out.push_str(&said),
            }
        }
    }

    /// Lets the machine ask for its address.
    pub fn configure(&mut self) {
        self.run("ip link set eth0 up && udhcpc -i eth0 -n -q -O mtu -s /lease");
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // The machine may have ended already.
        let _ = self.monitor.kill();
        let _ = self.monitor.wait();
    }
}

/// Packs the files with which a machine starts into `files`.
fn pack_files(dir: &Path) {
    let root = dir.join("root");
    for directory in ["bin", "dev", "etc", "proc", "sys"] {
        fs::create_dir_all(root.join(directory)).unwrap();
    }
    succeed(Command::new("sh").current_dir(&root).args(["-c", "cp $(command -v busybox) bin/"]));
    for module in MODULES.split(' ') {
        let file = format!("{module}.ko");
        fs::copy(Path::new(KERNEL).join(&file), root.join(&file)).unwrap();
    }
    for (name, text) in [("init", INIT.replace("$MODULES", MODULES)), ("lease", LEASE.to_owned())] {
        fs::write(root.join(name), text).unwrap();
        fs::set_permissions(root.join(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("bulk.c");
    let mut compiler = Command::new("cc");
    compiler.args(["-O2", "-static", "-o"]).arg(root.join("bin/bulk")).arg(source);
    succeed(&mut compiler);
    let pack = "cd root && find . | busybox cpio -o -H newc > ../files";
    succeed(Command::new("sh").current_dir(dir).args(["-c", pack]));
}

fn succeed(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}
