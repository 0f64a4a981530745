//! The problems of Swarm's networks and of services.

use std::net::IpAddr;

use vxmesh_controlplane::tables::{AddressAllocator, Id, NewNetwork, ServiceCreate};

use super::control;
use crate::host::thread_pools::blocking;

#[tokio::test]
async fn status_names_a_full_network() {
    let dir = tempfile::tempdir().unwrap();
    let (control, _events) = control(dir.path());
    let says = |words: &str| control.status().problems.iter().any(|problem| problem.what.contains(words));
    let (subnets, allocator) = (vec!["10.44.0.0/29".parse().unwrap()], AddressAllocator::Engine);
    let new = NewNetwork { name: "tiny".into(), subnets, allocator, ..Default::default() };
    let creator = control.clone();
    let network = blocking(move || creator.provide_network(&new, [1; 32], &[])).await.unwrap().id;
    for n in 2..7 {
        assert!(!says("network tiny is using"));
        let request = ServiceCreate { name: format!("web{n}"), ..Default::default() };
        let service = request.record(Id([n; 32]), String::new(), vec![network]);
        control.provide_service(&service, &[(network, [IpAddr::from([10, 44, 0, n])].into())].into()).unwrap();
    }
    assert!(says("network tiny is using 5 of its 5 addresses"));
}
