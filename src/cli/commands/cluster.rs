//! `vxmesh cluster`: init, token, rotate-key, join, invite, leave, recover, inspect.

use std::fmt;
use std::io::{self, BufRead, IsTerminal, Write};
use std::net::SocketAddr;

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use ipnet::Ipv4Net;
use vxmesh_controlplane::cluster::secret::token::{ClusterTag, JoinToken as Secret, TokenError};
use vxmesh_datapath::core::hidden::{FIRST_HIDDEN_PORT, is_in_name_range};

use super::node;
use super::objects::InspectFormatArg;
use crate::api;
use crate::cli::args::parse;
use crate::cli::output::{self, FormatArg, OutputFormat, row};
use crate::client::{Client, path};

/// Set up, join and leave a cluster
///
/// Hosts in a cluster discover each other, share their networks and never allocate an address twice. Every host starts
/// as a single-host cluster.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  vxmesh cluster token
  vxmesh cluster token -q | ssh host-b vxmesh cluster join --token - 192.0.2.1
  vxmesh cluster inspect
  vxmesh cluster leave")]
pub(in crate::cli) enum ClusterCommand {
    Init(ClusterInitArgs),
    Token(ClusterTokenArgs),
    /// Replace the key that protects control traffic
    ///
    /// All hosts switch to the new key within a minute. No traffic is lost, and the token is unchanged.
    #[command(after_help = "\
Examples:
  vxmesh cluster rotate-key")]
    RotateKey(FormatArg),
    Join(ClusterJoinArgs),
    /// Add a public host by connecting to it
    ///
    /// Use this when a new host cannot connect to the cluster because all running members are behind NAT. First, save
    /// the output of `vxmesh cluster token --quiet` to a file on the new host, and pass that file to its daemon with
    /// --token-file.
    #[command(after_help = "\
Examples:
  vxmesh cluster invite 203.0.113.7
  vxmesh cluster invite server.example:7946")]
    Invite {
        /// The new host's name or address
        #[arg(value_name = "HOST[:PORT]", value_parser = parse::host)]
        host: String,
        #[command(flatten)]
        output: FormatArg,
    },
    /// Leave the cluster
    ///
    /// Another host takes over this host's address, subnet and VNI ranges. This host becomes a single-host cluster
    /// again.
    #[command(after_help = "\
Examples:
  vxmesh cluster leave
  vxmesh cluster leave --force")]
    Leave {
        /// Leave even if no other host answers. This host's address ranges stay reserved until you run `vxmesh node rm`
        /// on a member
        #[arg(short, long)]
        force: bool,
        #[command(flatten)]
        output: FormatArg,
    },
    /// Restore quorum by removing hosts that are permanently gone
    ///
    /// Up to seven hosts vote on removals, and a majority must agree. `vxmesh node rm` therefore fails if half or more
    /// of the voters are lost. This command removes all hosts that do not answer, without a vote. Intermittent hosts
    /// are removed only if no regular host is down. Networks, services and this host's endpoints are kept.
    ///
    /// Run the command on each remaining host in turn. Never run it while the other hosts are merely unreachable: both
    /// partitions would keep running (split brain) and could allocate the same addresses. Removed hosts that come back
    /// must rejoin.
    #[command(after_help = "\
Examples:
  vxmesh cluster recover")]
    Recover(FormatArg),
    /// Show details of the cluster and its hosts as JSON
    #[command(after_help = "\
Examples:
  vxmesh cluster inspect
  vxmesh cluster inspect --format table")]
    Inspect(InspectFormatArg),
}

/// Create a cluster with this host as its first member
///
/// Sets the default address pools and prints the join command for other hosts. If hosts are configured to join a
/// cluster that does not exist yet, run this command on exactly one of them to create it.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh cluster init
  vxmesh cluster init --default-addr-pool 10.32.0.0/12 --default-addr-pool-mask-length 26")]
pub(in crate::cli) struct ClusterInitArgs {
    /// The address pool for networks created without --subnet (repeatable) [default: 10.0.0.0/8]
    #[arg(long, value_name = "CIDR", value_parser = parse::pool)]
    default_addr_pool: Vec<Ipv4Net>,
    /// The prefix length of subnets from the pool [default: 24]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=30))]
    default_addr_pool_mask_length: Option<u8>,
    #[command(flatten)]
    output: FormatArg,
}

/// Print the token and the join command for other hosts
///
/// Anyone with the token can join, so keep it secret.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh cluster token
  vxmesh cluster token -q | ssh host-b vxmesh cluster join --token - 192.0.2.1
  vxmesh cluster token --rotate
  vxmesh cluster token --new | install -m 600 /dev/stdin /etc/vxmesh/token")]
pub(in crate::cli) struct ClusterTokenArgs {
    /// Generate a token for a new cluster, for use with --token-file; needs no daemon
    #[arg(long, conflicts_with = "rotate")]
    new: bool,
    /// Replace the token; the old one stops working
    #[arg(long)]
    rotate: bool,
    /// Print only the token
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    output: FormatArg,
}

/// Join a cluster
///
/// Joins through the first member that answers. Run `vxmesh cluster token` on a member to get the full command. If this
/// host is already a member, the command only updates the other hosts' addresses. Hostnames are saved, and are resolved
/// again whenever no public member answers.
#[derive(Args)]
#[command(after_help = "\
Examples:
  ssh host-a vxmesh cluster token -q | vxmesh cluster join --token - 192.0.2.1
  VXMESH_TOKEN=\"$(cat token)\" vxmesh cluster join host-a host-b:7946
  vxmesh cluster join --token - '[fd00::1]:7946' < token")]
pub(in crate::cli) struct ClusterJoinArgs {
    /// The cluster's token; - reads it from stdin, keeping it out of process lists
    #[arg(long, env = "VXMESH_TOKEN", hide_env_values = true)]
    token: String,
    /// Names or addresses of cluster members
    #[arg(required = true, value_name = "HOST[:PORT]", value_parser = parse::host)]
    hosts: Vec<String>,
    #[command(flatten)]
    output: FormatArg,
}

/// The token is not printed.
impl fmt::Debug for ClusterJoinArgs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterJoinArgs").field("hosts", &self.hosts).finish_non_exhaustive()
    }
}

impl ClusterCommand {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        match self {
            ClusterCommand::Init(verb) => verb.run(client),
            ClusterCommand::Token(verb) => verb.run(client),
            ClusterCommand::RotateKey(output) => rotate_key(client, &output),
            ClusterCommand::Join(verb) => verb.run(client),
            ClusterCommand::Invite { host, output } => invite(client, host, &output),
            ClusterCommand::Leave { force, output } => leave(client, force, &output),
            ClusterCommand::Recover(output) => recover(client, &output),
            ClusterCommand::Inspect(output) => inspect(client, &output),
        }
    }
}

impl ClusterInitArgs {
    fn run(self, client: &Client) -> anyhow::Result<()> {
        let request = api::ClusterInit {
            default_addr_pool: self.default_addr_pool,
            default_addr_pool_mask_length: self.default_addr_pool_mask_length,
        };
        let cluster: api::Cluster = client.post(&path(&["cluster", "init"]), &request)?;
        if self.output.format == OutputFormat::Json {
            return output::json(&cluster);
        }
        let token: api::Token =
            client.get(&path(&["cluster", "token"])).context("the cluster is set up, but its token cannot be shown")?;
        output::print(&format!(
            "Cluster {} is set up, with this host as its first member. Networks without --subnet get a /{} from \
             {}.\n\n{}",
            cluster.id,
            cluster.default_addr_pool_mask_length,
            output::list(&cluster.default_addr_pool),
            invitation(&token)
        ))
    }
}

/// The command by which other hosts join.
fn invitation(token: &api::Token) -> String {
    // A hidden host's control port is a random one. Some sites use 240.0.0.0/4 for real, with the usual ports.
    if is_in_name_range(token.address.ip()) && token.address.port() >= FIRST_HIDDEN_PORT {
        return format!(
            "All members are behind NAT, so a new host cannot connect to this one. To add a public host, save this \
             token to a file on that host and restart its daemon with --token-file:\n\n    {}\n\nThen run \
             here:\n\n    vxmesh cluster invite HOST\n",
            token.token
        );
    }
    let command = format!("vxmesh cluster join --token - {}", for_shell(token.address));
    format!("To add a host to this cluster, run this on the new host:\n\n{}", with_token(&command, token))
}

/// A command that reads the token from stdin, and the token. In the command itself, other users would see the
/// token in the process list, and the shell would keep it.
pub(super) fn with_token(command: &str, token: &api::Token) -> String {
    format!("    {command}\n\nWhen the command asks for the token, paste this:\n\n    {}\n", token.token)
}

/// An address as it stands in a command. Shells take the brackets of an IPv6 address for a glob.
pub(super) fn for_shell(address: SocketAddr) -> String {
    match address {
        SocketAddr::V4(address) => address.to_string(),
        SocketAddr::V6(address) => format!("'{address}'"),
    }
}

impl ClusterTokenArgs {
    fn run(self, client: &Client) -> anyhow::Result<()> {
        if self.new {
            return output::names(&[new_token()?], self.output.format);
        }
        let token: api::Token = if self.rotate {
            client.ask(&path(&["cluster", "token", "rotate"]))?
        } else {
            client.get(&path(&["cluster", "token"]))?
        };
        match self.output.format {
            format if self.quiet => output::names(&[token.token], format),
            OutputFormat::Table => output::print(&invitation(&token)),
            OutputFormat::Json => output::json(&token),
        }
    }
}

fn new_token() -> anyhow::Result<String> {
    let mut secret = [0; 32];
    let mut tag = [0; 5];
    getrandom::fill(&mut secret).and_then(|()| getrandom::fill(&mut tag))?;
    Ok(Secret::new(secret, ClusterTag(tag)).reveal().to_string())
}

fn rotate_key(client: &Client, output: &FormatArg) -> anyhow::Result<()> {
    let cluster: api::Cluster = client.ask(&path(&["cluster", "key", "rotate"]))?;
    let key = cluster.next_key.unwrap_or(cluster.key);
    let sentence = format!("Key {key} will protect control traffic as soon as all hosts have it.");
    output.line(&cluster, &sentence)
}

impl ClusterJoinArgs {
    fn run(self, client: &Client) -> anyhow::Result<()> {
        let token = token(self.token)?;
        let what = format!("Joining through {}", self.hosts.join(", "));
        let request = api::ClusterJoin { token, hosts: self.hosts };
        let joined: api::Joined = output::with_progress(&what, || client.post(&path(&["cluster", "join"]), &request))?;
        for warning in &joined.warnings {
            output::print_error(&format!("warning: {warning}"));
        }

        let id = &joined.cluster.id;
        let nodes = joined.cluster.nodes.len();
        let sentence = format!("This host is now in cluster {id}, which has {nodes} hosts.");
        self.output.line(&joined, &sentence)
    }
}

fn invite(client: &Client, host: String, output: &FormatArg) -> anyhow::Result<()> {
    let what = format!("Inviting {host}");
    let request = api::ClusterInvite::new(host);
    let joined: api::Joined = output::with_progress(&what, || client.post(&path(&["cluster", "invite"]), &request))?;
    for warning in &joined.warnings {
        output::print_error(&format!("warning: {warning}"));
    }

    let id = &joined.cluster.id;
    let nodes = joined.cluster.nodes.len();
    output.line(&joined, &format!("{} is now in cluster {id}, which has {nodes} hosts.", request.host))
}

/// The token that an option gives, or stdin if the option is `-`.
pub(super) fn token(option: String) -> anyhow::Result<String> {
    if option != "-" {
        return Ok(option);
    }
    let typed = io::stdin().is_terminal();
    if typed {
        // The token can be read even if the prompt cannot be written.
        let _ = write!(anstream::stderr().lock(), "Token: ");
    }
    read_token(io::stdin().lock(), typed)
}

/// The token in a stream, without what stands before it. A user ends the input with a line.
fn read_token(stream: impl BufRead, typed: bool) -> anyhow::Result<String> {
    // Far longer than a token and the text around it; bounds an endless stream.
    const MAX_TOKEN_INPUT_BYTES: u64 = 4096;
    let mut stream = stream.take(MAX_TOKEN_INPUT_BYTES);
    // A line of UTF-16 can end within a character, which the decoder keeps for the next.
    let mut decoder = encoding_rs::UTF_8.new_decoder();
    // The decoder never grows the text, and no byte becomes more than three.
    let mut text = String::with_capacity(3 * MAX_TOKEN_INPUT_BYTES as usize);
    loop {
        let mut line = Vec::new();
        let count = stream.read_until(b'\n', &mut line).context("cannot read the token from stdin")?;
        let (result, _) = decoder.decode_to_string_without_replacement(&line, &mut text, count == 0);
        ensure!(
            result == encoding_rs::DecoderResult::InputEmpty,
            "the token on stdin is not valid {}: save it as UTF-8",
            decoder.encoding().name()
        );

        match Secret::parse(&text) {
            Ok(token) => return Ok(token.reveal().to_string()),
            // The token may follow.
            Err(TokenError::NotAToken) if count > 0 && (!typed || text.trim().is_empty()) => {}
            Err(_) => {
                ensure!(
                    !text.trim().is_empty(),
                    "there is no token on stdin: pipe in the output of \"vxmesh cluster token -q\" from a member"
                );
                return Ok(text.trim().into());
            }
        }
    }
}

fn leave(client: &Client, force: bool, output: &FormatArg) -> anyhow::Result<()> {
    let cluster: api::Cluster = client.get(&path(&["cluster"]))?;
    let request = api::ClusterLeave { force };
    output::with_progress("Leaving the cluster", || client.tell(&path(&["cluster", "leave"]), &request))?;
    output.line(&[&cluster.id], &format!("This host has left cluster {}.", cluster.id))
}

fn recover(client: &Client, output: &FormatArg) -> anyhow::Result<()> {
    let lost: Vec<String> =
        output::with_progress("Recovering the cluster", || client.ask(&path(&["cluster", "recover"])))?;
    if lost.is_empty() {
        return output
            .show(&lost, "This host keeps its identity in the cluster. The intermittent hosts remain members.\n");
    }

    let text = format!(
        "The cluster continues without {}. Run `vxmesh cluster recover` on the other remaining hosts too. {}\n",
        output::escape_control(&lost.join(", ")),
        node::ROTATE_TOKEN_HINT
    );
    output.show(&lost, &text)
}

fn inspect(client: &Client, output: &InspectFormatArg) -> anyhow::Result<()> {
    let cluster: api::Cluster = client.get(&path(&["cluster"]))?;
    output.show_with(&cluster, || {
        // Only this list says which nodes are away.
        let nodes = client.nodes()?;
        Ok(summary(&cluster, &nodes))
    })
}

/// A cluster on a few lines, its nodes below.
fn summary(c: &api::Cluster, nodes: &[api::NodeDetails]) -> String {
    let rows = vec![
        row(["ID", &c.id]),
        row(["DEFAULT POOLS", &output::list(&c.default_addr_pool)]),
        row(["SUBNET SIZE", &format!("/{}", c.default_addr_pool_mask_length)]),
        row(["KEY", &c.key.to_string()]),
        row(["LEVEL", &c.level]),
    ];
    format!("{}\n{}", output::columns("", rows), node::table(nodes, output::short))
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn a_token_on_stdin_is_bounded_and_there() {
        let read = |stream: &[u8]| read_token(stream, false);
        assert_eq!(read(b" abc-1\n").unwrap(), "abc-1");
        assert!(read(b" \n").unwrap_err().to_string().contains("no token on stdin"));
        let endless = io::BufReader::new(io::repeat(b'x'));
        assert_eq!(read_token(endless, false).unwrap().len(), 4096);
        assert!(read(b"\xff").unwrap_err().to_string().contains("not valid UTF-8"));
    }

    #[test]
    fn a_token_is_found_below_other_lines() {
        let token = api::Token { token: new_token().unwrap(), address: "192.0.2.1:1".parse().unwrap() };
        // Nothing after the token is waited for.
        let open = io::BufReader::new(io::repeat(b'\n'));
        let saved = invitation(&token);
        assert_eq!(read_token(Read::chain(saved.as_bytes(), open), false).unwrap(), token.token);
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            let utf16: Vec<u8> = format!("\u{feff}{saved}").encode_utf16().flat_map(unit).collect();
            assert_eq!(read_token(&utf16[..], false).unwrap(), token.token);
        }
        assert_eq!(read_token(&b"\nabc\nd"[..], true).unwrap(), "abc", "a user gets an answer");
    }

    #[test]
    fn a_shell_takes_the_invitation_as_it_stands() {
        let invitation =
            |address: &str| invitation(&api::Token { token: "t".into(), address: address.parse().unwrap() });
        assert!(invitation("192.0.2.1:7946").contains("\n    vxmesh cluster join --token - 192.0.2.1:7946\n"));
        assert!(invitation("[fd00::1]:7946").contains(" --token - '[fd00::1]:7946'\n"));
        assert!(invitation("[fd00::1]:7946").ends_with("\n    t\n"));
    }

    #[test]
    fn the_token_is_not_in_what_debug_shows() {
        let join = ClusterJoinArgs {
            token: "secret".into(),
            hosts: vec!["host-a".into()],
            output: FormatArg { format: OutputFormat::Table, _json: Default::default() },
        };
        let shown = format!("{join:?}");
        assert!(shown.contains("host-a") && !shown.contains("secret"), "{shown}");
    }
}
