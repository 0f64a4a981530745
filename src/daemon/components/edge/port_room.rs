//! Keeps published ports within the descriptors that the edge process has for them.

use std::collections::BTreeMap;

use vxmesh_controlplane::compact::OrderBy;
use vxmesh_controlplane::tables::ListenSocket;
use vxmesh_datapath::core::edge::message::EdgePortRoom;
use vxmesh_datapath::core::plan::IngressTarget;

/// Keeps the published ports within the edge's limit of open files, by moving those that do not fit from `wanted` to
/// `failed`. Those that are `open` get room first, then those of IPv4.
///
/// `open` has each listener's number, which rises in the order of opening. `room` has the edge's limits on listeners
/// (`sockets`) and on open `files`.
pub(super) fn fit(
    room: EdgePortRoom,
    open: &BTreeMap<ListenSocket, u32>,
    wanted: &mut BTreeMap<ListenSocket, IngressTarget>,
    failed: &mut BTreeMap<ListenSocket, String>,
) {
    let EdgePortRoom { sockets, files, first_lost } = room;
    // A listener is lost if the edge had no free descriptor to receive its socket. It and all later ones are left out,
    // which closes them, so that they get a new socket in the next round.
    let lost = first_lost.filter(|lost| open.values().any(|listener| listener == lost));
    if lost.is_none() && wanted.len() <= sockets as usize {
        return;
    }

    let (mut left_out, mut others): (Vec<_>, Vec<_>) = wanted
        .keys()
        .copied()
        .partition(|binding| lost.zip(open.get(binding)).is_some_and(|(lost, listener)| *listener >= lost));
    others.order_by_key(|binding| !open.contains_key(binding));
    left_out.extend(others.into_iter().skip(sockets as usize));

    let reason = format!(
        "the edge process is limited to {files} open files, which is not enough for its ports and connections; restart \
         the daemon with a higher LimitNOFILE or `ulimit -n`"
    );
    for binding in left_out {
        wanted.remove(&binding);
        failed.insert(binding, reason.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use vxmesh_datapath::wire::vxlan::Vni;

    /// The ports of 1 to 4 that are left out, if 3 and 4 are open, as the listeners 7 and 8.
    fn left_out(sockets: u32, first_lost: Option<u32>) -> Vec<u16> {
        let at = |port: u16| ListenSocket { at: ([0, 0, 0, 0], port).into(), udp: true };
        let target = IngressTarget { vni: Vni::new(7).unwrap(), to: ([10, 1, 0, 2], 80).into(), udp: true };
        let mut wanted: BTreeMap<_, _> = (1..=4).map(|port| (at(port), target)).collect();
        let mut failed = BTreeMap::new();
        let room = EdgePortRoom { sockets, files: 1024, first_lost };
        fit(room, &[(at(3), 7), (at(4), 8)].into(), &mut wanted, &mut failed);
        assert!(wanted.len() + failed.len() == 4 && failed.values().all(|reason| reason.contains("1024 open files")));
        failed.keys().map(|binding| binding.at.port()).collect()
    }

    #[test]
    fn open_ports_keep_their_room() {
        assert!(left_out(4, None).is_empty());
        assert_eq!(left_out(3, None), [2]);
        assert_eq!(left_out(1, None), [1, 2, 4]);
    }

    #[test]
    fn a_port_whose_socket_was_lost_is_closed_once() {
        assert_eq!(left_out(4, Some(7)), [3, 4]);
        assert!(left_out(4, Some(6)).is_empty());
    }
}
