//! `vxmesh explain`: traces a connection from a container step by step, for troubleshooting.

use anyhow::bail;
use clap::Args;

use super::output::{self, FormatArg};
use crate::api::{self, Destination, Explanation, StepResult};
use crate::client::{Client, path};

/// Show each step from a container to a destination, up to the first that fails
///
/// The container's host resolves the name, follows the route, lists a service's backends and tries the path to their
/// hosts. These check whether the port is open. For TCP, the container's host then connects on the container's behalf,
/// and closes at once. Exits with status 1 if something is wrong, and says what to do.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh explain web db:5432
  vxmesh explain web 192.0.2.53:53/udp
  vxmesh explain web example.com:443 --format json")]
pub(super) struct ExplainArgs {
    /// The container, on any host: name, id or unique id prefix
    #[arg(value_name = "ENDPOINT")]
    from: String,
    /// The destination: a name or an address, and a port
    #[arg(value_name = "HOST[:PORT[/udp]]")]
    to: Destination,
    #[command(flatten)]
    output: FormatArg,
}

impl ExplainArgs {
    pub(super) fn run(self, client: &Client) -> anyhow::Result<()> {
        let request = api::Explain { from: self.from, to: self.to.to_string() };
        let told: Explanation = output::with_progress("Trying", || client.post(&path(&["explain"]), &request))?;
        self.output.show(&told, &output::table(&["STEP", "NODE", "RESULT", "FOUND"], told.steps.iter().map(row)))?;
        match told.problem {
            // The sentence comes from another host, which must not write lines of its own.
            Some(problem) => bail!(problem.replace('\n', " ")),
            None => Ok(()),
        }
    }
}

fn row(step: &api::Step) -> Vec<String> {
    let result = match step.result {
        StepResult::Failed | StepResult::Impaired => output::highlight(step.result.name().to_uppercase()),
        result => result.name().to_owned(),
    };
    vec![step.step.clone(), step.node_name.clone(), result, step.found.clone()]
}
