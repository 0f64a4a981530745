//! The CNI plug-in: containerd, cri-o, Nomad and Podman 4 run this program as `vxmesh-cni` for each container.
//!
//! The [specification](https://github.com/containernetworking/cni/blob/main/SPEC.md) has the words. Each call is a
//! few calls of the daemon's API.
//!
//! | file | contents |
//! | --- | --- |
//! | `mod` | the commands |
//! | `request` | requests of engines: environment and configuration |
//! | `keys` | refuses misspelt keys and annotations |
//! | `answer` | results, in the configuration's version |
//! | `error` | error codes and error results |
//! | `loopback` | the plug-in that containerd runs besides |
//! | [`install`] | the plug-in's place, and the configuration of a network |

mod answer;
mod error;
pub mod install;
mod keys;
mod loopback;
mod request;
#[cfg(test)]
mod tests;

use std::io::{Read, Write};
use std::path::Path;
use std::process::ExitCode;

use serde_json::Value;

use self::error::Problem;
use self::request::{Command, Config, Environment};
use super::containers;
use crate::api;
use crate::client::{Client, path};

/// The plug-in's name.
const NAME: &str = "vxmesh-cni";
/// The most that is read of a configuration, in bytes.
const CONFIG: u64 = 1 << 20;

/// Whether an engine has started this program, by the path in its arguments.
pub fn is_called(program: &Path) -> bool {
    program.file_name().is_some_and(|name| name == NAME || name == loopback::NAME)
}

/// Carries out one call of an engine.
pub fn main(program: &Path) -> ExitCode {
    let mut text = String::new();
    let read = std::io::stdin().take(CONFIG).read_to_string(&mut text);
    let variable = |name: &str| std::env::var(name).ok();
    let version = request::version(&text);
    let done = match read {
        Ok(_) if program.file_name().is_some_and(|name| name == loopback::NAME) => loopback::run(&variable, &version),
        Ok(_) => run(&variable, &text),
        Err(e) => Err(Problem::new(error::IO, format!("the configuration cannot be read: {e}"))),
    };
    let (page, status) = match done {
        Ok(None) => return ExitCode::SUCCESS,
        Ok(Some(result)) => (result, ExitCode::SUCCESS),
        Err(problem) => (problem.page(&version), ExitCode::FAILURE),
    };
    // The engine may have closed the pipe. It has the exit status.
    let _ = writeln!(std::io::stdout(), "{page}");
    status
}

/// Returns the result for the engine, if the command has one.
fn run(variable: &dyn Fn(&str) -> Option<String>, text: &str) -> Result<Option<Value>, Problem> {
    let command = Command::of(variable)?;
    if command == Command::Version {
        return Ok(Some(answer::versions(&request::version(text))));
    }
    let config = Config::parse(text)?;
    let client = Client::new(config.socket()).map_err(|e| Problem::failed(&config.socket(), &e))?;
    let plugin = Plugin { client, config };
    match command {
        Command::Add => plugin.add(&Environment::of(variable)?).map(Some),
        Command::Del => plugin.del(&Environment::of(variable)?).map(|()| None),
        Command::Check => plugin.check(&Environment::of(variable)?).map(|()| None),
        Command::Status => plugin.status().map(|()| None),
        Command::Gc => plugin.gc().map(|()| None),
        Command::Version => Ok(None),
    }
}

struct Plugin {
    client: Client,
    config: Config,
}

impl Plugin {
    fn add(&self, call: &Environment) -> Result<Value, Problem> {
        let request = self.config.attach(call)?;
        let endpoint = containers::attach(&self.client, request).map_err(|e| self.failed(&e))?;
        Ok(answer::added(&self.config, &endpoint, call))
    }

    /// Succeeds also if there is nothing to remove: engines repeat the command.
    fn del(&self, call: &Environment) -> Result<(), Problem> {
        for endpoint in self.endpoints()?.iter().filter(|e| call.is_of(e)) {
            self.detach(endpoint)?;
        }
        Ok(())
    }

    fn check(&self, call: &Environment) -> Result<(), Problem> {
        let all = self.endpoints()?;
        let Some(endpoint) = all.iter().find(|e| call.is_of(e)) else {
            return Err(Problem::new(
                error::UNKNOWN_CONTAINER,
                format!("container {} has no interface {} here", call.container, call.ifname),
            ));
        };
        let mut missing = self.config.previous_addresses();
        missing.retain(|ip| !endpoint.addresses.iter().any(|a| a.to_string() == *ip));
        if missing.is_empty() {
            return Ok(());
        }
        let why = format!("endpoint {} has lost {}", endpoint.name, missing.join(", "));
        Err(Problem::new(error::OTHER, why))
    }

    /// Containers can be added while the configuration is right, the daemon answers, and the network exists.
    fn status(&self) -> Result<(), Problem> {
        self.config.check_keys().map_err(|why| Problem::new(error::NOT_AVAILABLE, why))?;
        let network = self.client.get::<api::Network>(&path(&["networks", &self.config.network]));
        network.map(drop).map_err(|e| Problem::new(error::NOT_AVAILABLE, e.to_string()))
    }

    /// Removes the endpoints of containers that the engine does not know any more. The engine does not know other engines'
    /// containers either.
    fn gc(&self) -> Result<(), Problem> {
        let Some(engine) = self.config.engine() else { return Ok(()) };
        for endpoint in self.endpoints()? {
            let own = endpoint.origin.as_ref().is_some_and(|origin| origin.engine == engine);
            if own && !self.config.is_valid(&endpoint) {
                self.detach(&endpoint)?;
            }
        }
        Ok(())
    }

    /// The endpoints of this host.
    fn endpoints(&self) -> Result<Vec<api::Endpoint>, Problem> {
        containers::endpoints(&self.client).map_err(|e| self.failed(&e))
    }

    fn detach(&self, endpoint: &api::Endpoint) -> Result<(), Problem> {
        containers::detach(&self.client, endpoint).map_err(|e| self.failed(&e))
    }

    fn failed(&self, error: &anyhow::Error) -> Problem {
        Problem::failed(&self.config.socket(), error)
    }
}
