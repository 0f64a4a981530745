//! What a user needs for a daemon without root, and the limits that only the host's administrator can lift.

use std::fs::{self, File};
use std::path::Path;

use socket2::{Domain, Protocol, Socket, Type};
use vxmesh_datapath::workers::UNDERLAY_SOCKET_BUFFER;

use crate::host::config::user_dirs::is_plain_user;
use crate::host::kernel::{KernelFinding, KernelPart, TUN_PATH};
use crate::host::privsep::podman_userns::PodmanNamespaces;

/// A sentence each.
#[derive(Debug, Default)]
pub(crate) struct RootlessFindings {
    pub(crate) obstacles: Vec<String>,
    pub(crate) limits: Vec<String>,
}

/// `None` without Podman. Settles the findings about the kernel that this user has now proved.
pub(crate) fn examine(kernel: &mut [KernelFinding]) -> Option<RootlessFindings> {
    let mut obstacles = Vec::new();
    if is_plain_user() {
        obstacles.extend(PodmanNamespaces::open().transpose()?.err().map(|e| e.to_string()));
    }
    let tun = File::options().read(true).write(true).open(TUN_PATH);
    for finding in kernel.iter_mut().filter(|finding| finding.part == KernelPart::Tun && finding.works.is_none()) {
        match &tun {
            Ok(_) => (finding.works, finding.why) = (Some(true), None),
            Err(e) => obstacles.push(format!("cannot open {TUN_PATH}: {e}; run `chmod 0666 {TUN_PATH}` as root")),
        }
    }
    Some(RootlessFindings { obstacles, limits: limits().into_iter().flatten().chain(without_linger()).collect() })
}

fn limits() -> [Option<String>; 3] {
    let ping = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::ICMPV4)).err();
    let first_port = net_sysctl("ipv4/ip_unprivileged_port_start").filter(|first| *first > 80);
    let buffer = net_sysctl("core/rmem_max").filter(|size| *size < UNDERLAY_SOCKET_BUFFER);
    [
        ping.map(|_| {
            "containers cannot ping external hosts: run sysctl net.ipv4.ping_group_range=\"0 2147483647\"".to_owned()
        }),
        first_port.map(|first| {
            format!("ports below {first} cannot be published: run sysctl net.ipv4.ip_unprivileged_port_start=80")
        }),
        buffer.map(|_| {
            format!("traffic bursts can cause packet loss: run sysctl net.core.rmem_max={UNDERLAY_SOCKET_BUFFER}")
        }),
    ]
}

fn net_sysctl(name: &str) -> Option<i32> {
    fs::read_to_string(format!("/proc/sys/net/{name}")).ok()?.trim().parse().ok()
}

/// A sentence if systemd ends this user's services at the last logout.
pub(crate) fn without_linger() -> Option<String> {
    let user = std::env::var("USER").ok().filter(|_| Path::new("/run/systemd/system").is_dir())?;
    if Path::new("/var/lib/systemd/linger").join(&user).exists() {
        return None;
    }
    Some(format!("the daemon stops when you log out: run loginctl enable-linger {user}"))
}
