//! The verbs `ls`, `inspect` and `rm` share these steps for nodes, networks, endpoints and services.

use clap::Args;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::output::{self, Format, FormatArg};
use crate::client::{Client, path};

/// The options of `ls`.
#[derive(Debug, Args)]
pub(super) struct Listing {
    /// Print ids only
    #[arg(short, long)]
    quiet: bool,
    /// Print whole ids
    #[arg(long)]
    no_trunc: bool,
    #[command(flatten)]
    output: FormatArg,
}

impl Listing {
    /// An id, as long as the user wants it.
    pub(super) fn id(&self, id: &str) -> String {
        if self.no_trunc { id.to_owned() } else { output::short(id) }
    }

    /// Prints the objects' ids, their JSON, or their table.
    pub(super) fn show<T: Serialize>(
        &self,
        objects: &[T],
        id: fn(&T) -> &str,
        table: impl FnOnce() -> anyhow::Result<String>,
    ) -> anyhow::Result<()> {
        let ids: Vec<String> = objects.iter().map(|object| self.id(id(object))).collect();
        match self.output.format {
            format if self.quiet => output::names(&ids, format),
            Format::Table => output::print(&table()?),
            Format::Json => output::json(&objects),
        }
    }
}

/// Prints objects of a `kind` such as `networks`, as JSON or as a summary of each. Fails if some were not found.
pub(super) fn inspect<T: Serialize + DeserializeOwned>(
    client: &Client,
    kind: &str,
    names: &[String],
    format: Format,
    summary: fn(&T) -> String,
) -> anyhow::Result<()> {
    let (found, result) = output::each(names, |name| client.get(&path(&[kind, name])));
    let summaries: Vec<String> = found.iter().map(summary).collect();
    FormatArg { format }.show(&found, &summaries.join("\n")).and(result)
}

/// Removes objects of a `kind`, and prints their names. Fails if some stay.
pub(super) fn remove(
    client: &Client,
    kind: &str,
    names: &[String],
    format: Format,
) -> anyhow::Result<()> {
    let remove = |name: &str| client.delete(&path(&[kind, name])).map(|()| name.to_owned());
    let (removed, result) = output::each(names, remove);
    output::names(&removed, format).and(result)
}
