//! Lanes through other encrypted tunnels: WireGuard in three implementations, and Nebula.
//!
//! The traffic starts and ends at the tunnel's own interface. Containers behind a veth pair would
//! slow these programs down, and vxmesh is compared with them at their best.

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use data_encoding::BASE64;
use ipnet::IpNet;
use x25519_dalek::{PublicKey, StaticSecret};

use super::lanes::BenchLane;
use super::load::{LOAD_TIMEOUT, LoadEndpoint, connect};
use super::third_party::{run, start, unsupported};
use crate::host::sandbox::netns::Namespace;
use crate::lab::cleanup::{LabGuard, until};
use crate::lab::link;
use crate::lab::underlay::{LabUnderlay, UnderlaySite};

const VPN_IFNAME: &str = "vpn0";
const VPN_PORT: u16 = 51820;
/// The largest that both protocols allow on an IPv4 underlay of 1500: each takes 60 bytes.
const VPN_MTU: u32 = 1440;

/// One of the two hosts.
struct VpnHost {
    site: UnderlaySite,
    /// The address inside the tunnel.
    ip: IpAddr,
    directory: PathBuf,
}

/// The kernel's WireGuard, or a userspace implementation if `program` names one.
pub(super) fn wireguard(program: Option<&str>, underlay: LabUnderlay, guard: &LabGuard) -> io::Result<BenchLane> {
    let hosts = hosts(underlay, program.unwrap_or("wireguard"), guard)?;
    // The keys protect nothing: no packet leaves the lab.
    let keys = [1, 2].map(|n| StaticSecret::from([n; 32]));

    let mut tunnel_pids = Vec::new();
    for (own, other) in [(0, 1), (1, 0)] {
        let host = &hosts[own];
        let namespace = &host.site.namespace;
        match program {
            None => link::wireguard(namespace, VPN_IFNAME)?,
            Some(program) => tunnel_pids.push(host.start_userspace_wireguard(program, guard)?),
        }

        host.configure_wireguard(&keys[own], &hosts[other], &PublicKey::from(&keys[other]))?;
        link::set_mtu(namespace, VPN_IFNAME, VPN_MTU)?;
        link::set_up(namespace, VPN_IFNAME)?;
        link::add_address(namespace, VPN_IFNAME, IpNet::new_assert(host.ip, 24))?;
    }
    lane(hosts, tunnel_pids)
}

/// Nebula with its default cipher, AES-256-GCM, and without a lighthouse.
pub(super) fn nebula(underlay: LabUnderlay, guard: &LabGuard) -> io::Result<BenchLane> {
    let hosts = hosts(underlay, "nebula", guard)?;
    let pki = &hosts[0].directory;
    nebula_cert(pki, &["ca", "-name", "lab"])?;

    let mut tunnel_pids = Vec::new();
    for (index, host) in hosts.iter().enumerate() {
        let name = format!("host{index}");
        nebula_cert(pki, &["sign", "-name", &name, "-ip", &format!("{}/24", host.ip)])?;

        let path = host.directory.join("nebula.yml");
        fs::write(&path, nebula_config(pki, &name, &hosts[1 - index]))?;
        tunnel_pids.push(start(Command::new("nebula").arg("-config").arg(&path), &host.site.namespace, guard)?);
    }

    // The address can be bound once Nebula has set up its interface.
    for host in &hosts {
        until(LOAD_TIMEOUT, || host.site.namespace.run_io(|| UdpSocket::bind((host.ip, 0))).ok())
            .ok_or_else(|| unsupported("nebula did not start".into()))?;
    }
    lane(hosts, tunnel_pids)
}

fn nebula_cert(pki: &Path, args: &[&str]) -> io::Result<()> {
    run(Command::new("nebula-cert").args(args).current_dir(pki), "nebula")
}

/// The configuration of the host whose certificate in `pki` is called `name`. JSON is YAML.
fn nebula_config(pki: &Path, name: &str, peer: &VpnHost) -> String {
    let ca = pki.join("ca.crt").display().to_string();
    let cert = pki.join(format!("{name}.crt")).display().to_string();
    let key = pki.join(format!("{name}.key")).display().to_string();

    let any = serde_json::json!([{ "port": "any", "proto": "any", "host": "any" }]);
    let settings = serde_json::json!({
        "pki": { "ca": ca, "cert": cert, "key": key },
        "static_host_map": { peer.ip.to_string(): [format!("{}:{VPN_PORT}", peer.site.vtep)] },
        "listen": { "host": "0.0.0.0", "port": VPN_PORT, "read_buffer": 16 << 20, "write_buffer": 16 << 20 },
        "tun": { "dev": VPN_IFNAME, "mtu": VPN_MTU, "tx_queue": 4000 },
        "firewall": { "inbound": any, "outbound": any },
    });
    format!("{settings:#}")
}

impl VpnHost {
    fn new(site: UnderlaySite, name: &str, number: u8, guard: &LabGuard) -> io::Result<VpnHost> {
        let directory = guard.directory().join(format!("{name}-{number}"));
        fs::create_dir(&directory)?;
        Ok(VpnHost { site, ip: Ipv4Addr::new(10, 77, 0, number).into(), directory })
    }

    /// Starts `program`, and waits for its control socket. Returns its process ID.
    fn start_userspace_wireguard(&self, program: &str, guard: &LabGuard) -> io::Result<u32> {
        run(Command::new(program).arg("--version"), program)?;

        let mut command = self.isolated(program);
        // GotaTun would otherwise become the login's user, and fail without one.
        command.args(["-f", VPN_IFNAME]).env("WG_SUDO", "true");
        let pid = start(&mut command, &self.site.namespace, guard)?;

        let socket = self.directory.join(format!("wireguard/{VPN_IFNAME}.sock"));
        until(LOAD_TIMEOUT, || socket.exists().then_some(pid))
            .ok_or_else(|| unsupported(format!("{program} did not start")))
    }

    fn configure_wireguard(&self, key: &StaticSecret, peer: &VpnHost, peer_key: &PublicKey) -> io::Result<()> {
        let file = self.directory.join("wg.conf");
        let settings = format!(
            "[Interface]\nPrivateKey={}\nListenPort={VPN_PORT}\n\
             [Peer]\nPublicKey={}\nEndpoint={}:{VPN_PORT}\nAllowedIPs={}/32\n",
            BASE64.encode(key.as_bytes()),
            BASE64.encode(peer_key.as_bytes()),
            peer.site.vtep,
            peer.ip,
        );
        fs::write(&file, settings)?;

        self.site
            .namespace
            .run_io(|| run(self.isolated("wg").args(["setconf", VPN_IFNAME]).arg(&file), "wireguard-tools"))
    }

    /// A command that has this host's directory as its /var/run. WireGuard's control sockets lie
    /// there, where they would clash between the hosts and outlive the lab.
    fn isolated(&self, program: &str) -> Command {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", r#"mount -n --bind "$0" /var/run && exec "$@""#]);
        command.arg(&self.directory).arg(program);
        command
    }
}

fn hosts(underlay: LabUnderlay, name: &str, guard: &LabGuard) -> io::Result<[VpnHost; 2]> {
    let [first, second] = underlay.sites.try_into().map_err(|_| io::ErrorKind::InvalidInput)?;
    Ok([VpnHost::new(first, name, 1, guard)?, VpnHost::new(second, name, 2, guard)?])
}

/// The lane from the first host to the second, once it has answered a request.
fn lane([from, to]: [VpnHost; 2], tunnel_pids: Vec<u32>) -> io::Result<BenchLane> {
    let namespace: Namespace =
        Arc::into_inner(to.site.namespace).ok_or_else(|| unsupported("the hosts need their own namespaces".into()))?;
    let to = LoadEndpoint { namespace, ip: to.ip, called: to.ip, port: 0 };
    connect::await_answer(&from.site.namespace, &to)
        .map_err(|e| unsupported(format!("requests got no response: {e}")))?;
    Ok(BenchLane { tunnel_pids, ..BenchLane::new(from.site.namespace, vec![to], Vec::new()) })
}
