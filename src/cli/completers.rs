//! Shell completion of the names that the daemon knows, and of network namespaces.
//!
//! The script of `vxmesh completion` calls the binary again for each word, with [`COMPLETION_ENV_VAR`] set.

use std::collections::BTreeSet;
use std::env;
use std::ffi::OsStr;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, Command};
use clap_complete::CompleteEnv;
use clap_complete::engine::{ArgValueCompleter, CompletionCandidate};
use serde::Deserialize;

use crate::api;
use crate::client::{Client, path};

/// The environment variable that has the shell's name.
pub(super) const COMPLETION_ENV_VAR: &str = "VXMESH_COMPLETE";

/// Short, because the user waits at the prompt.
const COMPLETION_TIMEOUT: Duration = Duration::from_millis(500);

/// Prints the completions and exits, if a shell has asked for them.
pub(super) fn answer_shell(command: fn() -> Command) {
    CompleteEnv::with_factory(|| with_names(command())).var(COMPLETION_ENV_VAR).complete();
}

/// Finds arguments by the names of their values, which the help shows too.
fn with_names(command: Command) -> Command {
    command.mut_args(complete).mut_subcommands(with_names)
}

fn complete(arg: Arg) -> Arg {
    let value = arg.get_value_names().and_then(|names| names.first());
    let names: fn() -> BTreeSet<String> = match value.map(|name| name.as_str()) {
        Some("NETWORK") => || known("networks"),
        Some("ENDPOINT") => || known("endpoints"),
        Some("SERVICE") => || known("services"),
        Some("NODE") => || known("nodes"),
        Some("NAME|PATH") => namespaces,
        _ => return arg,
    };
    arg.add(ArgValueCompleter::new(move |begun: &OsStr| {
        let begun = begun.to_string_lossy();
        let fitting = names().into_iter().filter(|name| name.starts_with(&*begun));
        fitting.map(CompletionCandidate::new).collect::<Vec<_>>()
    }))
}

/// The name in any object of the API.
#[derive(Deserialize)]
struct NamedApiObject {
    #[serde(alias = "Name")]
    name: String,
}

/// The names of the daemon's objects of a kind; none if the daemon does not answer soon.
fn known(kind: &str) -> BTreeSet<String> {
    let socket = env::var_os("VXMESH_SOCKET").map_or(api::DEFAULT_SOCKET.into(), PathBuf::from);
    let client = Client::new(socket).ok();
    let found = client.and_then(|c| c.get_soon::<Vec<NamedApiObject>>(&path(&[kind]), COMPLETION_TIMEOUT));
    found.into_iter().flatten().map(|named| named.name).collect()
}

/// The named network namespaces, as `ip netns` lists them.
fn namespaces() -> BTreeSet<String> {
    let names = fs::read_dir("/run/netns").into_iter().flatten().flatten();
    names.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}
