//! Each periodic job of the daemon is a problem while it fails or hangs.

use crate::daemon::cluster::driver::{self, ControlSockets};
use crate::daemon::lifecycle::{address, jobs};
use crate::daemon::monitor::supervisor::testing::JobFault;

#[tokio::test]
#[ignore = "takes seconds"]
async fn status_names_each_job_that_fails_or_hangs() {
    let dir = tempfile::tempdir().unwrap();
    let (control, events) = super::control(dir.path());
    let gossip_driver = tokio::spawn(driver::run(control.clone(), ControlSockets::default()));
    tokio::spawn(address::run(control.clone(), gossip_driver));
    jobs::start_gossip_jobs(&control).unwrap();
    jobs::start(&control, events).unwrap();
    tokio::task::yield_now().await;
    let supervisor = &control.supervisor;
    let named = || control.status().problems.into_iter().map(|problem| problem.object.unwrap()).collect();
    let (all, mut watched) = (supervisor.watched_for(JobFault::Fails), supervisor.watched_for(JobFault::Hangs));
    let opted_out = Vec::from_iter(all.iter().copied().filter(|job| !watched.contains(job)));
    let expected = ["absence", "clock", "counters", "diagnosis", "problems", "ranges", "rejoin", "survey", "workers"];
    assert_eq!(opted_out, expected);
    // `status` names ten problems of a code, and a hanging disk in place of the other jobs.
    watched.retain(|job| *job != "state");
    for jobs in all.chunks(10) {
        supervisor.check_named(JobFault::Fails, jobs, named).await;
    }
    for jobs in watched.chunks(10).chain([&["state"][..]]) {
        supervisor.check_named(JobFault::Hangs, jobs, named).await;
    }
    supervisor.stop().await;
}
