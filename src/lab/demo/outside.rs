//! The demo step for egress (container to outside), ingress (outside to a published port), and host to container.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, ensure};

use super::calls::{self, PORT, Server};
use super::cast::{DB_1, GREEN, HOSTS, PAGE_1, PAGE_2, PAGE_3, WEB_1};
use super::report::Checks;
use super::world::World;
use crate::api::{Protocol, Published, Service, ServiceUpdate};
use crate::host::netns::Namespace;
use crate::lab::custody::until;

/// How long a host may take to open a port that another host has published.
const PATIENCE: Duration = Duration::from_secs(10);

pub(super) fn play(world: &World, report: &mut Checks) -> anyhow::Result<()> {
    report.step("Egress, published ports, and access from the host");
    let Some(outside) = world.outside() else {
        report.remark("left out: all hosts share one namespace, so there is no external host");
        return Ok(());
    };
    let (client, at) = (&*outside.namespace, outside.vtep);
    let _server = Server::start(client, at, |caller| caller.to_string())?;
    let host = world.host_of(&WEB_1).site.vtep;
    report.check("web-1 egress: the server sees host-a", sees(world.sandbox(&WEB_1)?, at, host));

    publish(world, report)?;
    let _servers = [&PAGE_1, &PAGE_2, &PAGE_3]
        .iter()
        .map(|page| {
            let sandbox = world.sandbox(page)?;
            Ok(Server::start(sandbox, page.ips[0], |caller| caller.to_string())?)
        })
        .collect::<anyhow::Result<Vec<Server>>>()?;
    for host in &world.hosts {
        let called = until(PATIENCE, || sees(client, host.site.vtep, at).ok());
        report.check(
            format_args!("ingress at {} keeps the client's IP", host.name),
            called.context("the backend does not see the client's address"),
        );
    }

    let _server = Server::start(world.sandbox(&DB_1)?, DB_1.ips[0], |caller| caller.to_string())?;
    let gateway = DB_1.network.gateways[0];
    report.check(
        "host-a to db-1, which sees its gateway",
        sees(&world.host_of(&WEB_1).site.namespace, DB_1.ips[0], gateway),
    );
    Ok(())
}

fn publish(world: &World, report: &mut Checks) -> anyhow::Result<()> {
    let name = GREEN.service.unwrap_or_default();
    report.command(HOSTS[0], format_args!("vxmesh service update {name} --publish-add {PORT}:{PORT}"));
    let port = Published::new(Some(PORT), PORT, Protocol::Tcp);
    let update = ServiceUpdate { published_add: vec![port], ..ServiceUpdate::default() };
    let _: Service = world.hosts[0].api.post(&format!("/v1/services/{name}/update"), &update)?;
    Ok(())
}

/// Connects to a server, and checks the client address that it has seen.
fn sees(from: &Namespace, to: IpAddr, expected: IpAddr) -> anyhow::Result<String> {
    let mut first = true;
    let answers: io::Result<BTreeMap<String, usize>> = calls::calls(from, to, move || std::mem::take(&mut first));
    let seen = answers?.into_keys().next().unwrap_or_default();
    ensure!(seen == expected.to_string(), "the server sees {seen:?}");
    Ok(seen)
}
