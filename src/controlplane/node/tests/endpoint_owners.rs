//! Two members write entries with one endpoint id, and a third host sees both.

use super::*;

/// Starts `N` members of one cluster.
fn cluster<const N: usize>() -> [NodeState; N] {
    let mut first = start(1, Vec::new());
    for n in 2..=N as u8 {
        let request = RpcRequest::to_join(&identity(n), start(n, Vec::new()).machine.own());
        first.machine.admit(NOW, identity(n).id(), request);
    }
    let entries = entries(&first);
    std::array::from_fn(|n| start(n as u8 + 1, entries.clone()))
}

fn entries(host: &NodeState) -> Vec<SignedEntry> {
    host.machine.replica().entries().cloned().collect()
}

fn tell(from: &NodeState, to: &mut NodeState) -> DirtyRecords {
    to.machine.merge_entries(NOW, from.machine.me(), RpcResponse::Entries(entries(from))).unwrap();
    to.update_tables(NOW)
}

/// The name and the node of the record that a host has for an id.
fn shown(host: &NodeState, id: &Id) -> Option<(String, String)> {
    host.tables.get_endpoint(id).map(|e| (e.name.clone(), host.node_of(e)))
}

#[test]
fn the_first_holder_of_an_id_stays_while_its_entry_lives() {
    // Keys are ordered by node, so each of the two comes first once.
    for swapped in [false, true] {
        let [mut holder, mut other, mut third] = cluster();
        let network = create(&mut holder, "web", "10.1.0.0/24");
        let endpoint = attach(&mut holder, &network, 1);
        let id = endpoint.id;
        if swapped {
            holder.detach(NOW, &endpoint);
            tell(&holder, &mut other);
            std::mem::swap(&mut holder, &mut other);
            forge_endpoint(&mut holder.machine, network, id, Some(&endpoint));
        }
        let of = |name: &str, host: &NodeState| Some((name.to_owned(), host.machine.own().name.clone()));
        tell(&holder, &mut other);
        tell(&holder, &mut third);
        let copy = EndpointRecord { name: "copy".into(), ..endpoint.clone() };
        forge_endpoint(&mut other.machine, network, id, Some(&copy));
        assert_eq!(tell(&other, &mut third).endpoint_owners, [id].into());
        assert_eq!(shown(&third, &id), of("c1", &holder));
        let joined = start(3, entries(&third));
        assert_eq!(shown(&joined, &id), of("c1", &holder), "without a stored order");

        // The holder's entry now has the higher version.
        tell(&other, &mut holder);
        let renamed = EndpointRecord { name: "new".into(), ..endpoint.clone() };
        forge_endpoint(&mut holder.machine, network, id, Some(&renamed));
        tell(&holder, &mut third);
        assert_eq!(shown(&third, &id), of("new", &holder));

        let mut restarted = start(3, entries(&third));
        let stored = third.endpoint_owners.duplicates().map(|(id, owners)| (id, owners.to_vec()));
        restarted.endpoint_owners.restore(stored);
        restarted.rebuild_tables(NOW);
        assert_eq!(shown(&restarted, &id), of("new", &holder));

        forge_endpoint(&mut holder.machine, network, id, None);
        assert_eq!(tell(&holder, &mut third).endpoint_owners, [id].into());
        assert_eq!(shown(&third, &id), of("copy", &other));
        forge_endpoint(&mut other.machine, network, id, None);
        tell(&other, &mut third);
        assert_eq!((shown(&third, &id), third.remote_nodes.len()), (None, 0));
        assert_eq!(third.endpoint_owners.of(&id), []);
    }
}

#[test]
fn a_later_entry_takes_the_place_of_a_detached_local_endpoint() {
    let [mut holder, mut other] = cluster();
    let network = create(&mut holder, "web", "10.1.0.0/24");
    let endpoint = attach(&mut holder, &network, 1);
    holder.tables.bind(&endpoint.id, PortId::FIRST);
    tell(&holder, &mut other);
    let copy = EndpointRecord { name: "copy".into(), ..endpoint.clone() };
    forge_endpoint(&mut other.machine, network, endpoint.id, Some(&copy));
    tell(&other, &mut holder);
    holder.detach(NOW, &endpoint);
    holder.update_tables(NOW);
    assert_eq!(shown(&holder, &endpoint.id), Some(("copy".into(), "n2".into())));
    assert_eq!(holder.tables.port(&endpoint.id), None);
}
