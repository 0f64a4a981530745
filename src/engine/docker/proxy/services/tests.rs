use super::*;

/// A port in Docker's form, with `PublishedPort` only if it is not 0.
fn port(published: u16, target: u16, protocol: &str) -> Value {
    let mut port = json!({"Protocol": protocol, "TargetPort": target, "PublishMode": "ingress"});
    if published != 0 {
        port["PublishedPort"] = published.into();
    }
    port
}

fn spec(name: &str, ports: &[Value]) -> Value {
    json!({
        "Name": name,
        "Labels": {"a": "b"},
        "TaskTemplate": {"ContainerSpec": {"Image": "busybox"}, "ForceUpdate": 7},
        "EndpointSpec": {"Mode": "vip", "Ports": ports},
    })
}

/// The specification that dockerd gets from the proxy, in a swarm with `services`.
fn sent(mut spec: Value, services: &[Value]) -> Result<Value, String> {
    let ports = take_ports(&mut spec).map_err(|refusal| refusal.1)?;
    if !ports.is_empty() || !bound_ports(&spec).is_empty() {
        put_label(&mut spec, ports, services).map_err(|refusal| refusal.1)?;
    }
    Ok(spec)
}

/// A service as dockerd answers and the proxy shows it.
fn shown(spec: Value) -> Value {
    let mut service = json!({"ID": "x", "Spec": spec, "Endpoint": {"Spec": {"Mode": "vip"}}});
    show(&mut service);
    service
}

/// The label that a service with these ports gets.
fn label_of(ports: &[Value], services: &[Value]) -> Value {
    sent(spec("web", ports), services).unwrap()["Labels"][PUBLISH_LABEL].clone()
}

#[test]
fn ports_for_all_nodes_travel_as_a_label_and_nothing_else_changes() {
    let host = json!({"TargetPort": 22, "PublishedPort": 22, "PublishMode": "host"});
    let ports = [port(8080, 80, "tcp"), host.clone(), port(5353, 53, "udp")];
    let mut expected = spec("web", &[host]);
    expected["Labels"][PUBLISH_LABEL] = json!("8080:80/tcp,5353:53/udp");
    assert_eq!(sent(spec("web", &ports), &[]).unwrap(), expected);
}

#[test]
fn a_service_without_ports_stays_as_it_is() {
    for spec in [spec("web", &[]), json!({"Name": "web"}), json!({"Name": "web", "Labels": null})] {
        assert_eq!(sent(spec.clone(), &[]).unwrap(), spec);
    }
}

#[test]
fn the_client_sees_ports_and_no_label() {
    let ports = [port(8080, 80, "tcp"), port(5353, 53, "udp")];
    let service = shown(sent(spec("web", &ports), &[]).unwrap());
    assert_eq!(service["Spec"], spec("web", &ports));
    assert_eq!(service["Endpoint"]["Spec"]["Ports"], json!(ports));
    assert_eq!(service["Endpoint"]["Ports"], json!(ports));
}

#[test]
fn the_specification_before_an_update_is_shown_alike() {
    let ports = [port(8080, 80, "tcp")];
    let mut service = json!({
        "Spec": sent(spec("web", &[]), &[]).unwrap(),
        "PreviousSpec": sent(spec("web", &ports), &[]).unwrap(),
    });
    show(&mut service);
    assert_eq!(service, json!({"Spec": spec("web", &[]), "PreviousSpec": spec("web", &ports)}));
}

#[test]
fn an_update_that_adds_or_removes_a_port_begins_with_what_was_shown() {
    let ports = [port(8080, 80, "tcp"), port(9090, 90, "tcp")];
    let service = shown(sent(spec("web", &ports[..1]), &[]).unwrap());
    let mut more = service["Spec"].clone();
    more["EndpointSpec"]["Ports"].as_array_mut().unwrap().push(ports[1].clone());
    let more = sent(more, &[service]).unwrap();
    assert_eq!(more["Labels"][PUBLISH_LABEL], "8080:80/tcp,9090:90/tcp");
    let mut none = shown(more)["Spec"].clone();
    none["EndpointSpec"]["Ports"] = json!([]);
    assert_eq!(sent(none, &[]).unwrap(), spec("web", &[]));
}

#[test]
fn missing_numbers_are_the_first_free_ones() {
    let others = [shown(sent(spec("db", &[port(30000, 1, "tcp")]), &[]).unwrap())];
    let ports = [port(0, 80, "tcp"), port(30001, 81, "tcp"), port(0, 82, "tcp"), port(0, 53, "udp")];
    let label = label_of(&ports, &others);
    assert_eq!(label, "30002:80/tcp,30001:81/tcp,30003:82/tcp,30000:53/udp");
}

#[test]
fn a_service_that_is_deployed_again_keeps_its_numbers() {
    let before = shown(sent(spec("web", &[port(30007, 80, "tcp")]), &[]).unwrap());
    assert_eq!(label_of(&[port(0, 80, "tcp")], &[before]), "30007:80/tcp");
}

#[test]
fn a_port_of_another_service_is_refused() {
    let other = shown(sent(spec("db", &[port(8080, 1, "tcp")]), &[]).unwrap());
    let ports = [port(8080, 80, "tcp")];
    let refused = sent(spec("web", &ports), std::slice::from_ref(&other)).unwrap_err();
    assert_eq!(refused, "port 8080/tcp is already published by service db: choose another");
    assert!(sent(spec("db", &ports), &[other]).is_ok());
    let twice = [port(8080, 80, "tcp"), port(8080, 81, "tcp")];
    assert!(sent(spec("web", &twice), &[]).unwrap_err().contains("already published by service web:"));
}

#[test]
fn a_label_that_the_user_writes_counts_as_well() {
    let mut spec = spec("web", &[port(8080, 80, "tcp"), port(9090, 90, "tcp")]);
    spec["Labels"][PUBLISH_LABEL] = json!("8080:80,5353:53/udp");
    let label = sent(spec.clone(), &[]).unwrap()["Labels"][PUBLISH_LABEL].clone();
    assert_eq!(label, "8080:80/tcp,5353:53/udp,9090:90/tcp");
    spec["Labels"][PUBLISH_LABEL] = json!("eighty");
    assert!(sent(spec, &[]).unwrap_err().starts_with("the label vxmesh.publish=\"eighty\" "));
}

#[test]
fn what_dockerd_refuses_is_left_to_it() {
    let mut dnsrr = spec("web", &[port(8080, 80, "tcp")]);
    dnsrr["EndpointSpec"]["Mode"] = json!("dnsrr");
    let strange = [json!({"TargetPort": 70000}), json!({"TargetPort": "80"}), json!(7)];
    for spec in [dnsrr, spec("web", &strange), json!([]), json!("web"), json!({"Labels": 7})] {
        assert_eq!(sent(spec.clone(), &[]).unwrap(), spec);
    }
}

#[test]
fn labels_of_a_strange_form_do_no_harm() {
    let mut spec = json!({"Labels": 7, "EndpointSpec": {"Ports": [port(8080, 80, "tcp")]}});
    let ports = take_ports(&mut spec).unwrap();
    put_label(&mut spec, ports, &[]).unwrap();
    assert_eq!(spec["Labels"], 7);
}

#[test]
fn ports_that_stay_with_docker_avoid_those_in_labels() {
    let shop = shown(sent(spec("shop", &[port(8080, 80, "tcp"), port(0, 81, "tcp")]), &[]).unwrap());
    let admin = json!({"Spec": spec("admin", &[port(0, 80, "tcp")]), "Endpoint": {"Ports": [port(30001, 80, "tcp")]}});
    let services = [shop, admin];

    let refused = number_in_place(&mut spec("admin", &[port(8080, 80, "tcp")]), &services).unwrap_err();
    assert!(refused.1.contains("already published by service shop:"), "{}", refused.1);

    let mut grown = spec("admin", &[port(0, 80, "tcp"), port(0, 90, "tcp"), port(8080, 53, "udp")]);
    number_in_place(&mut grown, &services).unwrap();
    assert_eq!(grown, spec("admin", &[port(0, 80, "tcp"), port(30002, 90, "tcp"), port(8080, 53, "udp")]));
}

#[test]
fn services_that_already_share_a_port_can_be_updated() {
    let ports = [port(30000, 80, "tcp")];
    let services = [shown(sent(spec("web", &ports), &[]).unwrap()), shown(spec("admin", &ports))];

    assert_eq!(label_of(&ports, &services), "30000:80/tcp");
    assert_eq!(label_of(&[port(0, 80, "tcp")], &services), "30000:80/tcp");
    number_in_place(&mut spec("admin", &ports), &services).unwrap();
}

const BOUND: &str = "127.0.0.1:5432:5432, tailscale0:9000:9000";

fn labelled(name: &str, label: &str, ports: &[Value]) -> Value {
    let mut spec = spec(name, ports);
    spec["Labels"][PUBLISH_LABEL] = label.into();
    spec
}

#[test]
fn bound_entries_are_never_shown_as_ports_and_survive_what_the_client_sends_back() {
    let stored = sent(labelled("db", &format!("81:81, {BOUND}"), &[port(8080, 80, "tcp")]), &[]).unwrap();
    assert_eq!(stored["Labels"][PUBLISH_LABEL], format!("{BOUND},81:81/tcp,8080:80/tcp"));

    let mut service = json!({"Spec": stored, "PreviousSpec": stored});
    show(&mut service);

    let public = [port(81, 81, "tcp"), port(8080, 80, "tcp")];
    assert_eq!(service["Endpoint"], json!({"Ports": public, "Spec": {"Ports": public}}));
    for spec in ["Spec", "PreviousSpec"] {
        assert_eq!(service[spec], labelled("db", BOUND, &public), "{spec}");
        assert_eq!(sent(service[spec].clone(), std::slice::from_ref(&service)).unwrap(), stored, "{spec}");
    }
}

#[test]
fn a_label_that_drops_a_bound_entry_closes_it() {
    let services = [shown(sent(labelled("db", BOUND, &[]), &[]).unwrap())];
    assert_eq!(sent(spec("db", &[]), &services).unwrap(), spec("db", &[]));

    let public = sent(spec("db", &[port(0, 5432, "tcp")]), &services).unwrap();
    assert_eq!(public["Labels"][PUBLISH_LABEL], "30000:5432/tcp");
}

#[test]
fn a_bound_number_that_is_public_too_is_refused() {
    let host = json!({"TargetPort": 1, "PublishedPort": 5432, "PublishMode": "host"});
    for spec in [
        labelled("db", BOUND, &[port(5432, 1, "tcp")]),
        labelled("db", BOUND, &[host]),
        labelled("db", "5432:1,[::1]:5432:1", &[]),
    ] {
        let refused = sent(spec, &[]).unwrap_err();
        assert!(refused.starts_with("port 5432/tcp has an address in the label"), "{refused}");
    }
    assert!(sent(labelled("db", BOUND, &[port(5432, 1, "udp")]), &[]).is_ok());
}

#[test]
fn a_bound_port_is_refused_without_a_virtual_ip() {
    let mut spec = labelled("db", BOUND, &[]);
    spec["EndpointSpec"]["Mode"] = json!("dnsrr");
    assert!(sent(spec, &[]).unwrap_err().ends_with("use --endpoint-mode vip"));
}

#[test]
fn only_different_addresses_share_a_number() {
    let db = shown(sent(labelled("db", "127.0.0.1:30000:1,[::1]:30000:2", &[port(80, 80, "tcp")]), &[]).unwrap());
    let vpn = labelled("web", "100.64.0.1:30000:1", &[]);
    let services = [db.clone(), shown(sent(vpn, &[db]).unwrap())];

    for clashing in [
        spec("web", &[port(30000, 1, "tcp")]),
        labelled("web", "127.0.0.1:30000:1", &[]),
        labelled("web", "0.0.0.0:30000:1", &[]),
        labelled("web", "127.0.0.1:80:1", &[]),
    ] {
        assert!(sent(clashing, &services).unwrap_err().contains("already published by service db:"));
    }
    assert!(number_in_place(&mut spec("new", &[port(30000, 1, "tcp")]), &services).is_err());

    let grown = sent(labelled("new", "eth1:30001:1", &[port(0, 2, "tcp")]), &services).unwrap();
    assert_eq!(grown["Labels"][PUBLISH_LABEL], "eth1:30001:1,30002:2/tcp");
}
