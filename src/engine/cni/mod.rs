//! The CNI plug-in: containerd, cri-o, Nomad and Podman 4 run this binary as `vxmesh-cni` for each container.
//!
//! The [specification](https://github.com/containernetworking/cni/blob/main/SPEC.md) defines the protocol. Each
//! invocation becomes a few requests to the daemon's API.
//!
//! | file | contents |
//! | --- | --- |
//! | `mod` | the commands |
//! | `request` | parses the environment and the configuration |
//! | `keys` | refuses misspelt keys and annotations |
//! | `answer` | results, in the configuration's version |
//! | `error` | error codes and error results |
//! | `loopback` | the `loopback` plug-in, which containerd also needs |
//! | [`install`] | installs the symlink and a network's conflist |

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

const NAME: &str = "vxmesh-cni";
/// The size limit of the configuration on stdin, in bytes.
const CONFIG: u64 = 1 << 20;

/// Whether this binary was invoked as a CNI plug-in. `program` is `argv[0]`.
pub fn is_called(program: &Path) -> bool {
    program.file_name().is_some_and(|name| name == NAME || name == loopback::NAME)
}

/// Runs one CNI command.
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

    /// DEL is idempotent, because engines repeat it.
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

    /// STATUS: ready while the configuration is valid, the daemon answers, and the network exists.
    fn status(&self) -> Result<(), Problem> {
        self.config.check_keys().map_err(|why| Problem::new(error::NOT_AVAILABLE, why))?;
        let network = self.client.get::<api::Network>(&path(&["networks", &self.config.network]));
        network.map(drop).map_err(|e| Problem::new(error::NOT_AVAILABLE, e.to_string()))
    }

    /// GC: removes endpoints that are not in the engine's list of valid attachments. That list lacks other engines'
    /// containers, so only endpoints with this engine's origin are removed.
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
