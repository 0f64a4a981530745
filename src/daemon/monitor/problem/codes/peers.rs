//! Problems of other hosts and the paths to them.

use super::row::problems;

problems! {
    "node" {
        /// The cause is still being diagnosed.
        Peer silent_untested[node]() unless address_missing | address_taken => "host {node} does not answer"
            And "its containers are unreachable";
        Peer silent_public[node](if_moved, port, command) => "host {node} does not answer"
            And "its containers are unreachable"
            Do "start its daemon{if_moved}, and open TCP and UDP port {port}"
            When "only if the host is permanently lost"
            Do "remove it with {command}";
        Peer silent_hidden[node](command) => "host {node} does not answer"
            And "its containers are unreachable"
            Do "start its daemon, and check that it can reach the public members"
            When "only if the host is permanently lost"
            Do "remove it with {command}";
        // This host may be offline itself, so no removal is advised yet.
        Peer silent_last_relay[node](port) => "host {node} does not answer"
            And "its containers are unreachable"
            Why "no public member answers"
            Do "check that this host is online, start the other host's daemon, and open TCP and UDP port {port}"
            Or "run `vxmesh cluster join --token - HOST` with that host's new address"
            When "only if the host is permanently lost"
            Do "replace it with `vxmesh cluster invite HOST`";
        // Its silence says nothing about the host, so no removal is advised.
        Peer silent_without_relay[node]() => "host {node} does not answer"
            And "its containers are unreachable"
            Why "it is behind NAT, and no public member is available as a relay";
        Peer silent_at_same_address[node](other) => "host {node} does not answer"
            And "its containers are unreachable"
            Why "it advertises the same address as {other}"
            When "if both hosts are running"
            Do "restart their daemons with different --advertise addresses";
        Peer silent_replaced[node](id, if_attached, command) =>
            "host {node} ({id}) lost its state and is now a new member at the same address"
            Do "{if_attached}remove the old member with {command}";
        Peer unreached_refuses[node]() => "host {node} is running, but is not participating in the cluster"
            And "its containers are unreachable"
            Do "run `vxmesh status` on that host";
        Path data_port_closed_to[node](port, host, if_silent) => "UDP traffic from {host} is not reaching port \
            {port} on {node}"
            And "their containers cannot reach each other"
            Do "{if_silent}open the port in firewalls and security groups";
        Path data_port_closed_from[node](port, host, if_silent) =>
            "UDP traffic from {node} is not reaching port {port} on {host}"
            And "their containers cannot reach each other"
            Do "{if_silent}open the port in firewalls and security groups";
        Path path_narrow[node]() unless path_lossy => "large packets are not reaching {node}"
            And "containers are using smaller packets"
            Do "run `vxmesh ping {node:#}` to see the size limit and how to fix it";
        Path path_lossy[node](percent) => "the path to {node} has {percent} % round-trip packet loss"
            So "connections stall, and services prefer other backends"
            Do "look for a bad cable, weak Wi-Fi, a saturated link or a policer";
        Path path_slow[node]() => "the path to {node} is slow: round trips take seconds"
            Do "look for a saturated link or a CPU-starved host";
        Peer node_cannot_write[node]() => "host {node} cannot write to its disk"
            So "it may miss new rules, and it sends no updates except backend health"
            Do "run `vxmesh status` on that host";
        Path sync_unanswered[node](port) unless disk_full | disk_unwritable | disk_hangs | node_cannot_write | unreached
            | data_port_closed | relay_keeps | path_lossy =>
            "host {node} answers, but cannot sync with this host"
            So "either host may miss new rules and containers"
            Do "check TCP port {port} between them with `vxmesh ping {node:#}`";
        Peer sync_refused[node]() unless node_cannot_write | unreached =>
            "host {node} answers, but refuses to sync with this host"
            So "either host may miss new rules and containers"
            Do "run `vxmesh status` on that host";
        // A closed data port takes longer to find than a missing session.
        Path no_session[node]() after 2 s => "there is no encrypted session with host {node}"
            So "frames that must be encrypted do not reach its containers"
            Do "run `vxmesh node inspect {node:#}` for details";
        Peer tags_guessed[node]() => "many forged frames have come from the address of host {node}"
            So "all frames with that host are now encrypted"
            Do "find the container or program there that sends to this host's VXLAN port, then restart this daemon";
        // A relay that restarts, or has not heard of a new member yet, is no problem.
        Path relay_keeps_no_connection[node](why, port) after 5 s =>
            "this host cannot stay connected to its relay {node}"
            So "requests cannot be relayed to this host"
            Aside "{why}"
            Do "check that TCP port {port} is open on {node}, and run `vxmesh status` on that host";
        Peer node_claims_address[node](address, holder) =>
            "host {node} claims the address {address}, which belongs to host {holder}"
            So "containers on {node} are unreachable"
            Do "give {node} its own address and restart its daemon with a matching --advertise"
            When "if the host was compromised"
            Do "disconnect that host and run `vxmesh node rm {node:#}`";
        /// Only in `status --cluster`, unless the host is already reported as unreachable.
        Peer node_unchecked[node](why) => "host {node} did not report its problems"
            Aside "{why}"
            Do "test the path with `vxmesh ping {node:#}`, and run `vxmesh status` on that host";
        Peer node_namesakes[node](other) => "the host names {other} and {node} differ only in case"
            Do "restart either daemon with a different --name";
        /// A host announces its version when its daemon starts, so one that is off may have been upgraded already.
        Peer node_too_old[node](release, level) =>
            "host {node} was last seen with vxmesh {release}, which is too old for this cluster"
            Do "install vxmesh {level} or later on that host, and start its daemon"
            When "if the host is gone for good"
            Do "run `vxmesh node rm {node:#}`";
    }
    "underlay" {
        Host send_refused() unless address_missing => "the kernel is refusing to send datagrams to another host"
            Do "check this host's link, routes and outgoing firewall"
            Do "test the path with `vxmesh ping HOST`";
        Path unreached_other_interface[node](interface, address) => "host {node} does not answer"
            Why "the route to that host uses {interface}, but this host advertises {address}"
            Do "restart this daemon with --advertise {interface}, and do the same on the other hosts";
        Path unreached_other_family[node](address, own) =>
            "host {node} advertises {address}, but this host advertises {own}"
            And "all hosts must use the same address family"
            Do "restart either daemon with a different --advertise";
        Peer unreached_at_its_address[node](address, remedy) =>
            "host {node} is running, but does not answer at its advertised address {address}"
            Do "{remedy}";
        Path unreached_at_own_address[node](address, remedy) =>
            "host {node} cannot reach this host at its advertised address {address}"
            Do "{remedy}";
        Path unreached_translated[node](finding) =>
            "host {node} sees this host at an address other than the advertised one"
            Advises "host {node} {finding}";
        Path unreached_gossip_blocked[node](port, host) =>
            "UDP port {port} is blocked between {host} and {node}, although TCP works"
            So "the two hosts cannot exchange gossip messages"
            Do "open the port in both directions, in firewalls and security groups";
        Path unreached_link_blocked[node](port, host) =>
            "UDP port {port} is blocked between {host} and {node}, although TCP works"
            And "hosts behind NAT need that port for container traffic"
            Do "allow outbound UDP on the NAT router, and open UDP port {port} on the public members";
        Peer unreached_not_parked[node]() => "host {node} is behind NAT and not connected to a relay"
            So "it cannot receive requests"
            Do "run `vxmesh status` on that host";
        Path unreached_other_data_port[node](port, own) => "host {node} uses data port {port}, but this host uses {own}"
            So "their containers cannot reach each other"
            Do "restart all daemons with the same --data-port";
    }
}
