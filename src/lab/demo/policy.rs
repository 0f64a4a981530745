//! The demo step for policy: a rule refuses a connection, and says so.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};

use super::report::{DemoReport, time};
use super::sockets::{self, DEMO_SERVER_PORT, DemoServer};
use super::topology::{DB_1, DB_2, DEMO_HOSTS, DemoContainer, WEB_2};
use super::world::DemoLab;
use crate::api::{Action, Direction, PolicyChange, PolicyChanged, PolicyCheck, PolicyDecision, RuleSpec};

pub(super) fn play(world: &DemoLab, report: &mut DemoReport) -> anyhow::Result<()> {
    report.step("Policy: web-2 may reach db-1, and nothing else");
    let serve = |db: &DemoContainer| anyhow::Ok(DemoServer::start(world.sandbox(db)?, db.ips[0], |_| "hello".into())?);
    let _servers = [serve(&DB_1)?, serve(&DB_2)?];
    let (host, api) = (DEMO_HOSTS[WEB_2.host], &world.host_of(&WEB_2).api);
    let [allowed, other] = [&DB_1, &DB_2].map(|db| format!("{}:{DEMO_SERVER_PORT}", db.name));
    let subject = Some(WEB_2.name.to_owned());

    report.command(host, format_args!("vxmesh policy allow {} {allowed}", WEB_2.name));
    let add = vec![RuleSpec::new(Action::Allow, Direction::Egress, allowed)];
    let _: PolicyChanged =
        api.post("/v1/policy", &PolicyChange { subject: subject.clone(), add, ..Default::default() })?;
    report.check("web-2 connects to db-1", connects(world, &DB_1));
    report.check("web-2 is refused at db-2", is_refused(world, &DB_2));

    report.command(host, format_args!("vxmesh policy check {} {other}", WEB_2.name));
    let check = PolicyCheck { subject: WEB_2.name.to_owned(), target: other, ..PolicyCheck::default() };
    let decision: PolicyDecision = api.post("/v1/policy/check", &check)?;
    ensure!(!decision.allowed, "{}", decision.reason);
    report.remark(decision.reason);

    report.command(host, format_args!("vxmesh policy rm {} --all", WEB_2.name));
    let _: PolicyChanged = api.post("/v1/policy", &PolicyChange { subject, replace: true, ..Default::default() })?;
    report.check("without rules, web-2 connects to db-2", connects(world, &DB_2));
    Ok(())
}

/// Connects once from web-2, and returns how long the server's answer, or the error, has taken.
fn call(world: &DemoLab, to: &DemoContainer) -> anyhow::Result<(std::io::Result<()>, Duration)> {
    let (start, mut first) = (Instant::now(), true);
    let answers = sockets::connect_while(world.sandbox(&WEB_2)?, to.ips[0], move || std::mem::take(&mut first));
    Ok((answers.map(drop), start.elapsed()))
}

fn connects(world: &DemoLab, to: &DemoContainer) -> anyhow::Result<String> {
    let (result, took) = call(world, to)?;
    result.map(|()| time(took)).context("no answer")
}

fn is_refused(world: &DemoLab, to: &DemoContainer) -> anyhow::Result<String> {
    match call(world, to)? {
        (Err(e), took) if e.kind() == ErrorKind::ConnectionRefused => Ok(format!("reset after {}", time(took))),
        (Err(e), _) => bail!("no reset: {e}"),
        (Ok(()), _) => bail!("the server has answered"),
    }
}
