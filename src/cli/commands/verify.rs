//! `vxmesh network verify`: tests a network's encryption against eavesdropping, replay and forgery.

use anyhow::bail;
use clap::Args;

use crate::api::{self, Verification};
use crate::cli::output::{self, FormatArg};
use crate::client::{Client, path};

/// Verify that a network's frames cannot be read, replayed or forged on the underlay
///
/// Exchanges marked frames with the network's other hosts while capturing the underlay. Then sends replayed, modified
/// and plaintext frames to each of those hosts and to this one. Exits with status 1 if any get through, or if the
/// network's frames to a host are not encrypted.
///
/// Requires CAP_NET_RAW. The network needs endpoints on this host and at least one other host.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh network verify secret
  vxmesh network verify secret --node host2 --format json")]
pub(in crate::cli) struct NetworkVerifyArgs {
    /// Name, id or unique id prefix
    network: String,
    /// Test only with this host (name, id or unique id prefix)
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    #[command(flatten)]
    output: FormatArg,
}

impl NetworkVerifyArgs {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        let at = path(&["networks", &self.network, "verify"]);
        let request = api::Verify { node: self.node };
        let found: Verification = output::with_progress("Verifying", || client.post(&at, &request))?;
        self.output.show(&found, &table(&found))?;
        if !found.passed {
            bail!(
                "network {} did not pass verification: check `vxmesh status`, and do not trust the network until it \
                 passes",
                found.network
            );
        }
        Ok(())
    }
}

fn table(found: &Verification) -> String {
    let rows = found.peers.iter().flat_map(|peer| {
        peer.checks.iter().map(|check| {
            let result = if check.passed { "ok" } else { "FAILED" };
            vec![peer.node.clone(), check.name.clone(), result.to_owned(), check.found.clone()]
        })
    });
    output::table(&["NODE", "CHECK", "RESULT", "FOUND"], rows)
}
