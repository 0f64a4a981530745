//! What `vxmesh run` does for the command's network besides the endpoint: forwarded ports, the proxy, and refusals.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::net::TcpListener;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use anyhow::Context;
use clap::Args;

use super::advice::Advisor;
use super::endpoint::CommandEndpoint;
use super::follower::{RefusalFollower, RefusalSources};
use super::host_ports::{ForwardedPorts, port_range};
use super::hosts_file::HostsFile;
use super::localhost_watch::LocalhostWatch;
use super::proxy::{self, OuterProxy, ProxyJudge, ProxyReport};
use super::refusal_log::RefusalLog;
use super::relay::{LOCALHOST, Relays};
use super::relayed_connection::{CommandRole, RelayedConnection};
use super::rules::{CommandRules, allows_own_name, written_rules};
use super::short_names;
use super::summary::RefusalTally;
use crate::api::{self, RuleSpec};
use crate::client::Client;
use crate::host::os::stderr;
use crate::host::sandbox::netns::Namespace;

/// Beyond this many requests between two turns of the follower, the proxy waits.
const MAX_WAITING_PROXY_REPORTS: usize = 4096;

#[derive(Debug, Args)]
pub(super) struct NetworkArgs {
    /// Let the command reach this TCP port or range of the host's localhost; repeat for more
    #[arg(long, value_name = "PORT", value_delimiter = ',', value_parser = port_range)]
    host_port: Vec<RangeInclusive<u16>>,
    /// Let the host's localhost reach this TCP port or range of the command's; repeat for more
    #[arg(long, value_name = "PORT", value_delimiter = ',', value_parser = port_range)]
    publish: Vec<RangeInclusive<u16>>,
    /// Append each new refusal to this file as a line of JSON, while the command runs; - is stderr
    #[arg(long, value_name = "FILE")]
    log: Option<PathBuf>,
}

impl NetworkArgs {
    pub(super) fn has_ports(&self) -> bool {
        !self.host_port.is_empty() || !self.publish.is_empty()
    }
}

pub(super) struct CommandNetwork {
    pub(super) rules: CommandRules,
    pub(super) relays: Relays,
    /// The command's /etc/hosts, if it differs from the host's.
    pub(super) hosts_copy: Option<String>,
    hosts: Arc<HostsFile>,
    unresolved_names: BTreeSet<String>,
    /// `--network`: the command is on a network of the host's daemon.
    is_on_network: bool,
    ports: ForwardedPorts,
    proxies: Vec<Arc<OuterProxy>>,
    /// In the order of `proxies`.
    proxy_listeners: Vec<TcpListener>,
    log: Option<RefusalLog>,
}

impl CommandNetwork {
    /// Prepares the command's network on the host's side, so that bad input fails before anything is started: parses
    /// the rules and the proxy variables, binds the published ports, and opens the log. `is_on_network` stands for
    /// `--network`.
    ///
    /// It starts no thread, since only a single-threaded process can enter a new user namespace afterwards.
    pub(super) fn prepare(
        arguments: &NetworkArgs,
        rules: Vec<RuleSpec>,
        is_on_network: bool,
    ) -> anyhow::Result<CommandNetwork> {
        let mut hosts = HostsFile::read().unwrap_or_else(|error| {
            stderr::report("warning", &[format!("cannot read /etc/hosts, so no rule opens its names: {error}")]);
            HostsFile::default()
        });
        let written = written_rules(&rules).map_err(anyhow::Error::msg)?;

        // On a network, a name without a dot means a container. Otherwise the host resolves it now, and the command
        // finds it in its copy of /etc/hosts.
        let unresolved_names = if is_on_network { BTreeSet::new() } else { short_names::resolve(&written, &mut hosts) };
        let hosts_copy = hosts.copy_for_command(&|entry| written.iter().any(|rule| allows_own_name(rule, entry)));

        let rules = CommandRules::new(rules, &hosts).map_err(anyhow::Error::msg)?;
        let proxies = OuterProxy::of_environment()?;

        let mut host_ports = rules.host_ports();
        host_ports.extend(arguments.host_port.iter().cloned().flatten());
        let ports = ForwardedPorts::bind(host_ports, arguments.publish.iter().cloned().flatten().collect())?;
        let log = arguments.log.as_deref().map(RefusalLog::open).transpose()?;

        Ok(CommandNetwork {
            rules,
            relays: Relays::default(),
            hosts_copy,
            hosts: Arc::new(hosts),
            unresolved_names,
            is_on_network,
            ports,
            proxies: proxies.into_iter().map(Arc::new).collect(),
            proxy_listeners: Vec::new(),
            log,
        })
    }

    /// Opens the ports at the command's localhost. Returns the variables that lead the command to its proxies.
    pub(super) fn open_localhost_ports(
        &mut self,
        namespace: &Namespace,
    ) -> anyhow::Result<Vec<(&'static str, String)>> {
        self.ports.serve(namespace, &mut self.relays)?;

        let mut environment = Vec::new();
        for proxy in &self.proxies {
            let listener = namespace.run_io(|| self.bind_unpublished_port()).context("cannot listen for the proxy")?;
            let url = proxy.url_for_command(listener.local_addr()?);
            environment.extend(proxy.variables.iter().map(|variable| (*variable, url.clone())));
            self.proxy_listeners.push(listener);
        }
        Ok(environment)
    }

    /// The command will need the published ports for its own servers.
    fn bind_unpublished_port(&self) -> std::io::Result<TcpListener> {
        let mut rejected = Vec::new();
        loop {
            let listener = TcpListener::bind((LOCALHOST[0], 0))?;
            if !self.ports.published.contains(&listener.local_addr()?.port()) {
                return Ok(listener);
            }
            rejected.push(listener);
        }
    }

    /// Starts the network services for the command that `run` has sandboxed: the HTTP proxies at its localhost, and the
    /// collection of refused connections for the final summary. Warns if the command can bypass its firewall rules.
    /// Call this when the command's interface (`endpoint`) has its rules, and before the command starts.
    ///
    /// `is_learning` stands for `--learn`.
    pub(super) fn start_network_services(
        &mut self,
        namespace: &Namespace,
        client: &Client,
        endpoint: &api::Endpoint,
        is_learning: bool,
    ) -> anyhow::Result<RefusalFollower> {
        let client = Client::new(client.socket().to_owned())?;
        let endpoint = Arc::new(CommandEndpoint { client, id: endpoint.id.clone() });

        let mut warnings = self.proxy_bypass_warnings();
        let static_hosts = self.static_hosts_for_domain_rules();
        if let Err(error) = endpoint.register_static_hosts(&static_hosts) {
            warnings.push(format!("rules by domain do not hold for the names in /etc/hosts: {error:#}"));
        }
        warnings.dedup();
        stderr::report("warning", &warnings);

        // Refusals come from three sources: the daemon, the proxies, and the TCP resets for closed ports of the
        // command's own localhost, which the daemon never sees.
        let proxy_reports = self.serve_proxies(&endpoint)?;
        let localhost = LocalhostWatch::start(namespace)?;

        // The advisor words the remedy for each refused connection.
        let advisor = Advisor {
            endpoint,
            hosts: self.hosts.clone(),
            proxies: self.proxies.clone(),
            unresolved_names: self.unresolved_names.clone(),
            is_learning,
            is_on_network: self.is_on_network,
            has_allowlist: OnceCell::new(),
            resolv_conf: OnceCell::new(),
        };
        Ok(RefusalFollower::start(RefusalSources {
            advisor,
            proxy_reports,
            localhost,
            published: self.ports.published.clone(),
            static_hosts,
            tally: RefusalTally::new(self.log.take()),
        })?)
    }

    /// A warning for each proxy of the user's environment that the command can reach directly, around its rules.
    fn proxy_bypass_warnings(&self) -> Vec<String> {
        self.proxies.iter().filter_map(|proxy| proxy.warning(&self.rules, &self.ports.of_host)).collect()
    }

    /// The daemon learns the addresses for rules by domain from DNS answers, so it must be told of the names in
    /// /etc/hosts. Returns these, or none if there can be no such rule.
    fn static_hosts_for_domain_rules(&self) -> api::StaticHosts {
        // With `--network`, the network may have such rules even if the command has none.
        let has_domains = self.is_on_network || self.rules.rules.iter().any(|rule| rule.target.peer.is_domain());
        if has_domains { self.hosts.domains() } else { api::StaticHosts::default() }
    }

    /// Serves an HTTP proxy at the command's localhost for each proxy of the user's environment, such as
    /// `$https_proxy`. It checks each request against the rules, and chains the allowed ones to the user's proxy.
    /// Returns the channel with the verdicts.
    fn serve_proxies(&mut self, endpoint: &Arc<CommandEndpoint>) -> anyhow::Result<mpsc::Receiver<ProxyReport>> {
        let (sender, reports) = mpsc::sync_channel(MAX_WAITING_PROXY_REPORTS);
        let judge = Arc::new(ProxyJudge::new(endpoint.clone(), self.hosts.clone(), sender));
        for (listener, users_proxy) in self.proxy_listeners.drain(..).zip(self.proxies.iter().cloned()) {
            let judge = judge.clone();
            let handler = move |connection: &RelayedConnection| proxy::serve(connection, &users_proxy, &judge);
            self.relays.serve(vec![listener], CommandRole::Client, Arc::new(handler))?;
        }
        Ok(reports)
    }
}
