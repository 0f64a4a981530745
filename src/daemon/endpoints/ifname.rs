//! Chooses the name of a container's interface, if the request has none.

use std::collections::BTreeSet;

use vxmesh_controlplane::tables::NetworkRecord;

use crate::daemon::Control;
use crate::host::error::Error;
use crate::host::net::netlink::Netlink;
use crate::host::sandbox::interface::left_behind;
use crate::host::sandbox::netns::Namespace;

const IFNAME_PREFIX: &str = "eth";

impl Control {
    /// The first free `ethN` in a namespace, as Docker counts them.
    ///
    /// Like Docker, refuses a second interface on one network: a script that repeats its `attach` must not add one
    /// each time. The exception is a free eth0, which is always given.
    pub(super) fn free_ifname(&self, namespace: &Namespace, network: &str) -> Result<String, Error> {
        let (state, network) = self.find_network(network)?;
        let mut taken = BTreeSet::new();
        let mut refusal = None;
        for (id, attachment) in &state.node.attachments {
            if attachment.namespace != namespace.id() {
                continue;
            }
            if let Some(endpoint) = state.node.tables.get_endpoint(id)
                && endpoint.network == network.id
            {
                refusal = Some(Error::conflict(format!(
                    "the container already has an interface {} on network {} (endpoint {}): use --ifname to add a \
                     second one",
                    attachment.ifname, network.name, endpoint.name
                )));
            }
            taken.insert(attachment.ifname.clone());
        }
        drop(state);

        let name = namespace.run(|| choose(taken, &network))?;
        match refusal {
            Some(refusal) if name != "eth0" => Err(refusal),
            _ => Ok(name),
        }
    }
}

/// Call this in the container's namespace. `taken` are the interfaces of its endpoints.
fn choose(mut taken: BTreeSet<String>, network: &NetworkRecord) -> Result<String, Error> {
    for link in Netlink::open()?.links()? {
        if !link.is_ours() {
            taken.insert(link.name);
            continue;
        }
        // After a loss of the state, each network gets its old interface back, in any order of the attaches.
        if link.name.starts_with(IFNAME_PREFIX)
            && !taken.contains(&link.name)
            && let Some((_, ips)) = left_behind(&link.name)?
            && ips.iter().any(|ip| network.pool_of(*ip).is_some())
        {
            return Ok(link.name);
        }
    }
    let mut names = (0..=taken.len()).map(|n| format!("{IFNAME_PREFIX}{n}"));
    Ok(names.find(|name| !taken.contains(name)).expect("there is one name more than are taken"))
}
