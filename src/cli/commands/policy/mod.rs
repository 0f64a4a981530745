//! `vxmesh policy`: allow, deny, ls, rm, check, suggest, presets.

mod flags;
mod suggestions;

use clap::{Args, Subcommand};
use vxmesh_datapath::core::policy::PRESETS;

pub(in crate::cli) use self::flags::RuleFlags;
use crate::api::{self, Action, Direction};
use crate::cli::output::{self, CommandFailures, FormatArg, row};
use crate::client::{Client, encode, path};

const TARGETS_HELP: &str = "\
Subjects:
  web                   a container, a service or a network; container:web, service:web and
                        network:web say which
  team=video            all containers with this label

Targets:
  pypi.org              a domain; '*.github.com' is all below github.com
  git.corp@10.0.5.0/24  a domain at its addresses in this subnet, which may be private
  @pypi                 the domains of a registry; see `vxmesh policy presets`
  203.0.113.0/24        an address or a subnet; [2001:db8::1]:443 with a port
  host:11434            a port of the container's own host; host:self is all of them
  db                    the containers and services with this name or alias
  team=video            the containers with this label
  network:back          all containers of a network
  private, internet     all private, or all public addresses outside the subject's network
  any                   everything

  A target may end in ports and a protocol: db:5432, db:8000-8100/tcp, db:80,443, db/icmp.
  A URL stands for its host and port.";

/// Say who may talk to whom: allowlists by domain, address, container and label
///
/// A subject's first `allow` closes all else that it may begin. Deny beats allow, and answers always pass. A container
/// obeys its own rules and those of its service, its labels and its network. A change holds at once on all hosts, and
/// ends connections that are no longer allowed.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  vxmesh policy allow web pypi.org:443 '*.github.com:443' db:5432
  vxmesh policy deny web private
  vxmesh policy ls web
  vxmesh policy check web https://pypi.org")]
pub(in crate::cli) enum PolicyCommand {
    /// Allow connections, and close all that no rule allows
    ///
    /// Prints the rules. `vxmesh install cni --allow` is something else: it names the networks that pods may join.
    #[command(after_help = format!("{TARGETS_HELP}

Examples:
  vxmesh policy allow web pypi.org:443 '*.github.com:443' 203.0.113.0/24:5432
  vxmesh policy allow web db:5432
  vxmesh policy allow --ingress db api:5432
  vxmesh policy allow --dry-run team=video cdn.example.org:443"))]
    Allow(PolicyAddArgs),
    /// Refuse connections, whatever other rules allow
    ///
    /// On the ports of a denied domain, every server outside needs another name, or an `allow` for its address.
    #[command(after_help = format!("{TARGETS_HELP}

Examples:
  vxmesh policy deny web private
  vxmesh policy deny web gist.github.com
  vxmesh policy deny network:agents any:25
  vxmesh policy deny --ingress db team=video"))]
    Deny(PolicyAddArgs),
    /// List rules
    #[command(alias = "list")]
    #[command(after_help = "\
Examples:
  vxmesh policy ls
  vxmesh policy ls web --format json")]
    Ls {
        /// Only the rules that this container, service, network or label obeys
        subject: Option<String>,
        /// Print ids only
        #[arg(short, long)]
        quiet: bool,
        #[command(flatten)]
        output: FormatArg,
    },
    /// Remove rules
    ///
    /// A subject without an allow rule is open again. Prints the rules that have gone.
    #[command(alias = "remove")]
    #[command(after_help = "\
Examples:
  vxmesh policy rm web pypi.org:443
  vxmesh policy rm 3f2a9c01b7de
  vxmesh policy rm web --all")]
    Rm(PolicyRmArgs),
    /// Tell whether the rules let a connection pass, and by which rule
    ///
    /// Asks the rules of both ends, on each of the container's interfaces, and does not connect. The exit status is 1
    /// if the connection is refused. A domain without a port means port 443. It is looked up if the rules allow that,
    /// and counts as public if it has no address.
    #[command(after_help = "\
Examples:
  vxmesh policy check web https://pypi.org
  vxmesh policy check web db:5432
  vxmesh policy check --ingress db 198.51.100.7:5432")]
    Check {
        /// A container, a service, a network or a label
        subject: String,
        /// A domain, an address, a container or a service, with the server's port; or a URL
        #[arg(value_parser = flags::targets)]
        target: String,
        /// The target begins the connection, and the port is the subject's
        #[arg(long)]
        ingress: bool,
        #[command(flatten)]
        output: FormatArg,
    },
    /// Print the rules that would allow what a subject has done so far
    ///
    /// Covers the connections that its containers have begun since they were attached, or since their daemon's start.
    /// Attempts that have failed are comments. Read the rules before you run them.
    #[command(after_help = "\
Examples:
  vxmesh policy suggest web
  vxmesh policy suggest network:agents >rules.sh")]
    Suggest {
        /// A container, a service, a network or a label
        subject: String,
        #[command(flatten)]
        output: FormatArg,
    },
    /// List the presets, such as @pypi, with their targets
    ///
    /// A preset stands wherever a target does, and becomes one rule for each of its targets.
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
    /// A container, a service, a network, or a label as KEY=VALUE
    subject: String,
    /// The other ends of the connections
    #[arg(required = true, value_name = "TARGET", value_parser = flags::targets)]
    targets: Vec<String>,
    /// The targets begin the connections, and the ports are the subject's
    #[arg(long)]
    ingress: bool,
    /// Refuse nothing, but report in `flows` and `events` what these rules would refuse
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: FormatArg,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct PolicyRmArgs {
    /// The subject of the rules, or a rule's id
    #[arg(value_name = "SUBJECT|ID")]
    subject: String,
    /// The targets of its rules, or further ids
    #[arg(value_name = "TARGET|ID", conflicts_with = "all")]
    targets: Vec<String>,
    /// Remove the ingress rules of these targets [default: the egress rules, if there are any]
    #[arg(long, conflicts_with = "all")]
    ingress: bool,
    /// Remove all rules of the subject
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
    let query = subject.map(|subject| format!("?subject={}", encode(subject))).unwrap_or_default();
    let policy: api::Policy = client.get(&(path(&["policy"]) + &query))?;
    output::report("warning", &policy.warnings);

    if quiet {
        let ids: Vec<_> = policy.rules.into_iter().map(|rule| rule.id).collect();
        return output::names(&ids, output.format);
    }
    output.show(&policy.rules, &table(&policy.rules))
}

fn suggest(client: &Client, subject: &str, output: &FormatArg) -> anyhow::Result<()> {
    let route = format!("{}?subject={}", path(&["policy", "suggestions"]), encode(subject));
    let suggestions: api::PolicySuggestions = client.get(&route)?;
    output::report("warning", &suggestions.warnings);
    for target in &suggestions.short_names {
        output::report("warning", &[format!("{target} is left out: a rule needs a domain with a dot, or an address")]);
    }
    output.show(&suggestions, &suggestions::script(subject, &suggestions))
}

fn presets(output: &FormatArg) -> anyhow::Result<()> {
    let rows = PRESETS.iter().map(|preset| row([preset.name, &preset.targets.join(",")]));
    output.show(&PRESETS, &output::table(&["PRESET", "TARGETS"], rows))
}

/// Prints the rules' decision. A refusal is a failure without a further message.
fn check(client: &Client, request: &api::PolicyCheck, output: &FormatArg) -> anyhow::Result<()> {
    let decision: api::PolicyDecision = client.post(&path(&["policy", "check"]), request)?;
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
        self.output.show(&changed, &table(&changed.added))
    }
}

impl PolicyRmArgs {
    fn run(self, client: &Client) -> anyhow::Result<()> {
        // A container's short id looks like a rule's, but only a subject has targets behind it.
        let are_ids = self.targets.is_empty() || self.targets.iter().chain([&self.subject]).all(|word| is_id(word));
        let has_subject = self.all || !are_ids;
        let (subject, remove) = match has_subject {
            true => (Some(self.subject), self.targets),
            false => (None, [vec![self.subject], self.targets].concat()),
        };

        let remove_ingress = self.ingress;
        let replace = self.all;
        let changed = change(client, &api::PolicyChange { subject, remove, remove_ingress, replace, add: Vec::new() })?;
        self.output.show(&changed, &table(&changed.removed))
    }
}

fn is_id(word: &str) -> bool {
    word.len() == 12 && word.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Sends a change, and prints its notes.
pub(super) fn change(client: &Client, change: &api::PolicyChange) -> anyhow::Result<api::PolicyChanged> {
    let changed: api::PolicyChanged = client.post(&path(&["policy"]), change)?;
    output::report("note", &changed.notes);
    Ok(changed)
}

fn direction(is_ingress: bool) -> Direction {
    if is_ingress { Direction::Ingress } else { Direction::Egress }
}

fn table(rules: &[api::PolicyRule]) -> String {
    let rows = rules.iter().map(|rule| {
        let mode = if rule.dry_run { "dry-run" } else { "enforced" };
        row([&rule.id, &rule.subject, &rule.direction.to_string(), &rule.action.to_string(), &rule.target, mode])
    });
    output::table(&["RULE ID", "SUBJECT", "DIRECTION", "ACTION", "TARGET", "MODE"], rows)
}
