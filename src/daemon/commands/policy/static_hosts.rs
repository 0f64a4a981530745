//! Names from a container's /etc/hosts. The resolver never sees them, so no answer would open their addresses.

use std::time::Duration;

use crate::api;
use crate::daemon::Control;
use crate::host::error::Error;

const STATIC_HOSTS_TTL: Duration = Duration::from_secs(24 * 3600);
/// RFC 1035, section 2.3.4. The data plane keeps each alias, so its size is bounded.
const MAX_DOMAIN_LEN: usize = 253;

impl Control {
    /// The rules still judge each connection, as after an answer of the resolver.
    pub(in crate::daemon) fn open_static_hosts(&self, reference: &str, hosts: api::StaticHosts) -> Result<(), Error> {
        let state = self.lock();
        let tables = &state.node.tables;
        let endpoint = state.node.endpoint(self.now(), reference)?;
        let Some(port) = tables.port(&endpoint.id) else {
            return Err(Error::conflict(format!(
                "endpoint {reference} is not on this host: send the request to the daemon on its host"
            )));
        };
        let Some(policy) = tables.endpoint_policy(&endpoint.id) else { return Ok(()) };
        drop(state);

        let too_many =
            || Error::conflict(format!("the worker for {reference} cannot accept any more names: send fewer names"));
        for (name, addresses) in hosts.names {
            let name = name.to_ascii_lowercase();
            // The resolver would refuse a denied name. Here, only its addresses can be closed.
            if !policy.needs_addresses_of(&name) && !policy.denies_names() {
                continue;
            }
            if !self.dataplane.open_addresses(port, name.into(), addresses, STATIC_HOSTS_TTL) {
                return Err(too_many());
            }
        }

        for (name, aliases) in hosts.aliases {
            let name = name.to_ascii_lowercase();
            if !policy.needs_addresses_of(&name) {
                continue;
            }
            for alias in aliases.into_iter().filter(|alias| alias.len().max(name.len()) <= MAX_DOMAIN_LEN) {
                if !self.dataplane.alias_name(port, name.as_str().into(), alias.into()) {
                    return Err(too_many());
                }
            }
        }
        Ok(())
    }
}
