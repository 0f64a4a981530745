//! Host profiles: the ways in which people's machines differ from a bare namespace.
//!
//! [`HostTrait`] lists them, and `traits.sh` beside this file gives them to a host. The model test draws a few for each
//! of its hosts, and `tests/docs` runs the guide on hosts that have nearly all.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use crate::host::binary;
use crate::netns::{Netns, Output};
use crate::{ROOT, root, tool};

macro_rules! host_traits {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A property of real hosts. A host gets its traits in this order.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum HostTrait {
            $($(#[$doc])* $name,)*
        }

        impl HostTrait {
            pub const ALL: &[HostTrait] = &[$(HostTrait::$name,)*];
        }
    };
}

host_traits! {
    /// The daemon gives up root, as that of the deb and the rpm does. Many other traits matter only then.
    PackagedUser,
    /// The system call filter that systemd 239 of RHEL 8 makes of the unit.
    OldSystemd,
    /// iptables-legacy before 1.8.6, whose lock only root can open.
    OldIptables,
    /// The umask 027, which hardening guides ask for.
    StrictUmask,
    /// The soft limits of an older login: 1,024 descriptors, and 64 KiB of locked memory.
    LowLimits,

    /// The data disk is full but for the blocks that ext4 keeps for root.
    FullDisk,
    /// The data disk is mounted `noexec,nosuid,nodev`, as hardening guides ask of /var.
    NoexecDisk,
    /// The data directory lies below one of mode 0750.
    ClosedDataDirectory,
    /// A backup links the state's files, as `cp -al` does.
    HardLinkSnapshot,

    /// /etc/resolv.conf is a link to a place of another program.
    ResolvConfLink,
    /// Only root can read resolv.conf.
    ResolvConfPrivate,
    /// DHCP writes resolv.conf only after the daemon has started.
    ResolvConfLate,
    /// /etc/machine-id is a link into a directory of root's, as on hosts with a read-only root.
    MachineIdLink,
    /// /proc hides other users' processes: `hidepid=2`.
    HiddenProcesses,
    /// /proc is mounted `noatime`.
    ProcNoatime,

    /// `disable_ipv6` on all interfaces.
    Ipv6Disabled,
    /// `bindv6only`: a socket at `[::]` takes no IPv4 unless it asks to.
    BindV6Only,
    /// `ip_nonlocal_bind`, as beside keepalived: bind(2) succeeds for any address.
    NonlocalBind,
    /// `rp_filter=1`, the default of RHEL.
    StrictRpFilter,
    /// No redirects, no router advertisements, and ARP only for the interface's own addresses.
    HardenedSysctls,
    /// The chain FORWARD has the policy DROP, as Docker leaves it.
    ForwardDrop,
    /// The chain INPUT drops all but replies and the ports that were opened, as with ufw and firewalld.
    InputDrop,
    /// The network card joins received packets (GRO), as real ones do and a veth does not.
    UnderlayGro,

    /// The host reaches only its LAN.
    NoDefaultRoute,
    /// A mobile modem's 192.0.0.2/27 (RFC 7335).
    ModemAddress,
    /// OpenVPN's `redirect-gateway def1 ipv6`: routes such as 0.0.0.0/1 and 128.0.0.0/1.
    OpenVpn,
    /// The routing rules of wg-quick, for `AllowedIPs = 0.0.0.0/0, ::/0`.
    WgQuick,
    /// Tailscale's routing rules, and its table 52.
    Tailscale,
    /// The same with an exit node, and with access to the LAN.
    TailscaleExitNode,
    /// 50,000 routes, a twentieth of what a BGP router has.
    ManyRoutes,
}

/// Returns an error if this machine cannot imitate all traits.
pub fn can_run() -> Result<(), String> {
    root()?;
    if !Path::new("/dev/loop-control").exists() {
        return Err("the kernel has no loop devices: `modprobe loop`".into());
    }
    ["cc", "ethtool", "mkfs.ext4", "nft", "nsenter", "setpriv", "sysctl", "unshare"].into_iter().try_for_each(tool)
}

/// The traits of one host, and the files that they need.
#[derive(Debug)]
pub struct HostProfile {
    traits: BTreeSet<HostTrait>,
    dir: TempDir,
}

impl HostProfile {
    /// `open_ports` are what the host's firewall lets in besides the daemon's ports, such as `80, 8000-8099`.
    pub fn new(traits: BTreeSet<HostTrait>, open_ports: &str) -> HostProfile {
        let dir = tempfile::Builder::new().prefix("vxmesh-profile-").tempdir().unwrap();
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();

        let names = Vec::from_iter(traits.iter().map(|name| format!("{name:?}"))).join(" ");
        let script = format!(
            "traits=({names}) open_ports='{open_ports}' profile_dir='{}' repository='{ROOT}'\n\
             . \"$repository/tests/support/profile/traits.sh\"\n",
            dir.path().display()
        );
        fs::write(dir.path().join("profile.sh"), script).unwrap();
        HostProfile { traits, dir }
    }

    pub fn has(&self, host_trait: HostTrait) -> bool {
        self.traits.contains(&host_trait)
    }

    /// The command by which a bash gets the functions of `traits.sh`.
    pub fn source(&self) -> String {
        format!(". '{}/profile.sh'", self.dir.path().display())
    }

    /// The daemon's data directory, as the host sees it.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("disk/vxmesh")
    }
}

/// A profile on a host that is only a network namespace. It adds a mount namespace, which outlives the daemons.
#[derive(Debug)]
pub struct BootedProfile {
    /// Keeps the mount namespace until its input is closed.
    holder: Child,
    pub profile: HostProfile,
}

impl BootedProfile {
    /// Call this when `ns` has its interfaces and addresses.
    pub fn boot(profile: HostProfile, ns: &Netns) -> BootedProfile {
        let script = format!("{}; apply_traits boot >&2; echo booted; read -r", profile.source());
        let mut holder = Command::new("unshare");
        holder.args(["--mount", "--propagation", "slave", "bash", "-ec", &script]);
        let mut holder = ns.enter(|| holder.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());

        let mut said = String::new();
        BufReader::new(holder.stdout.as_mut().unwrap()).read_line(&mut said).unwrap();
        let booted = BootedProfile { holder, profile };
        assert_eq!(said, "booted\n", "a host cannot get the traits {:?}", booted.profile.traits);

        booted.write_program();
        booted
    }

    /// Runs vxmesh, and its daemon with the traits.
    pub fn program(&self) -> PathBuf {
        self.profile.dir.path().join("vxmesh")
    }

    fn write_program(&self) {
        let script = format!(
            "#!/bin/sh\n\
             [ \"$1\" = daemon ] || exec '{binary}' \"$@\"\n\
             exec nsenter --mount --target {} bash -ec \"{}; \"'exec_daemon \"$@\"' bash '{binary}' \"$@\"\n",
            self.holder.id(),
            self.profile.source(),
            binary = binary()
        );
        fs::write(self.program(), script).unwrap();
        fs::set_permissions(self.program(), Permissions::from_mode(0o700)).unwrap();
    }

    /// Does what happens on such a host while a daemon runs. Call this after each start.
    pub fn daemon_has_started(&self) {
        let script = format!("{}; apply_traits started", self.profile.source());
        let mut bash = Command::new("nsenter");
        bash.args(["--mount", "--target", &self.holder.id().to_string(), "bash", "-ec", &script]);
        let output = Output::of(&mut bash);
        assert!(output.ok(), "{:?}: {}", self.profile.traits, output.err);
    }

    /// The daemon's data directory, as the test sees it.
    pub fn data_dir_from_outside(&self) -> PathBuf {
        format!("/proc/{}/root{}", self.holder.id(), self.profile.data_dir().display()).into()
    }
}

impl Drop for BootedProfile {
    fn drop(&mut self) {
        // `wait` closes the holder's input first.
        let _ = self.holder.wait();
    }
}
