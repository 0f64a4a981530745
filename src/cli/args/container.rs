//! Asks the daemon which container a name stands for, for the verbs that diagnose.

use crate::api::{ChosenEndpoint, ErrorCode};
use crate::cli::output;
use crate::client::{Client, Rejected, path};

/// If the name means a service or is an alias, returns the container that stands for it, and says which on stderr.
/// `None` for any other name.
pub(in crate::cli) fn chosen_for(client: &Client, name: &str) -> anyhow::Result<Option<ChosenEndpoint>> {
    let chosen: ChosenEndpoint = match client.get(&path(&["names", name])) {
        Err(error) if is_not_found(&error) => return Ok(None),
        answer => answer?,
    };
    let Some(choice) = chosen.choice() else { return Ok(None) };
    output::report("note", &[choice]);
    Ok(Some(chosen))
}

fn is_not_found(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Rejected>().is_some_and(|rejected| rejected.code == ErrorCode::NotFound)
}
