//! The demo step for a service: load balancing over a virtual IP, and connection draining.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::ensure;

use super::network::create;
use super::report::DemoReport;
use super::sockets::{self, DemoServer};
use super::topology::{CALLER, DEMO_HOSTS, GREEN, PAGE_1, PAGE_2, PAGE_3};
use super::world::DemoLab;
use crate::host::sandbox::netns::Namespace;

/// Number of connections to the service.
const DEMO_CONNECTIONS: usize = 60;

/// The demo's step about services: shows that a virtual IP balances connections over three backends, page-1 to page-3,
/// and that one of them can be detached without any connection failing.
pub(super) fn play(world: &DemoLab, report: &mut DemoReport) -> anyhow::Result<()> {
    // Create the network green, with its service and its containers.
    create(world, report, &GREEN, "A service: one name, one virtual IP, three load-balanced backends")?;
    let _backends = start_backends(world)?;

    let name = GREEN.service.unwrap_or_default();
    let caller = world.sandbox(&CALLER)?;
    report.command(CALLER.name, format_args!("dig +short {name}"));
    let vip = sockets::resolve(caller, name)?;
    report.check(format_args!("caller resolves {name}"), anyhow::Ok(vip));

    let answers = sockets::connect_while(caller, vip, times(DEMO_CONNECTIONS));
    report.featured().check(
        format_args!("caller connects to {name} at {vip}"),
        answered_by(answers, &["page-1", "page-2", "page-3"]),
    );

    detach_page_2_under_load(world, report, caller, vip);
    let answers = sockets::connect_while(caller, vip, times(DEMO_CONNECTIONS));
    report.check("the other two take its traffic", answered_by(answers, &["page-1", "page-3"]));

    // Attach page-2 again, since the demo's next step needs all three backends.
    world.attach(&PAGE_2)?;
    world.await_known(&PAGE_2)?;
    Ok(())
}

/// Starts a server in each backend, which answers with that backend's name.
fn start_backends(world: &DemoLab) -> anyhow::Result<Vec<DemoServer>> {
    let mut backends = Vec::new();
    for page in [&PAGE_1, &PAGE_2, &PAGE_3] {
        let name = page.name;
        backends.push(DemoServer::start(world.sandbox(page)?, page.ips[0], move |_| name.to_owned())?);
    }
    Ok(backends)
}

/// Detaches a backend while `caller` keeps connecting to the service, and checks that no connection fails.
fn detach_page_2_under_load(world: &DemoLab, report: &mut DemoReport, caller: &Namespace, vip: IpAddr) {
    report.command(DEMO_HOSTS[PAGE_2.host], format_args!("vxmesh detach {}", PAGE_2.name));
    let stop = AtomicBool::new(false);
    // Connect at least once, even if the detach is over before the calling thread gets a CPU.
    let mut is_first = times(1);
    let goes_on = || is_first() || !stop.load(Ordering::Relaxed);
    let (detached, answers) = thread::scope(|scope| {
        let calling = scope.spawn(|| sockets::connect_while(caller, vip, goes_on));
        let detached = world.detach(&PAGE_2);
        stop.store(true, Ordering::Relaxed);
        (detached, calling.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    });
    report.check("page-2 is drained and detached", detached.map(|()| "its flows have ended"));
    // With an empty list, it does not matter which backends have answered.
    report.check("meanwhile no connection fails", answered_by(answers, &[]));
}

/// Returns `true` this many times.
fn times(count: usize) -> impl FnMut() -> bool {
    let mut left = 0..count;
    move || left.next().is_some()
}

/// Checks that exactly these servers have answered. Without names, any servers will do.
fn answered_by(answers: io::Result<BTreeMap<String, usize>>, who: &[&str]) -> anyhow::Result<String> {
    let answers = answers?;
    let text: Vec<String> = answers.iter().map(|(name, n)| format!("{n} by {name}")).collect();
    let right = who.is_empty() || answers.keys().map(String::as_str).eq(who.iter().copied());
    ensure!(right && !answers.is_empty(), "answered: {}", text.join(", "));
    Ok(text.join(", "))
}
