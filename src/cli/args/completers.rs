//! Shell completion of the names that the daemon knows, and of network namespaces.
//!
//! The script of `vxmesh completion` calls the binary again for each word, with [`COMPLETION_ENV_VAR`] set.

use std::collections::BTreeSet;
use std::env;
use std::ffi::OsStr;
use std::fs;
use std::time::Duration;

use clap::{Arg, Command};
use clap_complete::CompleteEnv;
use clap_complete::engine::{ArgValueCompleter, CompletionCandidate};
use serde::Deserialize;
use vxmesh_controlplane::compact::CollectBTree;

use crate::client::{Client, path};

/// The environment variable that has the shell's name.
pub(in crate::cli) const COMPLETION_ENV_VAR: &str = "VXMESH_COMPLETE";

/// Short, because the user waits at the prompt.
const COMPLETION_TIMEOUT: Duration = Duration::from_millis(500);

/// Prints the completions and exits, if a shell has asked for them.
pub(in crate::cli) fn answer_shell(command: fn() -> Command) {
    CompleteEnv::with_factory(|| with_names(command())).var(COMPLETION_ENV_VAR).complete();
}

fn with_names(command: Command) -> Command {
    let verb = command.get_name().to_owned();
    command.mut_args(|arg| complete(&verb, arg)).mut_subcommands(with_names)
}

/// What an argument can name. Mostly the name of its value says so, which the help shows too.
fn kinds_of(verb: &str, arg: &Arg) -> Vec<NameSource> {
    use NameSource::{Daemon, Namespaces, Word};
    let value = arg.get_value_names().and_then(|names| names.first()).map_or("", |name| name.as_str());
    match (verb, arg.get_id().as_str()) {
        ("explain", "to") => vec![Daemon("endpoints"), Daemon("services")],
        ("flows", "from" | "to" | "endpoint") => {
            vec![Daemon("endpoints"), Daemon("services"), Daemon("nodes"), Word("outside")]
        }
        _ if value == "PROTOCOL" => vec![Word("tcp"), Word("udp"), Word("icmp")],
        (_, "subject") => vec![Daemon("endpoints"), Daemon("services"), Daemon("networks")],
        _ if matches!(value, "TARGET" | "TARGET|ID") => {
            vec![Daemon("endpoints"), Daemon("services"), Word("any"), Word("internet"), Word("private")]
        }
        _ if value == "NAME|PATH" => vec![Namespaces],
        _ => value.split('|').filter_map(daemon_objects).collect(),
    }
}

/// The daemon's objects that one word of a value's name stands for, such as `NODE` in `NODE|ENDPOINT`.
fn daemon_objects(word: &str) -> Option<NameSource> {
    match word {
        "NETWORK" => Some(NameSource::Daemon("networks")),
        "ENDPOINT" => Some(NameSource::Daemon("endpoints")),
        "SERVICE" => Some(NameSource::Daemon("services")),
        "NODE" => Some(NameSource::Daemon("nodes")),
        _ => None,
    }
}

fn complete(verb: &str, arg: Arg) -> Arg {
    let sources = kinds_of(verb, &arg);
    if sources.is_empty() {
        return arg;
    }
    arg.add(ArgValueCompleter::new(move |begun: &OsStr| {
        let begun = begun.to_string_lossy();
        let names: BTreeSet<String> = sources.iter().flat_map(NameSource::names).into_set();
        let fitting = names.into_iter().filter(|name| name.starts_with(&*begun));
        fitting.map(CompletionCandidate::new).collect::<Vec<_>>()
    }))
}

/// Where candidates come from.
enum NameSource {
    /// The daemon's objects, by the last segment of their route.
    Daemon(&'static str),
    Namespaces,
    Word(&'static str),
}

impl NameSource {
    fn names(&self) -> BTreeSet<String> {
        match self {
            NameSource::Daemon(kind) => known(kind),
            NameSource::Namespaces => namespaces(),
            NameSource::Word(word) => [(*word).to_owned()].into(),
        }
    }
}

/// The name in any object of the API.
#[derive(Deserialize)]
struct NamedApiObject {
    #[serde(alias = "Name")]
    name: String,
}

/// The names of the daemon's objects of a kind; none if the daemon does not answer soon.
fn known(kind: &str) -> BTreeSet<String> {
    // The arguments are the words of the line that is being completed.
    let typed = env::args_os().skip_while(|word| word != "--socket").nth(1);
    let client = typed.map_or_else(Client::from_env, |socket| Client::new(socket.into())).ok();
    let found = client.and_then(|c| c.get_soon::<Vec<NamedApiObject>>(&path(&[kind]), COMPLETION_TIMEOUT));
    found.into_iter().flatten().map(|named| named.name).into_set()
}

/// The named network namespaces, as `ip netns` lists them.
fn namespaces() -> BTreeSet<String> {
    let names = fs::read_dir("/run/netns").into_iter().flatten().flatten();
    names.filter_map(|entry| entry.file_name().into_string().ok()).into_set()
}
