//! The demo step that creates a network and attaches its containers.

use super::report::{DemoReport, time};
use super::topology::{self, BACKEND, DB, DEMO_HOSTS, DemoContainer, DemoNetwork, WEB_2, ip_flags};
use super::world::DemoLab;

/// Makes a network, attaches its containers, and waits until all hosts know.
pub(super) fn create(
    world: &DemoLab,
    report: &mut DemoReport,
    segment: &'static DemoNetwork,
    title: &str,
) -> anyhow::Result<()> {
    report.step(title);
    create_network(world, report, segment)?;
    if let Some(name) = segment.service {
        create_service(world, report, segment, name)?;
    }

    for container in topology::containers_on(segment) {
        attach(world, report, container)?;
    }
    for container in topology::containers_on(segment) {
        let known = world.await_known(container).map(time);
        report.check(format_args!("all hosts know where {} is", container.name), known);
    }
    Ok(())
}

/// Creates the network on the first host, and waits until all hosts have it.
fn create_network(world: &DemoLab, report: &mut DemoReport, segment: &DemoNetwork) -> anyhow::Result<()> {
    let first = &world.hosts[0];
    let subnets: String = segment.subnets.iter().map(|subnet| format!(" --subnet {subnet}")).collect();
    let options = if segment.encrypted { " --opt encrypted" } else { "" };
    report
        .featured_if(segment.name == BACKEND.name)
        .command(&first.name, format_args!("vxmesh network create {}{subnets}{options}", segment.name));

    let networks_before = world.hosts[1].status()?.networks;
    let network = world.create_network(first, segment)?;
    for host in &world.hosts {
        host.await_status(|status| status.networks > networks_before)?;
        report.check(
            format_args!("{} has {}", host.name, segment.name),
            anyhow::Ok(format_args!("VNI {}, MTU {}", network.vni.get(), network.mtu)),
        );
    }
    Ok(())
}

/// Creates the service on the first host, and waits until all hosts have it.
fn create_service(world: &DemoLab, report: &mut DemoReport, segment: &DemoNetwork, name: &str) -> anyhow::Result<()> {
    let first = &world.hosts[0];
    report.featured().command(&first.name, format_args!("vxmesh service create {name} --network {}", segment.name));
    let vip = first.serve(name, segment.name, Vec::new());
    report.check(format_args!("{name} has a virtual IP"), vip);

    for host in &world.hosts {
        host.await_status(|status| status.services == 1)?;
    }
    Ok(())
}

fn attach(world: &DemoLab, report: &mut DemoReport, container: &DemoContainer) -> anyhow::Result<()> {
    let service = container.service().map(|name| format!(" --service {name}")).unwrap_or_default();
    report.featured_if([DB.name, WEB_2.name].contains(&container.name)).command(
        DEMO_HOSTS[container.host],
        format_args!(
            "vxmesh attach {} --netns {} {}{}",
            container.network.name,
            container.name,
            ip_flags(container.ips),
            service
        ),
    );

    let endpoint = world.attach(container)?;
    report.check(
        format_args!("{} has eth0", container.name),
        anyhow::Ok(format_args!("{}, MAC {}", container.ips[0], endpoint.mac)),
    );
    Ok(())
}
