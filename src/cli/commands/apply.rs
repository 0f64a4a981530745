//! `vxmesh apply`: makes networks, services and rules as a file says.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{bail, ensure};
use clap::Args;

use super::manifest::diff::ManifestDiff;
use super::manifest::read::ManifestFiles;
use crate::api::{Manifest, ManifestOutcome, ManifestRequest};
use crate::cli::output::{self, FormatArg};
use crate::client::{Client, path};

/// Each object is a write to the disk, and may ask other hosts for ranges and routes.
const APPLY_TIME_PER_OBJECT: Duration = Duration::from_secs(5);
/// After so many, further mistakes mostly have one cause.
const MAX_SHOWN_MISTAKES: usize = 20;

/// Create and update networks, services and rules from a TOML file
///
/// Validates the whole file first, and changes nothing if it contains an error. Prints the changes. Applying the same
/// file again has no effect.
///
/// Objects that are not in the file are kept unless you pass --prune. However, a list in the file replaces the whole
/// existing list. `vxmesh export` generates such a file.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh apply -f cluster.toml --dry-run
  vxmesh apply -f networks.toml -f services.toml
  printf '[networks.web]\\n[services.shop]\\nnetworks = [\"web\"]\\n' | vxmesh apply -f -")]
pub(in crate::cli) struct ApplyArgs {
    /// The file to apply, or - for stdin (repeatable)
    #[arg(short, long, value_name = "FILE", required = true)]
    file: Vec<PathBuf>,
    /// Validate the file and show the changes without applying them
    #[arg(long)]
    dry_run: bool,
    /// Also remove anything in `vxmesh export` that the file omits
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    output: FormatArg,
}

impl ApplyArgs {
    /// Runs `apply`: has the daemon bring the cluster in line with manifest files, which declare networks, services and
    /// rules, and prints the changes. A mistake in the files ends the command before anything is changed.
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        let mut files = ManifestFiles::default();
        for file in &self.file {
            files.load(file);
        }
        fail_on_mistakes(&files.mistakes)?;
        if files.manifest == Manifest::default() {
            ensure!(!self.prune, "the file contains only comments, so --prune would remove everything: check the file");
            anstream::eprintln!("warning: the file defines no networks, services or rules");
        }

        let mut request = ManifestRequest::default();
        request.manifest = files.manifest.clone();
        request.prune = self.prune;
        // The daemon first checks the manifest, and tells what it would change.
        let preview: ManifestOutcome = client.post(&path(&["manifest", "check"]), &request)?;
        let mistakes: Vec<_> = preview.refusals.iter().map(|refusal| files.locate(refusal)).collect();
        fail_on_mistakes(&mistakes)?;
        let outcome = if self.dry_run { preview } else { apply_manifest(client, &request, &preview)? };

        output::report("warning", &outcome.warnings);
        output::report("note", &outcome.notes);
        let diff = ManifestDiff::new(&request, &outcome, self.dry_run);
        self.output.show(&diff, &diff.text())
    }
}

fn object_count(manifest: &Manifest) -> usize {
    manifest.networks.len() + manifest.services.len() + manifest.rules.len()
}

/// Has the daemon make the changes. The timeout grows with the objects that the `preview` has, before and after.
fn apply_manifest(
    client: &Client,
    request: &ManifestRequest,
    preview: &ManifestOutcome,
) -> anyhow::Result<ManifestOutcome> {
    let objects = object_count(&preview.before) + object_count(&preview.after);
    let timeout = APPLY_TIME_PER_OBJECT * objects as u32;
    let route = path(&["manifest", "apply"]);
    output::with_progress("Applying", || client.post_in_time(&route, request, timeout))
}

/// Fails if there are mistakes, with a line for each.
fn fail_on_mistakes(mistakes: &[String]) -> anyhow::Result<()> {
    let shown: Vec<String> = mistakes.iter().take(MAX_SHOWN_MISTAKES).map(|it| output::escape_control(it)).collect();
    let Some((last, others)) = shown.split_last() else { return Ok(()) };
    for mistake in others {
        output::print_error(mistake);
    }
    match mistakes.len() - shown.len() {
        0 => bail!("{last} (nothing was changed)"),
        more => bail!("{last} (nothing was changed, and there are {more} more errors)"),
    }
}
