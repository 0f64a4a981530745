//! Plans and zones that follow changes one by one.

use vxmesh_datapath::core::collections::work;
use vxmesh_datapath::core::plan::schedule::mix;
use vxmesh_datapath::core::plan::{BackendHealth, Neighbor};

use super::*;
use crate::dns::{DnsTransport, DnsVerdict, DnsView, answer};

/// Two networks with a local endpoint each, and services that publish a port on both.
fn with_services(services: u8) -> Tables {
    let mut tables = tables();
    for n in [1, 2] {
        create(&mut tables, n, named(&format!("net{n}"), &[&format!("10.{n}.0.0/16")])).unwrap();
        let own = add(&mut tables, n, 250 + n, endpoint("own")).unwrap();
        tables.bind(&own.id, PortId(n.into()));
    }
    for n in 0..services {
        let (name, published) = (format!("s{n}"), vec![Published::tcp(1000 + u16::from(n), 80)]);
        let service = ServiceCreate { name, aliases: vec!["shared".into()], published, ..ServiceCreate::default() };
        tables.put_service(service.record(id(100 + n), String::new(), vec![id(1), id(2)]));
        tables.put_vips(&id(100 + n), &id(1), [IpAddr::from([10, 1, 0, 5 + n])].into());
    }
    tables
}

fn backend_of(service: u8) -> Option<ServiceMembership> {
    Some(ServiceMembership { service: id(100 + service), weight: 1, standing: BackendHealth::Ready })
}

/// One of few endpoints, which often claim one address, MAC or name.
fn random_endpoint(step: u64) -> EndpointRecord {
    let pick = |what: u64, count: u64| (mix(step * 16 + what) % count) as u8;
    let (network, vtep) = (1 + pick(0, 2), format!("192.0.2.{}", 2 + pick(1, 3)));
    let (name, address) = (format!("c{}", pick(2, 6)), format!("10.{network}.0.{}", 2 + pick(3, 6)));
    let mut endpoint = remote(network, 10 + pick(4, 8), &name, &[&address], &vtep);
    endpoint.mac = Mac([2, 0, 0, 0, 0, pick(5, 6)]);
    endpoint.service = backend_of(pick(6, 3));
    endpoint.default_route = pick(8, 2) == 0;
    endpoint.aliases.extend((pick(9, 3) == 0).then(|| "shared".to_owned()));
    endpoint.allowed.extend((pick(10, 3) == 0).then(|| net("10.1.0.9/32")));
    endpoint.published.extend((pick(11, 4) == 0).then(|| Published::tcp(2000, 81)));
    endpoint
}

fn random_peer_states(seed: u64) -> BTreeMap<IpAddr, PeerState> {
    use PeerState::*;
    let states =
        [Sound, Lossy, Unheard, Doubted(PeerFault::Silent), Lost(PeerFault::Silent), Lost(PeerFault::PathClosed)];
    let state_of = |host: u8| states[mix(seed * 8 + u64::from(host)) as usize % states.len()];
    (2..5).map(|host| (IpAddr::from([192, 0, 2, host]), state_of(host))).collect()
}

/// All that the data plane and DNS say about the addresses, MACs and names of [`random_endpoint`].
fn answers(tables: &mut Tables) -> Vec<String> {
    let (plan, zones) = (tables.plan(), tables.zones());
    let mut all = Vec::new();
    for n in [1, 2] {
        let network = plan.network(tables.get_network(&id(n)).unwrap().vni).unwrap();
        all.push(format!("{:?}", network.members));
        let view = DnsView::new(vec![zones[&id(n)].clone()], tables.subnets());
        let mut questions = vec![("shared".to_owned(), 1), ("tasks.shared".to_owned(), 1), ("s0".to_owned(), 1)];
        for last in 0..10 {
            let (ip, vtep) = (IpAddr::from([10, n, 0, last]), IpAddr::from([192, 0, 2, last]));
            let neighbor: Option<&Neighbor> = network.neighbor(ip);
            let published = [80, 81].map(|port| network.published.contains(ip, 6, port));
            let backends = network.vip(ip).map(|vip| &vip.backends);
            all.push(format!("{ip} {neighbor:?} {published:?} {backends:?} {}", network.is_server(ip)));
            let hairpin_clients = [2, 3, 4].map(|host| plan.is_hairpin_client(ip, [192, 0, 2, host].into()));
            let target = network.lookup(Mac([2, 0, 0, 0, 0, last]));
            all.push(format!("{hairpin_clients:?} {target:?} {} {:?}", network.is_member(vtep), network.places_of(ip)));
            questions.extend([(format!("c{last}"), 1), (format!("{last}.0.{n}.10.in-addr.arpa"), 12)]);
        }
        for (name, kind) in questions {
            let labels = name.split('.').flat_map(|label| [&[label.len() as u8][..], label.as_bytes()].concat());
            let query = [vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0], labels.collect(), vec![0, 0, kind, 0, 1]].concat();
            if let DnsVerdict::Answer(mut reply) = answer(&view, DnsTransport::Tcp, &query, 1) {
                // The order of addresses is free.
                reply.sort_unstable();
                all.push(format!("{name} {reply:?}"));
            }
        }
    }
    all
}

#[test]
#[ignore = "slow: the gate runs it"]
fn tables_that_follow_changes_equal_those_that_are_built_anew() {
    let mut tables = with_services(2);
    for step in 0..300 {
        let endpoint = random_endpoint(step);
        match step % 6 {
            0 | 3 => tables.remove_endpoint(&endpoint.id),
            1 => tables.put_absent_endpoint(endpoint),
            _ => tables.put_endpoint(endpoint),
        };
        tables.set_peer_states(random_peer_states(step / 4));

        let mut anew = with_services(2);
        anew.set_peer_states(random_peer_states(step / 4));
        tables.endpoints.values().for_each(|endpoint| _ = anew.put_endpoint(endpoint.clone()));
        tables.absent.values().for_each(|endpoint| _ = anew.put_absent_endpoint(endpoint.clone()));
        assert_eq!(answers(&mut tables), answers(&mut anew), "step {step}");
    }
}

#[test]
fn published_ports_change_only_with_their_version() {
    let mut tables = with_services(2);
    let mut last = (tables.published_version(), tables.published_port_states(&[]));
    let mut unrelated_changes = 0;
    for step in 0..600 {
        let endpoint = random_endpoint(step);
        let has_changed = match step % 7 {
            0 | 3 => tables.remove_endpoint(&endpoint.id),
            1 => tables.put_absent_endpoint(endpoint),
            2 => tables.set_peer_states(random_peer_states(step)),
            _ => tables.put_endpoint(endpoint),
        };

        let now = (tables.published_version(), tables.published_port_states(&[]));
        if now.0 == last.0 {
            assert_eq!(now.1, last.1, "step {step}");
            unrelated_changes += usize::from(has_changed);
        }
        last = now;
    }
    assert!(unrelated_changes > 20, "{unrelated_changes}");
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build counts no work")]
fn a_new_backend_costs_the_same_beside_many_other_services_backends() {
    let cost = |services: u8| {
        let mut tables = with_services(services);
        let backend = |n: u32, service: u8| {
            let address = IpAddr::from((0x0a01_0100 + n).to_be_bytes()).to_string();
            let id = Id(std::array::from_fn(|at| mix(n.into()).to_le_bytes()[at % 8]));
            let record = remote(1, 0, &format!("c{n}"), &[&address], "192.0.2.2");
            EndpointRecord { id, mac: Mac::for_ip(ip(&address)), service: backend_of(service), ..record }
        };
        (0..100 * u32::from(services)).for_each(|n| _ = tables.put_endpoint(backend(n, (n / 100) as u8)));
        let mut published = (tables.plan(), tables.zones());
        let work = work::of(|| {
            for n in 20_000..20_010 {
                tables.put_endpoint(backend(n, 0));
                published = (tables.plan(), tables.zones());
            }
        });
        let network = published.0.network(tables.get_network(&id(1)).unwrap().vni).unwrap();
        assert!(network.is_server(backend(20_009, 0).addresses[0]));
        work
    };
    let (small, large) = (cost(2), cost(100));
    // The addresses of the one service are spread over more leaves of the large tables.
    assert!(large <= 4 * small, "{small} records among 200 endpoints, {large} among 10,000");
}
