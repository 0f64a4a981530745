//! Problems of the cluster and its networks.

use super::row::problems;

problems! {
    "cluster" {
        Host cluster_sought(), quiet => "this host is looking for its cluster";
        /// The hosts in `join` do not answer or have a different token, or the token file is unreadable.
        Host cluster_awaited(why) => "this host has not found its cluster"
            Says "{why}";
        /// A host with `token-file` and no networks or peers joins the other cluster automatically.
        Host cluster_split[host]() => "{host} has this cluster's token, but is in another cluster"
            When "on each host of the cluster you want to abandon"
            Do "detach the containers, run `vxmesh cluster leave` (or `vxmesh network rm NETWORK` on the last host), \
                then join the other cluster with `vxmesh cluster join --token - HOST`";
        /// Another host removed this host. Run `vxmesh cluster leave` to start over.
        Host host_removed(notice) => "this host is no longer a member of its cluster"
            Advises "{notice}";
        // The decision has no quorum that could be verified, and a compromised member could say the same.
        Path unreached_disowns[node]() =>
            "host {node} reports that this host was removed, possibly by `vxmesh cluster recover`"
            When "if `vxmesh node ls` on that host confirms the removal"
            Do "run `vxmesh cluster leave` on this host and rejoin";
        Host history_missed() => "this host missed some member removals, and the cluster no longer records them"
            So "it cannot catch up"
            Do "run `vxmesh cluster leave --force` on this host and rejoin";
        Host records_left_out(count, kind, refusal) =>
            "this vxmesh version skipped {count} stored records, including one in the {kind} table"
            Aside "{refusal}"
            Do "recreate them with shorter names and labels, or report a bug";
        Cluster no_public_member() => "all members are behind NAT"
            So "they cannot reach each other"
            Do "restart a reachable member without --behind-nat, then run `vxmesh cluster join --token - HOST` on the \
                others, where HOST is that member"
            Or "add a public host with `vxmesh cluster invite HOST`";
        Cluster voters_away(voters, away) => "the cluster has no spare voter"
            So "if one of the voters {voters} is lost, only `vxmesh cluster recover` can remove hosts"
            Do "bring {away} back online"
            Or "add another host that can vote";
        Cluster voters_new(voters, new) => "the cluster has no spare voter"
            So "if one of the voters {voters} is lost, only `vxmesh cluster recover` can remove hosts"
            Because "new hosts ({new}) only become voters after a day"
            When "until then"
            Do "remove voters only with `vxmesh cluster leave`";
        Cluster ranges_unsettled(nodes, command) => "address ranges of removed hosts cannot be reused"
            Why "these hosts must answer first: {nodes}"
            Do "start the daemons on those hosts"
            Or "remove those hosts too with {command}";
        /// Until then, the absence of these intermittent hosts is not reported.
        Cluster ranges_exhausted[resource](nodes, command) after 5 s =>
            "the only free {resource} belong to removed hosts"
            Why "they cannot be reused until these hosts answer: {nodes}"
            Do "start the daemons on those hosts"
            Or "remove those hosts too with {command}";
        Host clone_found[address]() => "the host at {address} has a copy of this host's data directory"
            And "the cloned host will become a separate member";
        Host clone_renamed[address](count) => "this host's data directory was copied from the host at {address}"
            So "this host is now a new member"
            Do "reattach the {count} endpoints that were detached";
    }
    "encryption" {
        Host frames_without_session() unless address | silent | unreached | data_port | no_session =>
            "frames that must be encrypted are being dropped"
            Because "there is no encrypted session with another host"
            Do "run `vxmesh status --all` for details";
    }
    "network" {
        Host network_mtu_too_large[network](mtu, largest) =>
            "network {network} has an MTU of {mtu}, but the underlay only allows {largest}"
            Do "raise the underlay's MTU, or recreate the network";
        Cluster network_vni_taken[network](other, vni) => "networks {network} and {other} have the same VNI, {vni}"
            So "all traffic on {network} is dropped"
            Do "remove one of them";
        Cluster network_namesakes[network](other) =>
            "networks {other} and {network} have the same DNS name, because DNS ignores case"
            Do "recreate one of them under a different name";
        Host plaintext_caught[network](sent, accepted) => "plaintext was dropped on the encrypted network {network}"
            Why "{sent} outgoing datagrams and {accepted} incoming frames were not encrypted"
            Do "please report this vxmesh bug";
    }
}
