//! `vxmesh explain`: traces a connection from a container step by step, for troubleshooting.

use anyhow::bail;
use clap::Args;

use crate::api::{self, Destination, Explanation, StepResult};
use crate::cli::output::{self, FormatArg};
use crate::client::{Client, path};

/// Trace a connection from a container and show where it fails
///
/// Acts like a program in the container: resolves the name using the container's resolv.conf, then connects to each
/// address and each service backend. TCP connections are closed immediately, and UDP probes are empty datagrams. On
/// failure, shows where the packets stop, suggests a fix and exits with status 1. If rules refuse the connection,
/// the fix is the narrowest command that allows it.
///
/// For ICMP, and for a client outside, the rules are evaluated without sending anything.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh explain web db:5432
  vxmesh explain web 192.0.2.53:53/udp
  vxmesh explain web db/icmp
  vxmesh explain 198.51.100.7 web:80
  vxmesh explain web example.com:443 --format json
  vxmesh explain --from-outside :8080")]
pub(in crate::cli) struct ExplainArgs {
    /// A container on any host (name, id or unique id prefix); for a service or an alias, one container is chosen. Or
    /// the address of a client outside
    #[arg(value_name = "ENDPOINT", required_unless_present = "from_outside")]
    from: Option<String>,
    /// The destination: a name or address with a port or /icmp, or a URL. For a client outside, a container or service
    /// with its own port
    #[arg(value_name = "HOST[:PORT[/udp]]", required_unless_present = "from_outside")]
    to: Option<Destination>,
    /// Test a published port from another host; without HOST, every host is tested
    #[arg(long, value_name = "[HOST]:PORT[/udp]", value_parser = published_port, conflicts_with_all = ["from", "to"])]
    from_outside: Option<api::ExplainIngress>,
    #[command(flatten)]
    output: FormatArg,
}

impl ExplainArgs {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        let answer: Explanation = output::with_progress("Trying", || match (self.from_outside, self.from, self.to) {
            (Some(request), ..) => client.post(&path(&["explain", "ingress"]), &request),
            (None, Some(from), Some(to)) => {
                client.post(&path(&["explain"]), &api::Explain { from, to: to.to_string() })
            }
            _ => bail!("specify a container and a destination, or a published port with --from-outside"),
        })?;

        let table = output::table(&["STEP", "NODE", "RESULT", "FOUND"], answer.steps.iter().map(row));
        self.output.show(&answer, &table)?;
        match answer.problem {
            // The sentence comes from another host, which must not write lines of its own.
            Some(problem) => bail!(problem.replace('\n', " ")),
            None => Ok(()),
        }
    }
}

fn published_port(text: &str) -> Result<api::ExplainIngress, String> {
    let request = api::ExplainIngress::new(text);
    request.parts().map(|_| request)
}

fn row(step: &api::Step) -> Vec<String> {
    let result = match step.result {
        StepResult::Failed | StepResult::Impaired => output::highlight(step.result.name().to_uppercase()),
        result => result.name().to_owned(),
    };
    vec![step.step.clone(), step.node_name.clone(), result, step.found.clone()]
}
