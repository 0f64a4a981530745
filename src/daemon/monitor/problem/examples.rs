//! Values for the arguments of problems. With them, `docs/reference/problem-codes.md` shows each sentence as `status`
//! prints it.

/// The value of an argument in the example of a code.
pub(super) fn value(code: &str, argument: &str) -> &'static str {
    let own = BY_CODE.iter().find(|row| (row.0, row.1) == (code, argument)).map(|row| row.2);
    let usual = || BY_ARGUMENT.iter().find(|row| row.0 == argument).map(|row| row.1);
    own.or_else(usual).unwrap_or_else(|| panic!("give {argument} of {code} an example in {}", file!()))
}

/// Arguments that mean the same in most problems.
const BY_ARGUMENT: &[(&str, &str)] = &[
    ("accepted", "0"),
    ("address", "192.0.2.1"),
    ("all", "254"),
    ("although", "past its ingress rules"),
    ("away", "host-c"),
    ("container", "web"),
    ("containers", "web"),
    ("count", "3"),
    ("difference", "is not encrypted"),
    ("directory", "/var/lib/vxmesh"),
    ("dockerd", "/var/run/docker.sock"),
    ("endpoint", "web"),
    ("holder", "host-c"),
    ("host", "host-a"),
    ("hosts", "host-c, host-d"),
    ("id", "3f9c1a7be204"),
    ("if_attached", ""),
    ("if_moved", ""),
    ("if_old", ""),
    ("if_silent", ""),
    ("interface", "eth1"),
    ("key", "vxmesh.allow"),
    ("label", "vxmesh.options-unknown"),
    ("largest", "1350"),
    ("level", "0.5"),
    ("mac", "52:54:00:12:34:56"),
    ("mtu", "1450"),
    ("name", "host-a"),
    ("network", "blue"),
    ("new", "host-c"),
    ("node", "host-b"),
    ("nodes", "host-b, host-c"),
    ("open", "red"),
    ("percent", "12"),
    ("pid", "4711"),
    ("plugin", "vxmesh:swarm"),
    ("port", "7946"),
    ("release", "0.1"),
    ("resource", "IPv4 subnets"),
    ("ruled", "blue"),
    ("seconds", "45"),
    ("sent", "2"),
    ("service", "shop"),
    ("services", "shop"),
    ("settings", "ingress rules"),
    ("sort", "container"),
    ("subject", "service:shop"),
    ("subnet", "10.1.0.0/24"),
    ("swarms", "k3v8x2 (managed by host-a), p9d4m7 (managed by host-c)"),
    ("used", "240"),
    ("user", "container web"),
    ("version", "0.4.0"),
    ("vni", "4096"),
    ("voters", "host-a, host-b, host-c"),
    ("which", "between workers"),
    ("worker", "1"),
    ("writer", "state"),
];

/// The code, the argument and its value, in the order of the table of problems.
#[rustfmt::skip] // a table
pub(super) const BY_CODE: &[(&str, &str, &str)] = &[
    ("address_missing", "why", "interface eth0 with this host's address 192.0.2.1 is down or has no carrier: connect \
        it"),
    ("identity_shared", "notice", "the data directory of node host-a may be a copy, since this machine has another \
        machine-id than at the last start, and no other node answers: start one, or run `vxmesh cluster recover` if \
        the earlier machine is lost for good, and all other nodes that are not intermittent"),
    ("cluster_awaited", "why", "this host waits for its cluster: host-a is about to set it up"),
    ("cluster_split", "host", "the host at 192.0.2.7"),
    ("host_removed", "notice", "this host was removed from the cluster by host-b: run `vxmesh cluster leave` to \
        start afresh"),
    ("records_left_out", "kind", "networks"),
    ("records_left_out", "refusal", "oversize"),
    ("intermittent_ignored", "why", "--intermittent needs vxmesh 0.4 on all hosts of the cluster: upgrade host-b \
        first, or remove what is gone for good with `vxmesh node rm NODE`"),
    ("ranges_unsettled", "command", "`vxmesh node rm host-b host-c`"),
    ("ranges_exhausted", "command", "`vxmesh node rm host-b host-c`"),
    ("config_refused", "why", "/etc/vxmesh/vxmesh.toml, line 3: there is no key \"behind_nat\": did you mean \
        `behind-nat`?"),
    ("seccomp_missing", "why", "Invalid argument (os error 22)"),
    ("disk_hangs", "harm", "commands wait, and other hosts hear nothing new of this one"),
    ("directory_exposed", "command", "chmod 700 /var/lib/vxmesh"),
    ("resolv_conf_unreadable", "why", "Permission denied (os error 13)"),
    ("resolv_conf_unrestored", "file", "/etc/netns/web/resolv.conf"),
    ("resolv_conf_unrestored", "why", "cannot restore /etc/netns/web/resolv.conf, which still names 127.0.0.11: \
        Read-only file system (os error 30)"),
    ("resolver_unreachable", "file", "/run/vxmesh/resolv/blue"),
    ("interface_unopened", "why", "cannot enter the network namespace; the daemon needs CAP_SYS_ADMIN: Operation not \
        permitted (os error 1)"),
    ("interface_unrestored", "why", "Network is down (os error 100)"),
    ("namespace_unseen", "why", "the daemon cannot see /run/netns/web: start the daemon where it sees the host's \
        /run/netns, or detach the endpoint if its container is gone"),
    ("subnet_routes_missing", "why", "Network is down (os error 100)"),
    ("reply_routes_missing", "why", "Network is down (os error 100)"),
    ("namespace_unvisited", "why", "cannot enter the network namespace; the daemon needs CAP_SYS_ADMIN: Operation \
        not permitted (os error 1)"),
    ("dns_missing", "why", "cannot write nameserver 127.0.0.11 to /etc/netns/web/resolv.conf: Read-only file system \
        (os error 30)"),
    ("endpoint_cut_off", "why", "there is no network \"blue\""),
    ("endpoint_namesakes", "other", "Web"),
    ("reattach_refused", "why", "there is no network \"blue\""),
    ("reattach_without_rules", "why", "policy needs vxmesh 0.3 on all hosts of the cluster: upgrade host-b first, or \
        remove what is gone for good with `vxmesh node rm NODE`"),
    ("docker_away", "failure", "Docker's API at /var/run/docker.sock does not answer: Connection refused (os error \
        111)"),
    ("docker_refuses", "failure", "Docker says: The swarm does not have a leader"),
    ("plugin_socket_missing", "path", "/run/docker/plugins/vxmesh.sock"),
    ("plugin_socket_missing", "why", "Permission denied (os error 13)"),
    ("plugin_socket_missing", "remedy", "let it write there"),
    ("context_socket_missing", "path", "/run/vxmesh/docker.sock"),
    ("context_socket_missing", "why", "Address already in use (os error 98)"),
    ("context_socket_missing", "remedy", "end that process"),
    ("context_for_root_only", "path", "/run/vxmesh/docker.sock"),
    ("context_for_root_only", "why", "Operation not permitted (os error 1)"),
    ("docker_job_fails", "job", "docker-events"),
    ("docker_job_fails", "harm", "new containers get no names or rules"),
    ("docker_job_fails", "why", "Docker's answer to /events cannot be read: EOF while parsing a value"),
    ("docker_job_hangs", "job", "docker-check"),
    ("docker_job_hangs", "harm", "problems with Docker go unnoticed"),
    ("swarm_network_refused", "why", "subnet 10.1.0.0/24 overlaps 10.1.0.0/16 of network red: choose another subnet"),
    ("swarm_network_misnamed", "why", "network blue exists already (8d02c6e1f7a9): choose another name, or remove it \
        first"),
    ("swarm_network_stays", "why", "container web still runs on it; remove that"),
    ("swarm_service_fault", "fault", "has the label \"vxmesh.allow\", which its containers do not get: give it with \
        --container-label, or in a stack under labels, not under deploy"),
    ("swarm_service_stays", "why", "this host cannot write its state at present"),
    ("network_label_wrong", "why", "the label \"vxmesh.allow\" does nothing on a network: give it to containers, or \
        rules as in --opt allow=pypi.org"),
    ("docker_user_missed", "port", "8080/tcp"),
    ("docker_user_missed", "rule", "-A DOCKER-USER -i eth0 -j DROP"),
    ("docker_user_missed", "command", "iptables -I INPUT -p tcp --dport 8080 -i eth0 -j DROP"),
    ("docker_user_unchecked", "why", "cannot run iptables: Permission denied (os error 13)"),
    ("container_stopped", "why", "Docker says: network blue not found"),
    ("container_undescribed", "why", "this host cannot write its state at present"),
    ("labels_refused", "why", "there is no label \"vxmesh.alow\": write \"vxmesh.allow\""),
    ("labels_too_many", "key", "team"),
    ("label_not_in_force", "why", "the network of pod shop has started without it, so stop and start the pod"),
    ("annotation_ignored", "key", "vxmesh/allow"),
    ("label_of_podman", "key", "vxmesh.service"),
    ("engine_reported", "sentence", "the scheduler does not answer: start it"),
    ("job_fails", "job", "checkpoint"),
    ("job_fails", "harm", "a crash of the daemon would reset connections"),
    ("job_fails", "why", "cannot save the flows for the next start in /var/lib/vxmesh: Input/output error (os error \
        5)"),
    ("job_hangs", "job", "routes"),
    ("job_hangs", "harm", "containers' routes are not kept up"),
    ("tables_nearly_full", "warning", "the cluster's tables are 85 % full, because the entries of all hosts take 425 \
        of 500 MB, the largest part written by host-b: remove unused hosts, networks and containers, or set up a \
        second cluster"),
    ("relay_full", "limit", "256"),
    ("metrics_port_closed", "address", "192.0.2.1:9105"),
    ("metrics_port_closed", "why", "Address already in use (os error 98)"),
    ("network_vni_taken", "other", "red"),
    ("network_namesakes", "other", "Blue"),
    ("silent_public", "command", "`vxmesh node rm host-b`"),
    ("silent_hidden", "command", "`vxmesh node rm host-b`"),
    ("silent_at_same_address", "other", "host-c"),
    ("silent_replaced", "command", "`vxmesh node rm 3f9c1a7be204`"),
    ("data_port_closed_to", "port", "4789"),
    ("data_port_closed_from", "port", "4789"),
    ("relay_keeps_no_connection", "why", "Connection refused (os error 111)"),
    ("node_unchecked", "why", "host host-b has too many questions: try again"),
    ("node_namesakes", "other", "Host-B"),
    ("edge_missing", "why", "cannot set up the connection to the edge process: Too many open files (os error 24)"),
    ("edge_hangs", "command", "\"kill -9 4711\""),
    ("edge_outdated", "harm", ""),
    ("egress_closed", "why", "Too many open files (os error 24)"),
    ("edge_tcp_quota", "limit", "65536"),
    ("edge_udp_quota", "limit", "16384"),
    ("port_closed", "port", "8080/tcp"),
    ("port_closed", "why", "nginx (process 812) has it"),
    ("ports_closed", "ports", "8080-8089/tcp"),
    ("ports_closed", "why", "another program has it"),
    ("port_published_twice", "port", "8080:80/tcp"),
    ("port_published_twice", "why", "service shop has it"),
    ("host_interface_missing", "why", "cannot keep vxmesh0: Operation not permitted (os error 1)"),
    ("host_routes_failed", "why", "Network is down (os error 100)"),
    ("host_route_left_out", "why", "the host has a route of its own there, or the addresses are public"),
    ("bypass_by_interface", "interface", "\"eth1\""),
    ("bypass_by_interface", "limit", "rules"),
    ("bypass_by_interface", "remedy", "take the container off that network, or remove the interface"),
    ("bypass_by_port", "port", "8080"),
    ("services_idle", "names", "service shop"),
    ("services_idle", "first", "shop"),
    ("port_opened_by_docker", "ports", "8080/tcp"),
    ("service_namesakes", "other", "8d02c6e1f7a9"),
    ("vip_taken", "address", "10.1.0.9"),
    ("vip_taken", "holder", "the address of endpoint web, which has it"),
    ("flows_incomplete", "names", "web"),
    ("flow_log_unwritable", "path", "/var/log/vxmesh/flows.json"),
    ("flow_log_unwritable", "why", "No space left on device (os error 28)"),
    ("flow_log_behind", "path", "/var/log/vxmesh/flows.json"),
    ("unreached_other_family", "address", "2001:db8::2"),
    ("unreached_other_family", "own", "192.0.2.1"),
    ("unreached_at_its_address", "address", "192.0.2.2"),
    ("unreached_at_its_address", "remedy", "open TCP and UDP 7946 to host-b in firewalls and security groups, and \
        forward them if it is behind NAT"),
    ("unreached_at_own_address", "remedy", "open TCP and UDP 7946 to host-a in firewalls and security groups, and \
        forward them if it is behind NAT"),
    ("unreached_translated", "finding", "sees this host at 203.0.113.8 instead of 192.168.1.2, so this host is \
        behind NAT: restart this daemon with --behind-nat (`behind-nat = true` in /etc/vxmesh/vxmesh.toml), or with \
        --advertise 203.0.113.8 --listen 192.168.1.2 (the keys `advertise` and `listen`) if the ports are forwarded \
        to it"),
    ("unreached_maybe_translated", "address", "192.168.1.2"),
    ("unreached_maybe_translated", "remedy", "restart this daemon with --behind-nat (`behind-nat = true` in \
        /etc/vxmesh/vxmesh.toml), or with --advertise PUBLIC-ADDRESS --listen 192.168.1.2 (the keys `advertise` and \
        `listen`) if the ports are forwarded to it"),
    ("unreached_link_blocked", "port", "4789"),
    ("unreached_other_data_port", "port", "4790"),
    ("unreached_other_data_port", "own", "4789"),
    ("worker_stalled", "harm", "its containers have no network"),
];
