//! The demo step for a service: load balancing over a virtual IP, and connection draining.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::ensure;

use super::network::create;
use super::report::DemoReport;
use super::sockets::{self, DEMO_SERVER_PORT, DemoServer};
use super::topology::{DEMO_HOSTS, PROXY, WEB_1, WEB_2, WEB_3, WEBSITE};
use super::world::DemoLab;
use crate::host::sandbox::netns::Namespace;

/// Number of connections to the service.
const DEMO_CONNECTIONS: usize = 60;

/// The demo's step about services: shows that a virtual IP balances connections over three backends, web-1 to web-3,
/// and that one of them can be detached without any connection failing.
pub(super) fn play(world: &DemoLab, report: &mut DemoReport) -> anyhow::Result<()> {
    // Create the network website, with its service and its containers.
    create(world, report, &WEBSITE, "A service: one name, one virtual IP, three load-balanced backends")?;
    let _backends = start_backends(world)?;

    let name = WEBSITE.service.unwrap_or_default();
    let proxy = world.sandbox(&PROXY)?;
    report.command(PROXY.name, format_args!("dig +short {name}"));
    let vip = sockets::resolve(proxy, name)?;
    report.check(format_args!("proxy resolves {name}"), anyhow::Ok(vip));

    let calls = format!("for i in $(seq {DEMO_CONNECTIONS}); do nc {name} {DEMO_SERVER_PORT}; done");
    report.featured().command(PROXY.name, calls);
    let answers = sockets::connect_while(proxy, vip, times(DEMO_CONNECTIONS));
    report.featured().check("all three servers answer", answered_by(answers, &["web-1", "web-2", "web-3"]));

    detach_web_2_under_load(world, report, proxy, vip);
    let answers = sockets::connect_while(proxy, vip, times(DEMO_CONNECTIONS));
    report.check("the other two take its traffic", answered_by(answers, &["web-1", "web-3"]));

    // Attach web-2 again, since the demo's next step needs all three backends.
    world.attach(&WEB_2)?;
    world.await_known(&WEB_2)?;
    Ok(())
}

/// Starts a server in each backend, which answers with that backend's name.
fn start_backends(world: &DemoLab) -> anyhow::Result<Vec<DemoServer>> {
    let mut backends = Vec::new();
    for web in [&WEB_1, &WEB_2, &WEB_3] {
        let name = web.name;
        backends.push(DemoServer::start(world.sandbox(web)?, web.ips[0], move |_| name.to_owned())?);
    }
    Ok(backends)
}

/// Detaches a backend while `proxy` keeps connecting to the service, and checks that no connection fails.
fn detach_web_2_under_load(world: &DemoLab, report: &mut DemoReport, proxy: &Namespace, vip: IpAddr) {
    report.command(DEMO_HOSTS[WEB_2.host], format_args!("vxmesh detach {}", WEB_2.name));
    let stop = AtomicBool::new(false);
    // Connect at least once, even if the detach is over before the calling thread gets a CPU.
    let mut is_first = times(1);
    let goes_on = || is_first() || !stop.load(Ordering::Relaxed);
    let (detached, answers) = thread::scope(|scope| {
        let calling = scope.spawn(|| sockets::connect_while(proxy, vip, goes_on));
        let detached = world.detach(&WEB_2);
        stop.store(true, Ordering::Relaxed);
        (detached, calling.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    });
    report.check("web-2 is drained and detached", detached.map(|()| "its flows have ended"));
    // With an empty list, it does not matter which backends have answered.
    report.check("no connection fails during the drain", answered_by(answers, &[]));
}

/// Returns `true` this many times.
fn times(count: usize) -> impl FnMut() -> bool {
    let mut left = 0..count;
    move || left.next().is_some()
}

/// Checks that exactly these servers have answered. Without names, any servers will do.
fn answered_by(answers: io::Result<BTreeMap<String, usize>>, who: &[&str]) -> anyhow::Result<String> {
    let answers = answers?;
    let text: Vec<String> = answers.iter().map(|(name, n)| format!("{name}: {n}")).collect();
    let right = who.is_empty() || answers.keys().map(String::as_str).eq(who.iter().copied());
    ensure!(right && !answers.is_empty(), "answered: {}", text.join(", "));
    Ok(text.join(", "))
}
