//! Any frames from and to a container. Each counted byte is in one link, and each record is reported at its end.
#![no_main]

use std::time::Duration;

use libfuzzer_sys::fuzz_target;
use vxmesh_fuzz::core::connections::{
    ConnectionKey, ConnectionStage, ConnectionTable, ObservedFrame, RecordCount, TapDirection,
};
use vxmesh_fuzz::core::plan::{LocalPort, NetworkPlan, NetworkPlanSpec, Plan, PortId};
use vxmesh_fuzz::core::stats::drops::DropReason;
use vxmesh_fuzz::core::stats::traffic::TrafficVolume;
use vxmesh_fuzz::wire::frame::View;
use vxmesh_fuzz::wire::mac::Mac;
use vxmesh_fuzz::wire::vxlan::Vni;

fuzz_target!(|input: &[u8]| {
    let port = PortId::FIRST;
    let ports = vec![LocalPort { id: port, mac: Mac([2; 6]), addresses: Vec::new(), machine: false }];
    let network = NetworkPlan::new(1, Vni::new(7).unwrap(), NetworkPlanSpec { ports, ..NetworkPlanSpec::default() });
    let plan = Plan::new(1, [192, 0, 2, 1].into(), [network.into()]);
    let mut table = ConnectionTable::new(1, RecordCount::default());
    let (mut now, mut reports, mut rest) = (Duration::ZERO, Vec::new(), input);
    // Each frame has two bytes before it: what happens to it, and its length.
    while let [action, len, bytes @ ..] = rest {
        let frame;
        (frame, rest) = bytes.split_at(bytes.len().min(usize::from(*len)));
        let Ok(view) = &View::parse(frame) else { continue };
        let way = if action & 1 == 0 { TapDirection::Sent } else { TapDirection::Received };
        let volume = TrafficVolume::new(1, view.end - view.payload);
        table.count(&plan, now, ObservedFrame { port, way, frame, view, volume });
        if let Some(key) = ConnectionKey::of(way, frame, view).filter(|_| action & 2 != 0) {
            table.note_drop(port, &key, DropReason::Egress);
        }
        now += Duration::from_millis(600) * u32::from(action >> 2);
        table.sweep(now, &|_, _| None);
        reports.extend(table.take_reports());
    }
    table.close(port, now, &|_, _| None);
    reports.extend(table.take_reports());
    let links = reports.iter().flat_map(|report| &report.links).map(|(_, share)| share);
    let ended = reports.iter().flat_map(|report| &report.connections).filter(|it| it.stage != ConnectionStage::Open);
    let of_links = links.fold((0, 0), |sum, it| (sum.0 + it.connections, sum.1 + it.traffic.bytes()));
    assert_eq!(of_links, ended.fold((0, 0), |sum, it| (sum.0 + 1, sum.1 + it.traffic.bytes())));
});
