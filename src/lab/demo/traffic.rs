//! Steady traffic in the lab that `--keep` leaves up, so that `top`, `flows` and the web UI have something to show.

use std::net::IpAddr;
use std::thread;
use std::time::Duration;

use super::sockets::{self, DemoServer};
use super::topology::{BACKUP, CHAT, CHECKOUT, DB, LEDGER, MAILER, ORDERS, PROXY, WEB_1, WEB_2, WEB_3, WEBSITE};
use super::world::DemoLab;
use crate::host::sandbox::netns::Namespace;

/// The pause between two connections of a client.
const DEMO_CALL_INTERVAL: Duration = Duration::from_millis(500);

/// Starts steady background traffic in the demo's lab, so that `top`, `flows` and the web UI have something to show.
/// The clients keep connecting until the process exits. The returned servers stop when they are dropped.
pub(super) fn start(world: &DemoLab) -> anyhow::Result<Vec<DemoServer>> {
    let mut servers = Vec::new();
    // Each server answers every connection with this many kilobytes.
    for (server, kilobytes) in [(&WEB_1, 40), (&WEB_2, 40), (&WEB_3, 40), (&DB, 60), (&BACKUP, 400), (&LEDGER, 30)] {
        servers.push(DemoServer::start(world.sandbox(server)?, server.ips[0], move |_| "x".repeat(kilobytes * 1000))?);
    }

    // Calls between containers. chat is on another network than db, so its calls fail.
    for (client, server) in [(&ORDERS, &DB), (&MAILER, &DB), (&DB, &BACKUP), (&CHECKOUT, &LEDGER), (&CHAT, &DB)] {
        keep_calling(world.sandbox(client)?, server.ips[0])?;
    }

    // Calls to the service's virtual IP.
    let proxy = world.sandbox(&PROXY)?;
    let vip = sockets::resolve(proxy, WEBSITE.service.unwrap_or_default())?;
    keep_calling(proxy, vip)?;

    // Egress from orders, and ingress at every host.
    if let Some(outside) = world.outside() {
        servers.push(DemoServer::start(&outside.namespace, outside.vtep, |_| "x".repeat(10_000))?);
        keep_calling(world.sandbox(&ORDERS)?, outside.vtep)?;
        for host in &world.hosts {
            keep_calling(&outside.namespace, host.site.vtep)?;
        }
    }
    Ok(servers)
}

fn keep_calling(client: &Namespace, server: IpAddr) -> anyhow::Result<()> {
    let client = client.try_clone()?;
    thread::spawn(move || {
        loop {
            // Whoever explores the lab may cut this path and mend it again, so no failure is final.
            if sockets::connect_while(&client, server, pause_and_go_on).is_err() {
                thread::sleep(DEMO_CALL_INTERVAL);
            }
        }
    });
    Ok(())
}

fn pause_and_go_on() -> bool {
    thread::sleep(DEMO_CALL_INTERVAL);
    true
}
