//! Reference lanes for egress and ingress without vxmesh: nftables SNAT and DNAT, haproxy and slirp4netns.

use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::Arc;

use super::{BENCH_PUBLISHED_PORT, EXTERNAL_IFNAME, HOST_EXTERNAL_IP};
use crate::host::sandbox::netns::Namespace;
use crate::lab::bench::lanes::BenchLane;
use crate::lab::bench::load::LoadEndpoint;
use crate::lab::bench::third_party::{run, start, unsupported};
use crate::lab::cleanup::LabGuard;
use crate::lab::link::{self, VethEnd};

const REFERENCE_GATEWAY_IP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
const REFERENCE_CONTAINER_IP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 2);

struct ReferenceHost {
    namespace: Arc<Namespace>,
    container: LoadEndpoint,
    outside: LoadEndpoint,
}

impl ReferenceHost {
    fn new() -> io::Result<ReferenceHost> {
        let namespace = Arc::new(Namespace::new()?);
        let outside = super::outside(&namespace)?;
        let end = VethEnd { namespace: &namespace, name: "box" };
        let container = super::connected(end, REFERENCE_GATEWAY_IP, REFERENCE_CONTAINER_IP)?;
        Ok(ReferenceHost { namespace, container, outside })
    }

    fn egress(self) -> io::Result<BenchLane> {
        lane(self.container, self.outside, self.namespace)
    }

    fn ingress(self) -> io::Result<BenchLane> {
        lane(self.outside, super::published(self.container), self.namespace)
    }
}

fn lane(from: LoadEndpoint, to: LoadEndpoint, host: Arc<Namespace>) -> io::Result<BenchLane> {
    let lane = BenchLane::new(from.namespace.into(), vec![to], vec![host]);
    super::answering(lane).map_err(|e| unsupported(format!("requests got no response: {e}")))
}

/// Egress by the kernel's SNAT.
pub(in crate::lab::bench) fn masquerade() -> io::Result<BenchLane> {
    nat()?.egress()
}

/// Ingress by the kernel's DNAT.
pub(in crate::lab::bench) fn dnat() -> io::Result<BenchLane> {
    nat()?.ingress()
}

/// Builds the reference for the edge's benchmarks: a host whose kernel masquerades the container's egress, and forwards
/// the published port to it by DNAT.
fn nat() -> io::Result<ReferenceHost> {
    let host = ReferenceHost::new()?;
    link::add_gateway(&host.container.namespace, REFERENCE_GATEWAY_IP)?;
    let rules = format!(
        "table ip nat {{
            chain in {{
                type nat hook prerouting priority dstnat
                iifname {EXTERNAL_IFNAME} meta l4proto {{ tcp, udp }} th dport {BENCH_PUBLISHED_PORT} \
                    dnat to {REFERENCE_CONTAINER_IP}
            }}
            chain out {{
                type nat hook postrouting priority srcnat
                oifname {EXTERNAL_IFNAME} masquerade
            }}
        }}"
    );
    host.namespace.run_io(|| {
        fs::write("/proc/sys/net/ipv4/ip_forward", "1")?;
        run(Command::new("nft").arg(rules), "nftables")?;
        // Rounds of short connections would fill the conntrack table. Some kernels show this setting only to real root.
        let _ = fs::write("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_time_wait", "5");
        Ok(())
    })?;
    Ok(host)
}

/// Ingress by haproxy on the host. `splicing` is its option for splice(2).
pub(in crate::lab::bench) fn haproxy(splicing: &str, guard: &LabGuard) -> io::Result<BenchLane> {
    let host = ReferenceHost::new()?;
    let file = guard.directory().join(format!("haproxy-{splicing}.cfg"));
    let settings = format!(
        "defaults
            mode tcp
            option {splicing}
            timeout connect 10s
            timeout client 1h
            timeout server 1h
        listen published
            bind {HOST_EXTERNAL_IP}:{BENCH_PUBLISHED_PORT}
            server container {REFERENCE_CONTAINER_IP}:{BENCH_PUBLISHED_PORT}\n"
    );
    fs::write(&file, settings)?;
    let mut haproxy = Command::new("haproxy");
    start(haproxy.arg("-db").arg("-f").arg(&file), &host.namespace, guard)?;
    host.ingress()
}

/// Egress by slirp4netns. The container has no other interface.
pub(in crate::lab::bench) fn slirp4netns(guard: &LabGuard) -> io::Result<BenchLane> {
    let host = ReferenceHost::new()?;
    let container = LoadEndpoint::new(REFERENCE_CONTAINER_IP.into())?;
    let mut slirp = Command::new("slirp4netns");
    // Its window has 64 KiB. At Podman's MTU of 65520, that is two segments, and a stream stalls whenever its receiver
    // falls behind. The default of 1500 is many times slower too.
    slirp.args(["--configure", "--mtu=32000", "--netns-type=path"]);
    slirp.arg(container.namespace.path()).arg("tap0");
    start(&mut slirp, &host.namespace, guard)?;
    ReferenceHost { container, ..host }.egress()
}
