//! Lab hosts: each is a network namespace with a real daemon as a child process.

use std::fs::{self, File};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use nix::sys::signal::Signal;

use super::cleanup::{LabGuard, until};
use super::underlay::UnderlaySite;
use crate::api::{Cluster, ClusterJoin, Published, ServiceCreate, Status, Token};
use crate::client::Client;

/// For a daemon to start, exit or reach a status, on a busy machine.
const LAB_DAEMON_TIMEOUT: Duration = Duration::from_secs(10);

/// A host and its daemon.
#[derive(Debug)]
pub struct LabHost {
    /// The host's name in the cluster.
    pub name: String,
    /// The host's place in the underlay.
    pub site: UnderlaySite,
    /// Additional flags for the daemon, from its next start on.
    pub flags: Vec<String>,
    /// A client for the daemon's API.
    pub api: Client,
    guard: LabGuard,
    directory: PathBuf,
    pid: Option<u32>,
}

impl LabHost {
    /// A host whose daemon has not been started.
    pub fn new(name: &str, site: UnderlaySite, guard: &LabGuard) -> anyhow::Result<LabHost> {
        let directory = guard.directory().join(name);
        fs::create_dir(&directory)?;
        Ok(LabHost {
            name: name.to_owned(),
            site,
            flags: Vec::new(),
            api: Client::new(directory.join("vxmesh.sock"))?,
            guard: guard.clone(),
            directory,
            pid: None,
        })
    }

    /// The daemon's API socket.
    pub fn socket(&self) -> PathBuf {
        self.directory.join("vxmesh.sock")
    }

    /// The path of the daemon's log.
    pub(crate) fn log_path(&self) -> PathBuf {
        self.directory.join("log")
    }

    /// Starts the daemon, and waits until it answers. Returns how long that took. The data directory of an earlier
    /// start is kept. The daemon is killed when the calling thread exits.
    pub fn start(&mut self) -> anyhow::Result<Duration> {
        let start = Instant::now();
        let mut daemon = self.daemon_command()?;
        let spawned = self.guard.spawn(&mut daemon, self.site.namespace.as_fd());
        let pid = spawned.with_context(|| format!("cannot start the daemon on {}", self.name))?;
        self.pid = Some(pid);

        // Poll until the daemon answers, or has exited.
        let outcome = until(LAB_DAEMON_TIMEOUT, || match self.guard.ended(pid) {
            Ok(None) => self.status().ok().map(|_| Ok(())),
            Ok(Some(status)) => Some(Err(status.to_string())),
            Err(e) => Some(Err(e.to_string())),
        });
        match outcome {
            Some(Ok(())) => Ok(start.elapsed()),
            Some(Err(end)) => bail!("the daemon on {} exited during startup: {end}", self.name),
            None => bail!("the daemon on {} does not answer", self.name),
        }
    }

    /// The daemon's command line, with its output appended to the log.
    fn daemon_command(&self) -> anyhow::Result<Command> {
        let log = File::options().create(true).append(true).open(self.log_path())?;

        let mut daemon = Command::new(&self.guard.binary);
        daemon.arg0("vxmesh").arg("daemon").args(["--name", &self.name]);
        // A hidden host refuses --advertise.
        if !self.flags.iter().any(|flag| flag == "--behind-nat") {
            daemon.arg(format!("--advertise={}", self.site.vtep));
        }
        daemon.arg("--data-dir").arg(self.directory.join("data"));
        daemon.arg("--socket").arg(self.socket());
        daemon.args(&self.flags);

        daemon.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        Ok(daemon)
    }

    /// Sends SIGKILL, to simulate a crash.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        self.end(Signal::SIGKILL).map(drop)
    }

    /// Sends SIGTERM. Fails unless the daemon exits with status 0.
    pub fn terminate(&mut self) -> anyhow::Result<()> {
        match self.end(Signal::SIGTERM)? {
            status if status.success() => Ok(()),
            status => bail!("the daemon on {} exited with {status}", self.name),
        }
    }

    /// The daemon's status.
    pub fn status(&self) -> anyhow::Result<Status> {
        Ok(self.api.status()?.details.status)
    }

    /// Joins the cluster of `member`.
    pub fn join(&self, member: &LabHost) -> anyhow::Result<()> {
        let token: Token = member.api.get("/v1/cluster/token")?;
        let join = ClusterJoin { token: token.token, hosts: vec![token.address.to_string()] };
        let _: Cluster = self.api.post("/v1/cluster/join", &join)?;
        Ok(())
    }

    /// Waits until `wish` accepts the daemon's status.
    pub(crate) fn await_status(&self, wish: impl Fn(&Status) -> bool) -> anyhow::Result<Status> {
        let seen = until(LAB_DAEMON_TIMEOUT, || self.status().ok().filter(&wish));
        seen.with_context(|| format!("timed out waiting for the expected status of {}", self.name))
    }

    /// The daemon's PID, once started and until it is stopped.
    pub fn pid(&self) -> Option<u32> {
        self.pid
    }

    /// Creates a service, and returns its virtual IP.
    pub fn serve(&self, name: &str, network: &str, published: Vec<Published>) -> anyhow::Result<IpAddr> {
        let name = name.to_owned();
        let networks = vec![network.to_owned()];
        let create = ServiceCreate { name, networks, published, ..ServiceCreate::default() };
        let service = self.api.create_service(&create.into())?.service;
        let vip = service.networks.iter().flat_map(|n| &n.vips).next();
        vip.copied().context("the service has no virtual IP")
    }

    /// The last lines of the daemon's log.
    pub(crate) fn log_tail(&self, lines: usize) -> Vec<String> {
        let log = fs::read(self.log_path()).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let skip = log.lines().count().saturating_sub(lines);
        log.lines().skip(skip).map(str::to_owned).collect()
    }

    fn end(&mut self, signal: Signal) -> anyhow::Result<ExitStatus> {
        let pid = self.pid.take().with_context(|| format!("{} has no daemon", self.name))?;
        Ok(self.guard.end(pid, signal, LAB_DAEMON_TIMEOUT)?)
    }
}
