//! Problems of containers' interfaces, names, rules and services.

use vxmesh_controlplane::dns::forward::{MAX_PENDING_QUERIES, MAX_PENDING_QUERIES_PER_CLIENT};
use vxmesh_datapath::core::limits::bounds::GATEWAY_QUERY_RATE;

use super::row::problems;

problems! {
    "dns" {
        Host gateway_query_rate[container]() =>
            "DNS queries from {container} to its gateway exceed {GATEWAY_QUERY_RATE} per second and are being dropped"
            Do "enable DNS caching in the container";
        Host queries_over_limit() => "DNS queries for external names are failing"
            Because "too many are pending (the limit is {MAX_PENDING_QUERIES_PER_CLIENT} per container and \
                {MAX_PENDING_QUERIES} in total)"
            Do "set the configuration key `dns` to a faster resolver and reload the daemon";
        Host query_queue_overflow() => "DNS queries to gateways are being dropped"
            Because "the daemon cannot keep up"
            Do "enable DNS caching in the clients";
        Host resolv_conf_unreadable(why) => "containers may fail to resolve external names"
            Because "this host's /etc/resolv.conf cannot be read"
            Aside "{why}"
            Do "fix the file, or set the configuration key `dns` and reload the daemon";
        Host resolv_conf_unrestored[file](why) => "a detached container's resolv.conf was not restored"
            Says "{why}"
            Do "edit or remove {file}";
        Host resolver_unreachable[container](file) => "{container} cannot resolve names"
            Because "it uses its own network stack (such as gVisor), which cannot reach the resolver at 127.0.0.11"
            Do "mount {file} as the container's /etc/resolv.conf"
            Or "set resolver=gateway in Podman or CNI";
        Cluster container_stands_by[container](host, holder, service) =>
            "container {container} on host {host} stands by, and gets no clients"
            Because "it has a volume, and host {holder} has the same Compose service"
            Do "remove it with `docker compose rm --stop --force {service}` on {host}"
            Or "move the service: remove it on both hosts, copy its data, and start it on {host}"
            Or "give both the label vxmesh.replicas=true if they are replicas";
        Cluster standby_without_holder[container](host, service) after 5 s =>
            "container {container} on host {host} stands by, and no host has its names"
            Because "it has a volume, and may lack the data of the container that had them"
            Do "start that container again"
            Or "let this one take over with `docker compose rm --stop --force {service}` and `docker compose up -d \
                {service}` on {host}";
        Cluster names_split[container](host, hosts, service) after 2 s =>
            "the clients of container {container} are split between hosts"
            Because "{host} and {hosts} each have it with a volume, and one was created under vxmesh 0.10 or earlier"
            Do "remove the wrong one with `docker compose rm --stop --force {service}`"
            Or "move the service: remove it on all hosts, copy its data, and start it on one"
            Or "give all the label vxmesh.replicas=true if they are replicas";
        Host names_undecided[container]() after 4 s => "container {container} has no names yet"
            Because "it has a volume, and a host that may have the same Compose service does not answer"
            Do "wait a few seconds, and check `vxmesh node ls`";
        Host resolvers_silent() unless address_missing => "containers cannot resolve external names"
            Because "no upstream resolver answers"
            Do "check this host's /etc/resolv.conf, or set the configuration key `dns` and reload the daemon";
    }
    "endpoint" {
        Host interface_unopened[endpoint](why) => "endpoint {endpoint} has no network until its interface can be opened"
            Why "{why}";
        Host interface_refuses[container]() => "frames for {container} are being dropped"
            Because "its interface does not accept them"
            Do "bring the interface up, or detach the container"
            Do "if it is a Docker container, restart it"
            When "for a VM"
            Do "check whether it is paused or CPU-starved";
        Host interface_unrestored[endpoint](why) after 2 s =>
            "endpoint {endpoint} lost addresses or routes when its interface went down"
            Aside "{why}"
            Do "reattach the container";
        Host namespace_unseen[endpoint](why) => "the namespace of endpoint {endpoint} is not visible"
            Says "endpoint {endpoint} is kept, but {why}";
        // A visit can come before an engine has given the interface its addresses.
        Host subnet_routes_missing[endpoint](why) after 2 s =>
            "endpoint {endpoint} may be unable to reach its network's other subnets"
            Why "{why}"
            Do "check that its interface is up and has its addresses";
        Host reply_routes_missing[endpoint](why) after 4 s unless subnet_routes_missing =>
            "endpoint {endpoint} may reply to clients of its published ports through the wrong interface"
            Why "{why}"
            Do "check that its interface is up and has its addresses, and that the kernel supports policy routing";
        Host namespace_unvisited[endpoint](why) after 2 s unless interface_unopened =>
            "the routes and interfaces of endpoint {endpoint} cannot be checked"
            Why "{why}";
        Host dns_missing[endpoint](why) => "DNS is not set up for endpoint {endpoint}"
            Why "{why}";
        Host packets_without_rules[container]() unless rules_missing =>
            "packets to and from {container} are being dropped"
            Because "its rules have not reached this host"
            Do "check that `vxmesh node ls` shows all hosts as up";
        Host endpoint_orphaned[endpoint](network) =>
            "endpoint {endpoint} has no network, because it is newer than this host's saved state"
            Do "reattach its container to {network}"
            Or "remove the endpoint with `vxmesh detach {endpoint}`";
        Host endpoint_cut_off[endpoint](why) => "endpoint {endpoint} lost its network while this host was offline"
            Aside "{why}"
            Do "reattach the container";
        Cluster endpoint_id_taken[endpoint](node, id, holder) => "endpoint {endpoint} on host {node} is unreachable"
            Because "an endpoint on host {holder} has the same id, {id}"
            Do "reattach its container"
            When "if the host was compromised"
            Do "disconnect that host and run `vxmesh node rm {node:#}`";
        Cluster endpoint_namesakes[endpoint](other, network) =>
            "endpoints {other} and {endpoint} on network {network} have the same DNS name"
            Because "DNS ignores case"
            So "clients may reach the wrong one"
            Do "reattach one of them under a different name";
        Host reattach_refused[endpoint](why) => "endpoint {endpoint} cannot be reattached to its container"
            Why "{why}";
    }
    "policy" {
        Host rules_missing[subject]() => "the rules of {subject} have not reached this host, or need a newer vxmesh"
            So "its containers on this host cannot open or accept connections"
            Do "check `vxmesh node ls` for hosts that are down or run a newer version";
        Host bypass_by_network[container](ruled, open) =>
            "container {container} can bypass its rules on network {ruled} through network {open}"
            Do "give the container its own rules with `vxmesh policy allow {container} TARGET` (use `any` as TARGET if \
                the access is intended)"
            Or "disconnect it from {open}";
        Host bypass_by_interface[container](interface, limit, remedy) =>
            "container {container} can bypass its {limit} through another interface, {interface}"
            Do "{remedy}";
        Host bridge_unfiltered[container](effect, why) =>
            "the rules of container {container} cannot be applied exactly on Docker's bridge"
            Because "{why}"
            So "{effect}"
            Do "make vxmesh's network its only one that is not internal, and restart the container"
            Or "fix that cause";
        Host bridge_routes_failed[container](why) => "container {container} cannot be routed around Docker's bridge"
            Because "{why}"
            So "it may have no egress"
            Do "make vxmesh's network its only one that is not internal, and restart the container";
        Host bypass_by_port[container](port, although) =>
            "rootless Podman opens port {port} of {container} on this host {although}"
            Do "run the container without -p, or publish the port on 127.0.0.1";
    }
    "service" {
        Cluster services_idle[services](names, first) => "no backend is ready for {names}"
            Do "run `vxmesh service ps {first}` for details";
        Host port_opened_by_docker[service](ports, settings) =>
            "clients of {ports} bypass the {settings} of service {service}"
            Because "Docker opens that port itself"
            When "on a Swarm manager"
            Do "run `vxmesh install docker --overlay` and `docker --context vxmesh service update {service}`";
        Cluster service_namesakes[service](id, other) => "services {id} and {other} are both named {service}"
            Do "remove one of them by its id";
        Cluster vip_taken[service](address, network, holder) => "virtual IP {address} of service {service} is taken"
            Says "virtual IP {address} of service {service} on network {network} is {holder}"
            Do "remove one of them";
    }
}
