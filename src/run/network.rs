//! What `vxmesh run` does for the command's network besides the endpoint: forwarded ports, the proxy, and refusals.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpListener;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use anyhow::Context;
use clap::Args;
use vxmesh_datapath::core::policy::Target;

use super::advice::Advisor;
use super::endpoint::CommandEndpoint;
use super::follower::{RefusalFollower, RefusalSources};
use super::host_ports::{ForwardedPorts, port_range};
use super::hosts_file::{HostsFile, first_label};
use super::learning::Learner;
use super::localhost_watch::LocalhostWatch;
use super::proxy::{self, OuterProxy, ProxyJudge, ProxyReport};
use super::refusal_log::RefusalLog;
use super::relay::{LOCALHOST, Relays};
use super::relayed_connection::{CommandRole, RelayedConnection};
use super::rules::{CommandRules, allows_own_name, written_rules};
use super::short_names;
use super::summary::RefusalTally;
use super::target_list::{covers_name, exact_name};
use super::verdict::RefusalJudge;
use crate::api::{self, Action, RuleSpec};
use crate::client::Client;
use crate::host::os::stderr;
use crate::host::sandbox::netns::Namespace;

/// Beyond this many requests between two turns of the follower, the proxy waits.
const MAX_WAITING_PROXY_REPORTS: usize = 4096;

#[derive(Debug, Args)]
pub(super) struct NetworkArgs {
    /// Let the command reach this TCP port or range on the host's localhost (repeatable)
    #[arg(long, value_name = "PORT", value_delimiter = ',', value_parser = port_range)]
    host_port: Vec<RangeInclusive<u16>>,
    /// Publish this TCP port or range on the host's localhost (repeatable)
    #[arg(long, value_name = "PORT", value_delimiter = ',', value_parser = port_range)]
    publish: Vec<RangeInclusive<u16>>,
    /// Append each new refusal to this file as a JSON line; - means stderr
    #[arg(long, value_name = "FILE")]
    log: Option<PathBuf>,
}

impl NetworkArgs {
    pub(super) fn has_ports(&self) -> bool {
        !self.host_port.is_empty() || !self.publish.is_empty()
    }
}

/// What the options and the file of `--allow-file` say about the command's connections.
pub(super) struct CommandPolicy {
    pub(super) rules: Vec<RuleSpec>,
    /// With `--learn`: the file's rules. They are not enforced, but the host's ports among them are open.
    pub(super) learned_before: Option<Vec<RuleSpec>>,
    pub(super) ignored: Vec<Target>,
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
    ignored: Vec<Target>,
    learner: Option<Learner>,
}

impl CommandNetwork {
    /// Prepares the command's network on the host's side, so that bad input fails before anything is started: parses
    /// the rules and the proxy variables, binds the published ports, and opens the log. `is_on_network` stands for
    /// `--network`.
    ///
    /// It starts no thread, since only a single-threaded process can enter a new user namespace afterwards.
    pub(super) fn prepare(
        arguments: &NetworkArgs,
        CommandPolicy { rules, learned_before, ignored }: CommandPolicy,
        is_on_network: bool,
    ) -> anyhow::Result<CommandNetwork> {
        let mut hosts = HostsFile::read().unwrap_or_else(|error| {
            stderr::report(
                "warning",
                &[format!("cannot read /etc/hosts, so rules cannot allow the names in it: {error}")],
            );
            HostsFile::default()
        });
        let written = written_rules(&rules).map_err(anyhow::Error::msg)?;
        let listed = written_rules(learned_before.as_deref().unwrap_or_default()).map_err(anyhow::Error::msg)?;

        // On a network, a name without a dot means a container. Otherwise the host resolves it now, and the command
        // finds it in its copy of /etc/hosts.
        let unresolved_names = if is_on_network { BTreeSet::new() } else { short_names::resolve(&written, &mut hosts) };
        let hosts_copy =
            hosts.copy_for_command(&|entry| written.iter().chain(&listed).any(|rule| allows_own_name(rule, entry)));

        let rules = CommandRules::new(rules, &hosts).map_err(anyhow::Error::msg)?;
        let proxies = OuterProxy::of_environment()?;

        let given_ports: BTreeSet<u16> = arguments.host_port.iter().cloned().flatten().collect();
        let mut host_ports = &rules.host_ports() | &given_ports;
        let mut learner = None;
        if let Some(specs) = learned_before {
            let rules = CommandRules::new(specs, &hosts).map_err(anyhow::Error::msg)?;
            host_ports.extend(rules.host_ports());
            learner = Some(Learner::new(listed.into_iter().map(|rule| rule.target).collect(), &rules, given_ports));
        }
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
            ignored,
            learner,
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
            let listener =
                namespace.run_io(|| self.bind_unpublished_port()).context("cannot listen for proxy connections")?;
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
    pub(super) fn start_network_services(
        &mut self,
        namespace: &Namespace,
        client: &Client,
        endpoint: &api::Endpoint,
    ) -> anyhow::Result<RefusalFollower> {
        let client = Client::new(client.socket().to_owned())?;
        let endpoint = Arc::new(CommandEndpoint { client, id: endpoint.id.clone() });
        let judge = RefusalJudge::new(std::mem::take(&mut self.ignored), self.hosts.clone());
        if let Some(learner) = &self.learner {
            endpoint.open_in_addition(learner.listed_on_host.iter().map(Target::to_string).collect())?;
        }

        let mut warnings = self.proxy_bypass_warnings();
        let static_hosts =
            api::StaticHosts { aliases: self.server_name_aliases(&judge), ..self.static_hosts_for_domain_rules() };
        if let Err(error) = endpoint.register_static_hosts(&static_hosts) {
            warnings.push(format!("domain rules do not apply to the names in /etc/hosts: {error:#}"));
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
            is_learning: self.learner.is_some(),
            is_on_network: self.is_on_network,
            judge,
            allowed: OnceCell::new(),
        };
        Ok(RefusalFollower::start(RefusalSources {
            advisor,
            proxy_reports,
            localhost,
            published: self.ports.published.clone(),
            static_hosts,
            tally: RefusalTally::new(self.log.take()),
            learner: self.learner.take(),
        })?)
    }

    /// For a command that has failed: a sentence for each proxy whose password it may have missed.
    pub(super) fn proxy_password_advice(&self) -> Vec<String> {
        self.proxies.iter().filter_map(|proxy| proxy.password_advice()).collect()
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

    /// The short forms by which the C library finds each allowed domain. For `http://mirror`, a client connects to
    /// `mirror.corp.example`, but sends `Host: mirror`.
    ///
    /// A wildcard for a search domain gets none, since any site's name would be a short form of a name below it.
    fn server_name_aliases(&self, judge: &RefusalJudge) -> BTreeMap<String, Vec<String>> {
        let is_covered = |action, name: &str| self.rules.targets(action).any(|target| covers_name(target, name));

        let mut pairs = BTreeSet::new();
        for name in self.rules.targets(Action::Allow).filter_map(exact_name) {
            pairs.extend(judge.stems(name).map(|stem| (name, stem)));
        }
        for entry in self.hosts.entries.iter().filter(|entry| !entry.address.is_loopback()) {
            let label = first_label(&entry.name);
            if is_covered(Action::Allow, &entry.name) && self.hosts.addresses_of(label).any(|ip| ip == entry.address) {
                pairs.insert((entry.name.as_str(), label));
            }
        }

        let mut aliases: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (name, alias) in pairs.into_iter().filter(|(_, alias)| !is_covered(Action::Deny, alias)) {
            aliases.entry(name.to_owned()).or_default().push(alias.to_owned());
        }
        aliases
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
