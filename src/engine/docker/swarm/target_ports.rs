//! A task keeps the target ports with which it began. An update may change `8080:80` to `8080:81` together with the
//! image, and the old tasks serve until the new ones are ready, or for good if the update pauses.
//!
//! Docker's API does not tell a task's ports, so the service's record remembers them. A task whose container is as the
//! service wants it follows a change at once: its user corrects a wrong port, and Swarm may never replace it.

use std::collections::{BTreeMap, BTreeSet};

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{
    Bind, EngineServiceState, FormerTarget, Id, Protocol, Published, ServiceRecord, Tables,
};

/// Whether [`former_targets`] needs to know the tasks of a service that is to have these ports.
pub(super) fn may_have_former_targets(known: &ServiceRecord, ports: &[Published]) -> bool {
    if !known.engine.former_targets.is_empty() {
        return true;
    }
    known.published != ports
        && ports.iter().any(|port| earlier_form(known, port).is_some_and(|old| old.target != port.target))
}

/// `outdated` has the ids of the containers of earlier specifications.
pub(super) fn former_targets(tables: &Tables, wanted: &ServiceRecord, outdated: &BTreeSet<&str>) -> Vec<FormerTarget> {
    let Some(known) = tables.get_service(&wanted.id).filter(|_| !outdated.is_empty()) else { return Vec::new() };

    let mut all: Vec<FormerTarget> = Vec::new();
    for backend in tables.backends_of(&wanted.id) {
        if !backend.container.as_deref().is_some_and(|id| outdated.contains(id)) {
            continue;
        }

        let key = EngineServiceState::key(&backend.id);
        for ((protocol, target), former) in changed_targets(known, &wanted.published, &backend.id) {
            match all.iter_mut().find(|it| it.protocol == protocol && it.target == target && it.former == former) {
                Some(same) => _ = same.endpoints.insert(key),
                None => all.push(FormerTarget { protocol, target, former, endpoints: [key].into() }),
            }
        }
    }
    all
}

/// An endpoint's own port for each protocol and target where the two differ.
fn changed_targets(known: &ServiceRecord, ports: &[Published], endpoint: &Id) -> BTreeMap<(Protocol, u16), u16> {
    let mut own_ports: BTreeMap<(Protocol, u16), BTreeSet<u16>> = BTreeMap::new();
    for port in ports {
        if let Some(old) = earlier_form(known, port) {
            own_ports.entry((port.protocol, port.target)).or_default().insert(known.engine.target_at(endpoint, old));
        }
    }

    // The balancer sees only the target. If one of several published ports has led there all along, the task listens.
    let changed = own_ports.into_iter().filter(|((_, target), own)| !own.contains(target));
    let mut changed = changed.filter_map(|(place, own)| Some((place, *own.first()?))).into_map();

    // For the same reason, a public port would follow a bound one to its former target, which may be private.
    changed.retain(|&(protocol, target), former| {
        let leads_to_former =
            |old: &&Published| old.protocol == protocol && known.engine.target_at(endpoint, old) == *former;
        let old_binds: Vec<&Option<Bind>> =
            known.published.iter().filter(leads_to_former).map(|old| &old.bind).collect();
        let mut followers = ports.iter().filter(|port| port.protocol == protocol && port.target == target);
        old_binds.contains(&&None) || followers.all(|port| old_binds.contains(&&port.bind))
    });
    changed
}

fn earlier_form<'a>(known: &'a ServiceRecord, port: &Published) -> Option<&'a Published> {
    known
        .published
        .iter()
        .find(|old| old.protocol == port.protocol && old.published == port.published && old.bind == port.bind)
}
