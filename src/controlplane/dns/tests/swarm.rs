//! `all.NAME`, and the names of Swarm's networks beside Docker's resolver.

use super::*;

/// A network with the service `db`, whose tasks have the addresses 2 and 3 of the subnet. Only the first is healthy.
fn with_db(network: &str, subnet: u8, role: ZoneRole, alias: &str) -> Arc<DnsZone> {
    let ips = [2, 3, 100].map(|n| [IpAddr::from([10, 0, subnet, n])]);
    let tasks = [("db.1", &ips[0]), ("db.2", &ips[1])].map(|(name, addresses)| ZoneTask { name, addresses, weight: 1 });
    let aliases = [alias.to_owned()];
    let endpoints = tasks.map(|task| ZoneEndpoint { name: task.name, aliases: &aliases, addresses: task.addresses });
    let (vips, running, tasks) = (Some(ips[2].to_vec()), tasks.to_vec(), tasks[..1].to_vec());
    let (ports, preferred) = Default::default();
    let service = ZoneService {
        name: "db",
        aliases: &["store".to_owned()],
        vips,
        tasks,
        preferred,
        running,
        tasks_state: PeerState::Sound,
        running_state: PeerState::Sound,
        ports,
    };
    Arc::new(DnsZone::new(network, false, endpoints, [service]).with_role(role))
}

fn view_of(zones: &[Arc<DnsZone>]) -> DnsView {
    let names = Arc::new(BTreeSet::from([Arc::from("db")]));
    let known = ["blue", "vxmesh-ingress"].map(|network| (network.to_owned(), names.clone()));
    DnsView::new(zones.to_vec(), ["10.0.0.0/16".parse().unwrap()].into()).with_names(known.into())
}

/// The sorted records, or else the code. Docker's resolver gets what is `Refused`.
fn said(view: &DnsView, name: &str) -> String {
    let kind = if name.ends_with(".arpa.") { RecordType::PTR } else { RecordType::A };
    let reply = answered(view, &question(name, kind));
    let data: BTreeSet<String> = reply.answers.iter().map(|record| record.data.to_string()).collect();
    if data.is_empty() { format!("{:?}", reply.response_code) } else { Vec::from_iter(data).join(" ") }
}

#[test]
fn all_has_the_tasks_that_are_not_healthy_too_and_takes_nobodys_name() {
    let view = view_of(&[with_db("blue", 1, ZoneRole::Own, "member")]);
    assert_eq!(said(&view, "tasks.db."), "10.0.1.2");
    for name in ["all.db.", "ALL.store.", "all.db.blue.", "all.db.vxmesh.internal."] {
        assert_eq!(said(&view, name), "10.0.1.2 10.0.1.3", "{name}");
    }
    let view = view_of(&[with_db("blue", 1, ZoneRole::Own, "member"), with_db("red", 2, ZoneRole::Own, "all.db")]);
    assert_eq!(said(&view, "all.db."), "10.0.2.2 10.0.2.3");
}

#[test]
fn docker_is_asked_only_for_names_without_addresses() {
    // The tasks have the service's alias as their hostname.
    let view = view_of(&[with_db("blue", 1, ZoneRole::Swarm, "store")]).of_engine();
    for (names, answer) in [
        (&["db.", "db.blue.", "store."][..], "10.0.1.100"),
        (&["tasks.db.", "tasks.db.blue.", "db.1."], "10.0.1.2"),
        (&["all.store."], "10.0.1.2 10.0.1.3"),
        (&["2.1.0.10.in-addr.arpa."], "db.1.blue."),
        (&["new.", "new.blue."], "Refused"),
    ] {
        names.iter().for_each(|name| assert_eq!(said(&view, name), answer, "{name}"));
    }
    let (tasks, preferred, running, ports) = Default::default();
    let idle = ZoneService {
        name: "db",
        aliases: &[],
        vips: None,
        tasks,
        preferred,
        running,
        tasks_state: PeerState::Sound,
        running_state: PeerState::Sound,
        ports,
    };
    let view = view_of(&[Arc::new(DnsZone::new("blue", false, [], [idle]).with_role(ZoneRole::Swarm))]).of_engine();
    assert_eq!([said(&view, "db."), said(&view, "db.blue.")], ["Refused"; 2]);
}

#[test]
fn the_ingress_network_has_no_names() {
    let ingress = with_db("vxmesh-ingress", 9, ZoneRole::Ingress, "member");
    let view = view_of(std::slice::from_ref(&ingress)).of_engine();
    for name in ["db.", "tasks.db.", "db.1.", "member.", "db.vxmesh-ingress.", "2.9.0.10.in-addr.arpa."] {
        assert_eq!(said(&view, name), "NXDomain", "{name}");
    }
    assert_eq!([said(&view, "all.db."), said(&view, "example.com.")], ["Refused"; 2]);
    // Docker's resolver would prefer the ingress network, by its name.
    let view = view_of(&[ingress, with_db("zoo", 1, ZoneRole::Swarm, "member")]).of_engine();
    assert_eq!([said(&view, "db."), said(&view, "tasks.db.")], ["10.0.1.100", "10.0.1.2"]);
}
