//! The demo step that creates a network and attaches its containers.

use super::report::{DemoReport, time};
use super::topology::{self, BLUE, DEMO_HOSTS, DemoNetwork, WEB_1, ip_flags};
use super::world::DemoLab;

/// Makes a network, attaches its containers, and waits until all hosts know.
pub(super) fn create(
    world: &DemoLab,
    report: &mut DemoReport,
    segment: &'static DemoNetwork,
    title: &str,
) -> anyhow::Result<()> {
    report.step(title);
    let subnets: String = segment.subnets.iter().map(|s| format!(" --subnet {s}")).collect();
    let first = &world.hosts[0];
    report.featured_if(segment.name == BLUE.name || segment.encrypted).command(
        &first.name,
        format_args!(
            "vxmesh network create {} --vni {}{subnets}{}",
            segment.name,
            segment.vni,
            if segment.encrypted { " --opt encrypted" } else { "" }
        ),
    );
    let before = world.hosts[1].status()?.networks;
    let network = world.create_network(first, segment)?;
    for host in &world.hosts {
        host.await_status(|s| s.networks > before)?;
        report.check(
            format_args!("{} has {}", host.name, segment.name),
            anyhow::Ok(format_args!("VNI {}, MTU {}", network.vni.get(), network.mtu)),
        );
    }
    if let Some(name) = segment.service {
        report.featured().command(&first.name, format_args!("vxmesh service create {name} --network {}", segment.name));
        let vip = first.serve(name, segment.name, Vec::new());
        report.check(format_args!("{name} has a virtual IP"), vip);
        for host in &world.hosts {
            host.await_status(|s| s.services == 1)?;
        }
    }
    let roles = || topology::containers().into_iter().filter(|r| r.network.name == segment.name);
    for role in roles() {
        report.featured_if(role.name == WEB_1.name).command(
            DEMO_HOSTS[role.host],
            format_args!(
                "vxmesh attach {} --netns {} {}{}",
                segment.name,
                role.name,
                ip_flags(role.ips),
                role.service().map(|s| format!(" --service {s}")).unwrap_or_default()
            ),
        );
        let endpoint = world.attach(role)?;
        report.check(
            format_args!("{} has eth0", role.name),
            anyhow::Ok(format_args!("{}, MAC {}", role.ips[0], endpoint.mac)),
        );
    }
    for role in roles() {
        let known = world.await_known(role).map(time);
        report.check(format_args!("all hosts know where {} is", role.name), known);
    }
    Ok(())
}
