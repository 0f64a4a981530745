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
//! | `result` | results, in the configuration's version |
//! | `error` | error codes and error results |
//! | `loopback` | the `loopback` plug-in, which containerd also needs |
//! | [`install`] | installs the symlink and a network's conflist |

mod error;
pub mod install;
mod keys;
mod loopback;
mod request;
mod result;
#[cfg(test)]
mod tests;

use std::io::{Read, Write};
use std::path::Path;
use std::process::ExitCode;

use serde_json::Value;

use self::error::CniError;
use self::request::{CniCommand, CniConfig, CniEnv};
use super::containers;
use super::podman::labels::PluginKind;
use crate::api;
use crate::client::Client;

const CNI_PLUGIN_NAME: &str = "vxmesh-cni";
/// The size limit of the configuration on stdin, in bytes.
const MAX_CNI_CONFIG_SIZE: u64 = 1 << 20;

/// Whether this binary was invoked as a CNI plug-in. `program` is `argv[0]`.
pub(crate) fn is_called(program: &Path) -> bool {
    program.file_name().is_some_and(|name| name == CNI_PLUGIN_NAME || name == loopback::LOOPBACK_PLUGIN_NAME)
}

/// Runs one CNI command.
pub fn main(program: &Path) -> ExitCode {
    let mut text = String::new();
    let read = std::io::stdin().take(MAX_CNI_CONFIG_SIZE).read_to_string(&mut text);
    let version = request::version(&text);

    let done = match read {
        Ok(_) if program.file_name().is_some_and(|name| name == loopback::LOOPBACK_PLUGIN_NAME) => {
            loopback::run(&env_variable, &version)
        }
        Ok(_) => run(&env_variable, &text),
        Err(e) => Err(CniError::new(error::CNI_ERR_IO, format!("cannot read the configuration: {e}"))),
    };

    let (page, status) = match done {
        Ok(None) => return ExitCode::SUCCESS,
        Ok(Some(result)) => (result, ExitCode::SUCCESS),
        Err(problem) => (problem.to_json(&version), ExitCode::FAILURE),
    };
    // The engine may have closed the pipe. It has the exit status.
    let _ = writeln!(std::io::stdout(), "{page}");
    status
}

fn env_variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// Returns the result for the engine, if the command has one.
fn run(variable: &dyn Fn(&str) -> Option<String>, text: &str) -> Result<Option<Value>, CniError> {
    let command = CniCommand::of(variable)?;
    if command == CniCommand::Version {
        return Ok(Some(result::versions(&request::version(text))));
    }

    let config = CniConfig::parse(text)?;
    let client = Client::new(config.socket()).map_err(|e| CniError::failed(&config.socket(), &e))?;
    let plugin = CniPlugin { client, config };

    match command {
        CniCommand::Add => plugin.add(&CniEnv::of(variable)?).map(Some),
        CniCommand::Del => plugin.del(&CniEnv::of(variable)?).map(|()| None),
        CniCommand::Check => plugin.check(&CniEnv::of(variable)?).map(|()| None),
        CniCommand::Status => plugin.status().map(|()| None),
        CniCommand::Gc => plugin.gc().map(|()| None),
        CniCommand::Version => Ok(None),
    }
}

struct CniPlugin {
    client: Client,
    config: CniConfig,
}

impl CniPlugin {
    fn add(&self, call: &CniEnv) -> Result<Value, CniError> {
        let request = self.config.attach(call)?;
        let settings = self.config.settings(call)?;
        let labels = self.config.labels()?;
        let resolvers =
            self.config.resolver()?.addresses(&self.client, &request.network).map_err(|e| self.failed(&e))?;
        let endpoint = containers::attach(&self.client, PluginKind::Cni, request, settings, labels)
            .map_err(|e| self.failed(&e))?;
        Ok(result::added(&self.config, &endpoint, call, &resolvers))
    }

    /// DEL is idempotent, because engines repeat it.
    fn del(&self, call: &CniEnv) -> Result<(), CniError> {
        for endpoint in self.endpoints()?.iter().filter(|e| call.is_of(e)) {
            self.detach(endpoint)?;
        }
        Ok(())
    }

    fn check(&self, call: &CniEnv) -> Result<(), CniError> {
        let all = self.endpoints()?;
        let Some(endpoint) = all.iter().find(|e| call.is_of(e)) else {
            return Err(CniError::new(
                error::CNI_ERR_UNKNOWN_CONTAINER,
                format!("container {} has no interface {} on this host", call.container, call.ifname),
            ));
        };
        let mut missing = self.config.previous_addresses();
        missing.retain(|ip| !endpoint.addresses.iter().any(|a| a.to_string() == *ip));
        if missing.is_empty() {
            return Ok(());
        }
        let why = format!("endpoint {} no longer has the address {}", endpoint.name, missing.join(", "));
        Err(CniError::new(error::CNI_ERR_OTHER, why))
    }

    /// STATUS: ready while the configuration is valid, the daemon answers, and the network exists.
    fn status(&self) -> Result<(), CniError> {
        self.config.check_keys().map_err(|why| CniError::new(error::CNI_ERR_NOT_AVAILABLE, why))?;
        let network = self.client.network(&self.config.network);
        network.map(drop).map_err(|e| CniError::new(error::CNI_ERR_NOT_AVAILABLE, e.to_string()))
    }

    /// GC: removes endpoints that are not in the engine's list of valid attachments. That list lacks other engines'
    /// containers, so only endpoints with this engine's origin are removed.
    fn gc(&self) -> Result<(), CniError> {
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
    fn endpoints(&self) -> Result<Vec<api::Endpoint>, CniError> {
        containers::endpoints(&self.client).map_err(|e| self.failed(&e))
    }

    fn detach(&self, endpoint: &api::Endpoint) -> Result<(), CniError> {
        containers::detach(&self.client, endpoint).map_err(|e| self.failed(&e))
    }

    fn failed(&self, error: &anyhow::Error) -> CniError {
        CniError::failed(&self.config.socket(), error)
    }
}
