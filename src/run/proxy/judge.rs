//! Judges the servers of proxy requests. The daemon decides, as for `vxmesh policy check`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::bail;
use vxmesh_datapath::core::policy::ANY_PUBLIC_ADDRESS;
use vxmesh_datapath::wire::http_proxy::Authority;

use crate::api::{Action, PolicyDecision};
use crate::run::endpoint::CommandEndpoint;
use crate::run::hosts_file::HostsFile;

/// Behind a proxy, the host's resolver often ignores outside names, and each new site waits this long.
const QUICK_LOOKUP_TIMEOUT_MS: u64 = 400;
const VERDICT_LIFETIME: Duration = Duration::from_secs(60);
const MAX_CACHED_VERDICTS: usize = 1024;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::run) enum ProxyVerdict {
    Allowed,
    /// No rule allows the server. `reason` is the daemon's.
    NotAllowed {
        reason: String,
    },
    /// By the `deny` with this target.
    Denied(String),
    /// For a reason that no rule changes.
    Closed(String),
}

/// What the summary needs to know.
#[derive(Clone, Debug)]
pub(in crate::run) struct ProxyReport {
    pub(in crate::run) server: Authority,
    /// The address that was judged, if the server has one here.
    pub(in crate::run) address: Option<IpAddr>,
    pub(in crate::run) verdict: ProxyVerdict,
}

struct CachedVerdict {
    report: ProxyReport,
    expires: Instant,
}

pub(in crate::run) struct ProxyJudge {
    endpoint: Arc<CommandEndpoint>,
    hosts: Arc<HostsFile>,
    cache: Mutex<BTreeMap<Authority, CachedVerdict>>,
    reports: SyncSender<ProxyReport>,
}

impl ProxyJudge {
    pub(in crate::run) fn new(
        endpoint: Arc<CommandEndpoint>,
        hosts: Arc<HostsFile>,
        reports: SyncSender<ProxyReport>,
    ) -> ProxyJudge {
        ProxyJudge { endpoint, hosts, cache: Mutex::default(), reports }
    }

    /// Whether the command may call a server. Reports the call.
    pub(super) fn admit(&self, server: &Authority) -> bool {
        let report = self.judge(server);
        let is_allowed = report.verdict == ProxyVerdict::Allowed;
        _ = self.reports.send(report);
        is_allowed
    }

    /// Reports a call that fails whatever the rules say.
    pub(super) fn report_closed(&self, server: &Authority, reason: String) {
        let verdict = ProxyVerdict::Closed(reason);
        _ = self.reports.send(ProxyReport { server: server.clone(), address: None, verdict });
    }

    /// Whether only its name opens a server, so that the name in TLS or HTTP must be checked.
    pub(super) fn needs_name(&self, server: &Authority) -> bool {
        let report = self.judge(server);
        let address = report.address.unwrap_or(ANY_PUBLIC_ADDRESS);
        self.judge(&Authority { host: address.to_string(), port: server.port }).verdict != ProxyVerdict::Allowed
    }

    fn judge(&self, server: &Authority) -> ProxyReport {
        if let Some(cached) = self.cache().get(server).filter(|cached| Instant::now() < cached.expires) {
            return cached.report.clone();
        }

        let decision = match self.target_of(server).and_then(|target| self.ask_daemon(&target)) {
            Ok(decision) => decision,
            // Not cached, since the daemon may only be restarting.
            Err(error) => {
                let verdict = ProxyVerdict::Closed(format!("{error:#}"));
                return ProxyReport { server: server.clone(), address: None, verdict };
            }
        };
        let report = ProxyReport { server: server.clone(), address: decision.address, verdict: verdict_of(decision) };

        let mut cache = self.cache();
        if cache.len() >= MAX_CACHED_VERDICTS {
            cache.clear();
        }
        let expires = Instant::now() + VERDICT_LIFETIME;
        cache.insert(server.clone(), CachedVerdict { report: report.clone(), expires });
        report
    }

    /// Waits for a slow resolver only if the server would be refused without it, as under a rule `DOMAIN@SUBNET`.
    fn ask_daemon(&self, target: &str) -> anyhow::Result<PolicyDecision> {
        let quick = self.endpoint.check(target, Some(QUICK_LOOKUP_TIMEOUT_MS))?;
        if quick.allowed || quick.address.is_some() { Ok(quick) } else { self.endpoint.check(target, None) }
    }

    /// The server as rules write it.
    fn target_of(&self, server: &Authority) -> anyhow::Result<String> {
        let Authority { host, port } = server;
        let address = host.parse::<IpAddr>().ok();
        let last_label = host.rsplit('.').next().unwrap_or_default();
        if last_label == "localhost" || address.is_some_and(|ip| ip.is_loopback()) {
            bail!("a request through the proxy would reach the proxy's own localhost: add {host} to $no_proxy");
        }
        if address.is_some() {
            return Ok(server.to_string());
        }
        // inet_aton(3) reads 0x7f.0x1 as 127.0.0.1.
        if last_label.starts_with(|c: char| c.is_ascii_digit()) {
            bail!("the proxy may interpret this name as an address: write the address in its usual form");
        }

        if host.contains('.') {
            return Ok(server.to_string());
        }
        match self.hosts.addresses_of(host).next() {
            Some(address) => Ok(Authority { host: address.to_string(), port: *port }.to_string()),
            None => bail!("only the proxy can resolve this name: use the full domain name, or add it to $no_proxy"),
        }
    }

    fn cache(&self) -> MutexGuard<'_, BTreeMap<Authority, CachedVerdict>> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn verdict_of(decision: PolicyDecision) -> ProxyVerdict {
    match decision.rule {
        _ if decision.allowed => ProxyVerdict::Allowed,
        Some(rule) if rule.action == Action::Deny => ProxyVerdict::Denied(rule.target),
        _ => {
            // The sentence begins with the endpoint's id.
            let reason = decision.reason.split_once(": ").map_or(&*decision.reason, |(_, reason)| reason);
            ProxyVerdict::NotAllowed { reason: reason.to_owned() }
        }
    }
}
