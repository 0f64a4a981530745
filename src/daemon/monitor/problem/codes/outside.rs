//! Problems of egress and published ports.

use super::row::problems;

problems! {
    "outside" {
        Host edge_missing(why) => "containers cannot reach external hosts"
            Why "{why}";
        Host edge_starting() unless edge_missing | egress_closed => "egress packets are being dropped"
            Because "the edge process has not started yet"
            Do "check the daemon's log";
        Host edge_stopped(pid) => "containers' external connections are stalled"
            Because "the edge process is stopped"
            Do "resume it with \"kill -CONT {pid}\"";
        Host edge_hangs(command) unless edge_stopped => "containers' external connections are stalled"
            Because "the edge process does not respond"
            Do "check whether it is frozen or CPU-starved"
            Do "as a last resort, {command} restarts the edge process and resets the connections";
        Host edge_behind() unless edge_stopped | edge_hangs => "new egress connections are being dropped"
            Because "the edge process cannot keep up"
            Do "check whether vxmesh-edge is CPU-starved, and find the source with `vxmesh top`";
        Host edge_outdated(version, count, pid), quiet =>
            "the edge process is still running vxmesh {version}"
            Why "it will be replaced once its {count} external connections have closed"
            Do "run \"kill {pid}\" to close the connections and replace the process now";
        Host egress_closed(why) => "containers temporarily cannot reach external hosts"
            Why "{why}";
        Host egress_quota[container]() => "container {container} has too many external connections"
            So "new ones are being dropped"
            Do "check what the container is connecting to";
        Host edge_tcp_quota[user](limit) =>
            "{user} is using most of the {limit} external connections that this host allows"
            So "new ones are being refused"
            Do "add memory, or raise the open file limit (LimitNOFILE)";
        Host edge_udp_quota[user](limit) =>
            "{user} is using most of this host's {limit} external UDP flows"
            So "the longest-idle flows are being closed early"
            Do "reuse sockets"
            Or "give the host more memory, open files (LimitNOFILE) or ports (net.ipv4.ip_local_port_range)";
        Host port_closed[port](why) => "published port {port} is closed on this host"
            Why "{why}";
        Host ports_closed[ports](why) => "published ports {ports} are closed on this host"
            Why "{why}";
        Host port_published_twice[port](why) => "published port {port} is closed"
            Why "{why}";
        Host port_closed_by_rules[user](ports, family) => "{user} cannot be reached at {ports} on this host"
            Because "only {family} leads there, and ingress rules cannot see the addresses of {family} clients"
            Do "use a dual-stack network";
        Host server_single_stack[publisher](sort, family, ports, containers, wildcard, example) after 4 s =>
            "{sort} {publisher} does not answer {family} clients on published port {ports}"
            Because "the server in {containers} does not listen on {family}"
            So "clients with both address families fail too, instead of falling back"
            Do "make the server listen on {wildcard} as well"
            Or "close the port to {family} by publishing it as {example}, or under Podman and CNI at one of the host's \
                addresses";
        Host host_interface_missing(why) => "programs on this host cannot reach containers"
            Why "{why}";
        Host host_routes_failed(why) => "programs on this host cannot reach some containers"
            Why "{why}";
        Host host_route_left_out[subnet](why) => "programs on this host cannot reach containers in {subnet}"
            Why "{why}";
        Host ingress_short_of_ports() => "connections to published ports are being refused"
            Because "no source port is free for the client's address"
            Do "make the clients reuse connections";
        Host egress_short_of_ports() => "new egress connections are failing"
            Because "this host has no free source port or address"
            Do "widen net.ipv4.ip_local_port_range, or reuse connections";
        Host egress_short_of_privileged_ports() => "new connections to --allow-privileged-ports servers are failing"
            Because "this host has no free source port below 1024"
            Do "find the source with `vxmesh flows`";
        Host edge_short_of_files() => "new external connections are failing"
            Because "the edge process cannot open more files"
            Do "raise the unit's LimitNOFILE, or fs.file-max";
        Host edge_short_of_memory() => "new external connections are failing"
            Because "the kernel has no memory for their sockets"
            Do "free memory, or raise net.ipv4.tcp_mem and fs.epoll.max_user_watches";
        Host edge_receive_buffer_full() => "external UDP traffic is being dropped"
            Because "the edge process's receive buffer is overflowing"
            Do "check whether vxmesh-edge is CPU-starved, or raise net.core.rmem_max for bursts";
        Host edge_send_buffer_full() => "outgoing UDP traffic is being dropped"
            Because "this host's link cannot keep up"
            Do "find the source with `vxmesh top`"
            Do "raise net.core.wmem_max for bursts";
        Host egress_firewalled() => "this host's firewall is dropping outgoing UDP traffic"
            Do "check the firewall's output rules, and check whether the conntrack table is full \
                (net.netfilter.nf_conntrack_max)";
        Host edge_without_icmp() => "pings to external hosts are being dropped"
            Because "the edge process has no ICMP socket"
            Do "give the daemon CAP_NET_RAW, or set the sysctl net.ipv4.ping_group_range to \"0 2147483647\"";
    }
}
