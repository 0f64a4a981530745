//! `vxmesh policy`: allow, deny, ls, rm, check, suggest, presets.

mod flags;
mod suggestions;

use clap::{Args, Subcommand};
use vxmesh_datapath::core::policy::PRESETS;

pub(in crate::cli) use self::flags::RuleFlags;
use crate::api::{self, Action, Direction};
use crate::cli::output::container_names::ContainerNames;
use crate::cli::output::{self, CommandFailures, FormatArg, is_short_id, row};
use crate::client::Client;

const TARGETS_HELP: &str = "\
Subjects:
  web                   a container, service or network; use container:web, service:web or
                        network:web if the name is ambiguous
  team=video            all containers with this label

Targets:
  pypi.org              a domain; '*.github.com' matches all subdomains
  git.corp@10.0.5.0/24  a domain, limited to this subnet, which may be private
  @pypi                 a package registry's domains; see `vxmesh policy presets`
  203.0.113.0/24        an address or subnet; IPv6 with a port: [2001:db8::1]:443
  host:11434            a port on the container's own host; host:self means all ports
  db                    the containers and services with this name or alias
  team=video            the containers with this label
  network:back          all containers on a network
  private, internet     all private or all public addresses outside the subject's network
  any                   everything

  A target may end in ports and a protocol: db:5432, db:8000-8100/tcp, db:80,443, db/icmp.
  A URL matches its host and port.";

/// Manage network policy: allowlists by domain, address, container and label
///
/// Once a subject (a container, service, network or label) has an `allow` rule, all its other outgoing connections are
/// refused. Deny rules override allow rules, and replies are always allowed. Containers also inherit the rules of their
/// service, labels and network. Changes apply immediately on all hosts and close connections that are no longer
/// allowed.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  vxmesh policy allow web pypi.org:443 '*.github.com:443' db:5432
  vxmesh policy deny web private
  vxmesh policy ls web
  vxmesh policy check web https://pypi.org")]
pub(in crate::cli) enum PolicyCommand {
    /// Add allow rules; anything not allowed is refused
    ///
    /// Prints the rules. This command is unrelated to `vxmesh install cni --allow`, which lists the networks that pods
    /// may join.
    #[command(after_help = format!("{TARGETS_HELP}

Examples:
  vxmesh policy allow web pypi.org:443 '*.github.com:443' 203.0.113.0/24:5432
  vxmesh policy allow web db:5432
  vxmesh policy allow --ingress db api:5432
  vxmesh policy allow --dry-run team=video cdn.example.org:443"))]
    Allow(PolicyAddArgs),
    /// Refuse connections, even if other rules allow them
    ///
    /// Denying a domain also blocks QUIC on the same ports, as well as external addresses that the container did not
    /// get from DNS. To exempt an address, add an `allow` rule for it.
    #[command(after_help = format!("{TARGETS_HELP}

Examples:
  vxmesh policy deny web private
  vxmesh policy deny web gist.github.com
  vxmesh policy deny network:agents any:25
  vxmesh policy deny --ingress db team=video"))]
    Deny(PolicyAddArgs),
    /// List rules
    ///
    /// The mode `kept` marks the rules that wait for Compose to bring back a network, or a container of this host.
    #[command(alias = "list")]
    #[command(after_help = "\
Examples:
  vxmesh policy ls
  vxmesh policy ls web --format json")]
    Ls {
        /// Only rules that apply to this container, service, network or label
        subject: Option<String>,
        /// Print only ids
        #[arg(short, long)]
        quiet: bool,
        #[command(flatten)]
        output: FormatArg,
    },
    /// Remove rules
    ///
    /// Removing a subject's last allow rule turns its allowlist off. Prints the removed rules.
    #[command(alias = "remove")]
    #[command(after_help = "\
Examples:
  vxmesh policy rm web pypi.org:443
  vxmesh policy rm 3f2a9c01b7de
  vxmesh policy rm web --all")]
    Rm(PolicyRmArgs),
    /// Check whether a connection is allowed, and by which rule
    ///
    /// Evaluates the source's and the destination's rules for each of the container's interfaces, without connecting.
    /// Exits with status 1 if the connection would be refused. For domains, the port defaults to 443. A domain is
    /// resolved only if the rules allow the lookup. Unresolved domains are treated as public.
    #[command(after_help = "\
Examples:
  vxmesh policy check web https://pypi.org
  vxmesh policy check web db:5432
  vxmesh policy check --ingress db 198.51.100.7:5432")]
    Check {
        /// A container, service, network or label
        subject: String,
        /// The target (domain, address, container or service) and server port, or a URL
        #[arg(value_parser = flags::targets)]
        target: String,
        /// Check an incoming connection from the target to the subject
        #[arg(long)]
        ingress: bool,
        #[command(flatten)]
        output: FormatArg,
    },
    /// Suggest rules based on a subject's connections so far
    ///
    /// Covers connections that the subject's containers have opened since they were attached, or since their daemon
    /// started. Failed connection attempts are printed as comments. Review the rules before applying them.
    #[command(after_help = "\
Examples:
  vxmesh policy suggest web
  vxmesh policy suggest network:agents >rules.sh")]
    Suggest {
        /// A container, service, network or label
        subject: String,
        #[command(flatten)]
        output: FormatArg,
    },
    /// List the presets, such as @pypi, with their targets
    ///
    /// You can use a preset anywhere a target is accepted. A preset expands to one rule per target.
    #[command(after_help = "\
Examples:
  vxmesh policy presets")]
    Presets {
        #[command(flatten)]
        output: FormatArg,
    },
}

#[derive(Debug, Args)]
pub(in crate::cli) struct PolicyAddArgs {
    /// A container, service, network or KEY=VALUE label
    subject: String,
    /// The destinations, or the sources with --ingress
    #[arg(required = true, value_name = "TARGET", value_parser = flags::targets)]
    targets: Vec<String>,
    /// Match incoming connections from the targets to the subject's ports
    #[arg(long)]
    ingress: bool,
    /// Do not enforce these rules; `flows` and `events` show what they would refuse
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: FormatArg,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct PolicyRmArgs {
    /// A subject, or a rule id
    #[arg(value_name = "SUBJECT|ID")]
    subject: String,
    /// The targets to remove, or more rule ids
    #[arg(value_name = "TARGET|ID", conflicts_with = "all")]
    targets: Vec<String>,
    /// Remove the ingress rules for these targets [default: the egress rules, if any]
    #[arg(long, conflicts_with = "all")]
    ingress: bool,
    /// Remove all of the subject's rules
    #[arg(short, long)]
    all: bool,
    #[command(flatten)]
    output: FormatArg,
}

impl PolicyCommand {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        match self {
            PolicyCommand::Allow(verb) => verb.run(client, Action::Allow),
            PolicyCommand::Deny(verb) => verb.run(client, Action::Deny),
            PolicyCommand::Rm(verb) => verb.run(client),
            PolicyCommand::Ls { subject, quiet, output } => ls(client, subject.as_deref(), quiet, &output),
            PolicyCommand::Suggest { subject, output } => suggest(client, &subject, &output),
            PolicyCommand::Presets { output } => presets(&output),
            PolicyCommand::Check { subject, target, ingress, output } => {
                let request = api::PolicyCheck { subject, target, direction: direction(ingress), ..Default::default() };
                check(client, &request, &output)
            }
        }
    }
}

fn ls(client: &Client, subject: Option<&str>, quiet: bool, output: &FormatArg) -> anyhow::Result<()> {
    let policy = client.rules(subject)?;
    output::report("warning", &policy.warnings);

    if quiet {
        let ids: Vec<_> = policy.rules.into_iter().map(|rule| rule.id).collect();
        return output::names(&ids, output.format);
    }
    output.show(&policy.rules, &table(client, &policy.rules))
}

fn suggest(client: &Client, subject: &str, output: &FormatArg) -> anyhow::Result<()> {
    let suggestions = client.suggest_rules(subject)?;
    output::report("warning", &suggestions.warnings);
    for target in &suggestions.short_names {
        output::report(
            "warning",
            &[format!("{target} is left out: a rule needs an address, or a domain that contains a dot")],
        );
    }
    output.show(&suggestions, &suggestions::script(subject, &suggestions))
}

fn presets(output: &FormatArg) -> anyhow::Result<()> {
    let rows = PRESETS.iter().map(|preset| row([preset.name, &preset.targets.join(",")]));
    output.show(&PRESETS, &output::table(&["PRESET", "TARGETS"], rows))
}

/// Prints the rules' decision. A refusal is a failure without a further message.
fn check(client: &Client, request: &api::PolicyCheck, output: &FormatArg) -> anyhow::Result<()> {
    let decision = client.check_rules(request)?;
    output::report("warning", &decision.warnings);
    output.line(&decision, &output::escape_control(&decision.reason))?;
    if decision.allowed { Ok(()) } else { Err(CommandFailures::already_logged().into()) }
}

impl PolicyAddArgs {
    fn run(self, client: &Client, action: Action) -> anyhow::Result<()> {
        let direction = direction(self.ingress);
        let dry_run = self.dry_run;
        let add = self
            .targets
            .into_iter()
            .map(|target| api::RuleSpec::new(action, direction, target).with_dry_run(dry_run))
            .collect();
        let changed = change(client, &api::PolicyChange { subject: Some(self.subject), add, ..Default::default() })?;
        self.output.show(&changed, &table(client, &changed.added))
    }
}

impl PolicyRmArgs {
    fn run(self, client: &Client) -> anyhow::Result<()> {
        // A container's short id looks like a rule's, but only a subject has targets behind it.
        let are_ids =
            self.targets.is_empty() || self.targets.iter().chain([&self.subject]).all(|word| is_short_id(word));
        let has_subject = self.all || !are_ids;
        let (subject, remove) = match has_subject {
            true => (Some(self.subject), self.targets),
            false => (None, [vec![self.subject], self.targets].concat()),
        };

        let remove_ingress = self.ingress;
        let replace = self.all;
        let changed = change(client, &api::PolicyChange { subject, remove, remove_ingress, replace, add: Vec::new() })?;
        self.output.show(&changed, &table(client, &changed.removed))
    }
}

/// Sends a change, and prints its notes.
pub(super) fn change(client: &Client, change: &api::PolicyChange) -> anyhow::Result<api::PolicyChanged> {
    let changed = client.change_rules(change)?;
    output::report("warning", &changed.warnings);
    output::report("note", &changed.notes);
    Ok(changed)
}

fn direction(is_ingress: bool) -> Direction {
    if is_ingress { Direction::Ingress } else { Direction::Egress }
}

fn table(client: &Client, rules: &[api::PolicyRule]) -> String {
    let names = ContainerNames::of(client, rules.iter().filter_map(|rule| rule.subject.strip_prefix("container:")));
    let rows = rules.iter().map(|rule| {
        let mode = match (rule.kept, rule.dry_run) {
            (false, false) => "enforced",
            (false, true) => "dry-run",
            (true, false) => "kept",
            (true, true) => "kept,dry-run",
        };
        let subject = match rule.subject.strip_prefix("container:").filter(|_| !rule.kept) {
            Some(endpoint) => format!("container:{}", names.name_with_host(endpoint)),
            None => rule.subject.clone(),
        };
        row([&rule.id, &subject, &rule.direction.to_string(), &rule.action.to_string(), &rule.target, mode])
    });
    output::table(&["RULE ID", "SUBJECT", "DIRECTION", "ACTION", "TARGET", "MODE"], rows)
}
