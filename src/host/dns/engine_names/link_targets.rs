//! The containers that a link may mean although they are down, so that its alias leads to no other container meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::container::EngineContainer;

/// The containers that this host has or had, without their addresses.
#[derive(Debug, Default)]
pub(super) struct LinkTargets {
    /// All that exist, by id.
    existing: BTreeMap<String, EngineContainer>,
    /// Those that were removed, renamed or disconnected, as they were before, by their name in lower case. Compose
    /// replaces a container in such steps. Each stays while a running container has a link to that name.
    former: BTreeMap<String, EngineContainer>,
}

impl LinkTargets {
    pub(super) fn all(&self) -> impl Iterator<Item = &EngineContainer> {
        self.existing.values().chain(self.former.values())
    }

    /// Forgets containers whose state is no longer known, without taking them for removed.
    pub(super) fn forget(&mut self, is_unknown: impl Fn(&str) -> bool) {
        self.existing.retain(|id, _| !is_unknown(id));
    }

    /// Adds or replaces a container, or removes it if it is `None`. `running` has the containers whose links count.
    pub(super) fn update(
        &mut self,
        id: &str,
        container: Option<EngineContainer>,
        running: &BTreeMap<String, Arc<EngineContainer>>,
    ) {
        if let Some(before) = self.existing.remove(id)
            && !container.as_ref().is_some_and(|now| keeps_name_and_networks(&before, now))
        {
            self.former.insert(before.name.to_ascii_lowercase(), before);
        }

        if let Some(mut container) = container {
            container.networks.iter_mut().for_each(|network| network.addresses.clear());
            self.existing.insert(id.to_owned(), container);
        }

        let linked = || running.values().flat_map(|client| &client.networks).flat_map(|place| place.links.values());
        self.former.retain(|name, _| linked().any(|targets| targets.contains(name)));
    }
}

fn keeps_name_and_networks(before: &EngineContainer, now: &EngineContainer) -> bool {
    before.name == now.name && before.networks.iter().all(|old| now.networks.iter().any(|new| new.name == old.name))
}
