//! The table of problems. `docs/reference/problem-codes.md` is generated from it.
//!
//! Rows are grouped by their `kind`, which is released: a row never moves to another. A row is
//! `code[object](arguments) after N s unless causes => "summary" So "effect" Do "remedy"`. [`ProblemCode`] explains
//! what stands before the arrow. The summary says what is wrong, in about twelve words, and each [`Clause`] adds a
//! cause, an effect or a remedy. In a command, `{node:#}` quotes the name for a shell.
//! `examples.rs` has a value for each argument.

use std::fmt::Display;
use std::time::Duration;

use vxmesh_controlplane::dns::forward::{MAX_PENDING_QUERIES, MAX_PENDING_QUERIES_PER_CLIENT};
use vxmesh_datapath::core::connections::{MAX_RECORDS_PER_CONTAINER, MAX_RECORDS_PER_HOST};
use vxmesh_datapath::core::limits::bounds::{
    CONGESTION_PERCENT, CONTAINER_BROADCAST_RATE, GATEWAY_QUERY_RATE, MAX_FDB_ENTRIES, MAX_FLOWS,
    MAX_NAMES_PER_OPENED_ADDRESS, MAX_OPENED_ADDRESSES, MAX_RETURN_PATHS, MAX_SHARED_ADDRESSES, NETWORK_BROADCAST_RATE,
    NEW_FLOW_RATE,
};

use super::wording::{ArgumentText, Clause, compose};
use crate::api::{Problem, ProblemDetails, ProblemParts};
use crate::host::os::redact::without_tokens;

/// A row of the table.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ProblemCode {
    pub(crate) name: &'static str,
    /// [`Problem::kind`].
    pub(crate) kind: &'static str,
    /// What the object is, such as `node`. Empty if there is none.
    pub(super) object: &'static str,
    /// How long the problem must last before anybody is told.
    pub(super) delay: Duration,
    /// The problems that explain this one, and are shown in its place. A name stands for all codes that begin with it.
    /// If both problems are about a node, say, it must be the same one.
    pub(super) causes: &'static [&'static str],
    /// `status` shows it, and the log does not: it is a stage of ordinary operation.
    pub(super) is_quiet: bool,
}

/// A problem of this moment. Its identity is its code and its object, so the other arguments may change while it lasts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ActiveProblem {
    pub(crate) code: &'static ProblemCode,
    pub(crate) object: Option<String>,
    /// All of it in one line, for the log and for errors.
    pub(crate) what: String,
    /// Boxed, since problems are the errors of some results.
    pub(super) parts: Box<ProblemParts>,
}

impl ActiveProblem {
    /// The problem as the API gives it, after it has lasted for `age`.
    pub(in crate::daemon) fn into_details(self, age: Duration) -> ProblemDetails {
        let ActiveProblem { code, object, what, parts } = self;
        let problem = Problem { what, seconds: age.as_secs(), kind: code.kind.to_owned(), object };
        let mut details = ProblemDetails { problem, code: Some(code.name.to_owned()), parts: *parts };

        // A text may quote a join token that a user has pasted in the wrong place.
        details.edit_texts(without_tokens);
        details
    }
}

macro_rules! problems {
    ($($kind:literal { $(
        $(#[doc = $note:literal])*
        $code:ident $([$object:ident])? ($($argument:ident),*) $(after $delay:literal s)? $(unless $($cause:ident)|+)?
        $(, $quiet:ident)? => $summary:literal $($clause:ident $text:literal)*;
    )* })*) => {
        $($($(#[doc = $note])*
        pub(crate) fn $code($($object: impl Display,)? $($argument: impl Display),*) -> ActiveProblem {
            const CODE: ProblemCode = ProblemCode {
                name: stringify!($code),
                kind: $kind,
                object: stringify!($($object)?),
                delay: Duration::from_secs(0 $(+ $delay)?),
                causes: &[$($(stringify!($cause)),+)?],
                is_quiet: !stringify!($($quiet)?).is_empty(),
            };
            $(let $object = ArgumentText($object.to_string());)?
            $(let $argument = ArgumentText($argument.to_string());)*
            let (what, parts) = compose(format_args!($summary), &[$((Clause::$clause, format_args!($text))),*]);
            ActiveProblem { code: &CODE, object: None$(.or(Some($object.0)))?, what, parts }
        })*)*

        /// Each problem with its note. `value` gets the names of a code and of an argument.
        #[cfg(test)]
        pub(super) fn all(value: &dyn Fn(&str, &str) -> &'static str) -> Vec<(ActiveProblem, &'static str)> {
            vec![$($((
                $code(
                    $(value(stringify!($code), stringify!($object)),)?
                    $(value(stringify!($code), stringify!($argument))),*
                ),
                concat!($($note),*),
            ),)*)*]
        }
    };
}

problems! {
    "address" {
        address_missing[address](why) => "other hosts cannot reach this one"
            Why "{why}";
        address_taken[address](mac) => "the machine with MAC {mac} has this host's address {address} too"
            And "it gets this host's packets"
            Do "give one of the two another address";
        address_shared[node](address) => "node {node} has this host's address {address} too"
            So "frames for one of the two reach the other"
            Do "give one of them another address"
            Or "restart their daemons with an --advertise that differs";
        name_shared[id](name) => "node {id} is named {name} as this one is"
            Do "restart one of the two daemons with another --name";
        /// Another host has a copy of the data directory, or may have one. This host gives out no addresses meanwhile.
        identity_shared(notice) => "another host may have this host's identity"
            Advises "{notice}";
    }
    "cluster" {
        cluster_sought(), quiet => "this host looks for its cluster";
        /// The hosts of `join` do not answer or have another token, or the token's file cannot be read.
        cluster_awaited(why) => "this host has not found its cluster"
            Says "{why}";
        /// A host without networks and other members joins the other cluster by itself, if it has `token-file`.
        cluster_split[host]() => "{host} has this cluster's token, but is in another cluster"
            When "on each host of the one that you give up"
            Do "detach the containers, run `vxmesh cluster leave`, or on its last host `vxmesh network rm NETWORK`, \
                and then `vxmesh cluster join --token - HOST` with a host of the other";
        /// Another host has removed this one. `vxmesh cluster leave` starts afresh.
        host_removed(notice) => "this host is no member of its cluster any more"
            Advises "{notice}";
        // The decision has no quorum that could be verified, and a compromised member could say the same.
        unreached_disowns[node]() => "node {node} says that this host was removed, as by `vxmesh cluster recover`"
            When "if `vxmesh node ls` there agrees"
            Do "run `vxmesh cluster leave` here, and join again";
        history_missed() => "this host has missed removals that the cluster has forgotten since"
            So "it cannot catch up"
            Do "run `vxmesh cluster leave --force` here, and join again";
        records_left_out(count, kind, refusal) =>
            "this version left out {count} stored records, one of them among the {kind}"
            Aside "{refusal}"
            Do "create them again with shorter names and labels, or report this";
        no_public_member() => "all members are behind NAT"
            So "none reaches another"
            Do "restart one that the others can reach without --behind-nat, and run `vxmesh cluster join --token - \
                HOST` with its address on the others"
            Or "bring in a new public host with `vxmesh cluster invite HOST`";
        /// Until then, this host may get a vote, and earlier versions report its absence.
        intermittent_ignored(why) => "--intermittent is not in force yet"
            Advises "{why}";
        voters_away(voters, away) => "the cluster has no voter to spare"
            So "if one of the voters {voters} is lost, only `vxmesh cluster recover` can remove hosts"
            Do "bring back {away}"
            Or "have another host in the cluster to vote instead";
        voters_new(voters, new) => "the cluster has no voter to spare"
            So "if one of the voters {voters} is lost, only `vxmesh cluster recover` can remove hosts"
            Because "new hosts ({new}) vote only after a day"
            When "until then"
            Do "take a voter out by `vxmesh cluster leave` only";
        ranges_unsettled(nodes, command) => "address ranges of removed nodes cannot be used again"
            Why "they wait until these nodes answer: {nodes}"
            Do "start their daemons"
            Or "remove them too with {command}";
        /// The nodes are intermittent, so their absence is no problem until then.
        ranges_exhausted[resource](nodes, command) after 5 s => "no {resource} are free but those of removed nodes"
            Why "they cannot be used again before these nodes answer: {nodes}"
            Do "start their daemons"
            Or "remove them too with {command}";
        clone_found[address]() => "the host at {address} has a copy of this host's data directory"
            And "a host that starts with a copy becomes a node of its own";
        clone_renamed[address](count) => "this host has a copy of the data directory of the host at {address}"
            So "it is a new node now"
            Do "{count} of its endpoints are to be attached again";
    }
    "config" {
        config_refused(why) => "the daemon runs with its old settings, and would not start with the new ones"
            Why "{why}"
            Do "mend that, then reload it again (SIGHUP)";
        seccomp_missing(why) => "the daemon runs without its seccomp filter"
            Aside "{why}"
            So "whoever compromises it can become root in spite of --user"
            Do "run it on a kernel with CONFIG_SECCOMP_FILTER, and allow it seccomp(2)";
    }
    "disk" {
        disk_full[directory]() => "the disk of {directory} is full"
            So "changes are refused unless root's reserve has room, and other hosts then hear nothing new of this one"
            Do "make room there";
        disk_unwritable[directory]() unless disk_full => "changes cannot be written to {directory}"
            So "other hosts hear nothing new of this one"
            Do "see whether the disk is read-only or broken";
        disk_hangs[writer](seconds, harm) => "job {writer} has waited for the disk for {seconds} s"
            So "{harm}"
            Do "see `dmesg`, and whether the disk of the data directory is overloaded or its server is away";
        directory_exposed[directory](command) => "other users of this host can write to {directory}"
            And "it has the keys of this host and the cluster"
            Do "run `{command}`";
        commit_lost[directory]() => "the last change before this start was damaged in {directory}"
            And "it is lost unless another host has it"
            Do "check the disk and your latest changes, such as `vxmesh policy ls`, and restart the daemon to end this \
                notice";
    }
    "dns" {
        gateway_query_rate[container]() =>
            "DNS queries of {container} to its gateway are dropped above {GATEWAY_QUERY_RATE} a second"
            Do "let it cache the answers";
        queries_over_limit() => "DNS queries for outside names fail"
            Because "{MAX_PENDING_QUERIES_PER_CLIENT} of one container or {MAX_PENDING_QUERIES} of all already wait \
                for an answer"
            Do "name a faster resolver in the key `dns`, and reload the daemon";
        query_queue_overflow() => "DNS queries to gateways are dropped"
            Because "the daemon does not keep up"
            Do "let the clients cache the answers";
        resolv_conf_unreadable(why) => "containers may not resolve outside names"
            Because "this host's /etc/resolv.conf cannot be read"
            Aside "{why}"
            Do "repair the file, or set the key `dns` and reload the daemon";
        resolv_conf_unrestored[file](why) => "a detached container's resolv.conf is not restored"
            Says "{why}"
            Do "edit or remove {file}";
        resolver_unreachable[container](file) => "{container} finds no names"
            Because "it has a network stack of its own, such as gVisor's, and asks 127.0.0.11"
            Do "mount {file} on its /etc/resolv.conf"
            Or "give Podman or CNI the option resolver=gateway";
        resolvers_silent() unless address_missing => "containers cannot resolve outside names"
            Because "no upstream resolver answers"
            Do "check this host's /etc/resolv.conf, or set the key `dns` and reload the daemon";
    }
    "encryption" {
        frames_without_session() unless address | silent | unreached | data_port | no_session =>
            "frames of encrypted networks, or of hosts behind NAT, are dropped"
            Because "there is no session with another host"
            Do "`vxmesh status --all` names the host and the reason";
    }
    "endpoint" {
        interface_unopened[endpoint](why) => "endpoint {endpoint} has no network until its interface can be opened"
            Why "{why}";
        interface_refuses[container]() => "frames for {container} are dropped"
            Because "its interface takes none"
            Do "set the interface up, or detach the container"
            Do "restart a container of Docker"
            When "for a VM"
            Do "see whether it is paused or lacks CPU time";
        interface_unrestored[endpoint](why) after 2 s =>
            "endpoint {endpoint} lacks addresses or routes since its interface was down"
            Aside "{why}"
            Do "attach the container again";
        namespace_unseen[endpoint](why) => "the namespace of endpoint {endpoint} is out of sight"
            Says "endpoint {endpoint} is kept, but {why}";
        // A visit can come before an engine has given the interface its addresses.
        subnet_routes_missing[endpoint](why) after 2 s =>
            "endpoint {endpoint} may not reach the other subnets of its network"
            Why "{why}"
            Do "see whether its interface is up and has its addresses";
        reply_routes_missing[endpoint](why) after 4 s unless subnet_routes_missing =>
            "endpoint {endpoint} may answer the clients of its published ports by another interface"
            Why "{why}"
            Do "see whether its interface is up and has its addresses, and the kernel has policy routing";
        namespace_unvisited[endpoint](why) after 2 s unless interface_unopened =>
            "the routes and interfaces of endpoint {endpoint} cannot be checked"
            Why "{why}";
        /// DNS cannot be set up in the container.
        dns_missing[endpoint](why) => "DNS is not set up for endpoint {endpoint}"
            Why "{why}";
        packets_without_rules[container]() unless rules_missing => "packets of {container} are dropped"
            Because "its rules have not reached this host"
            Do "see whether `vxmesh node ls` shows all hosts as up";
        endpoint_orphaned[endpoint](network) => "endpoint {endpoint} has no network, since this host's state is older"
            Do "attach its container to {network} again"
            Or "remove it with `vxmesh detach {endpoint}`";
        endpoint_cut_off[endpoint](why) => "endpoint {endpoint} has lost its network while this host was away"
            Aside "{why}"
            Do "attach the container again";
        endpoint_id_taken[endpoint](node, id, holder) => "endpoint {endpoint} on node {node} is out of reach"
            Because "it has the id {id} of an endpoint on node {holder}"
            Do "attach its container anew"
            When "if somebody has broken into the node"
            Do "cut it off and remove it with `vxmesh node rm {node:#}`";
        endpoint_namesakes[endpoint](other, network) =>
            "endpoints {other} and {endpoint} of network {network} have the same name in DNS"
            Because "DNS ignores case"
            So "clients of one reach the other"
            Do "attach one of them again with another name";
        reattach_refused[endpoint](why) => "endpoint {endpoint} cannot come back to its container"
            Why "{why}";
        reattach_without_rules[endpoint](why) =>
            "endpoint {endpoint} lacks the rules that it had before version 0.2 ran here"
            Why "{why}";
    }
    "engine" {
        docker_away(failure) => "dockerd does not answer"
            Says "{failure}"
            And "containers cannot start until it does"
            Do "start dockerd";
        /// dockerd answers with an error, for example because the swarm has no leader.
        docker_refuses(failure) => "dockerd refuses the daemon's requests"
            Says "{failure}";
        plugin_missing(plugin) => "Docker's Swarm has no plug-in {plugin} on this host"
            Do "run `vxmesh install docker`";
        plugin_socket_missing[path](why, remedy) => "Docker has no networks of vxmesh"
            Why "the daemon cannot listen at {path}: {why}"
            Do "{remedy}";
        context_socket_missing[path](why, remedy) => "Docker's context vxmesh does not work"
            Why "the daemon cannot listen at {path}: {why}"
            Do "{remedy}";
        context_for_root_only[path](dockerd, why) => "only root can use Docker's context vxmesh"
            Why "{path} cannot have the group of {dockerd}: {why}"
            Do "the daemon needs CAP_CHOWN, which the vxmesh.service of this version gives it";
        context_chmod_undone[path](group) => "vxmesh has undone a chmod that opened {path} to all users"
            So "a container that relies on it cannot reach Docker"
            Because "the socket is as powerful as root"
            Do "run the container with `--group-add {group}`, and without the chmod";
        context_mount_dead[container]() =>
            "container {container} has mounted an earlier socket of Docker's context vxmesh"
            And "that socket no longer answers"
            Do "run `docker restart {container}`";
        // Requests also fail while Swarm elects a leader.
        docker_job_fails[job](harm, why) after 3 s unless docker_away | docker_refuses | disk =>
            "job {job} keeps failing"
            So "{harm}"
            Why "{why}"
            Do "see dockerd's log";
        docker_job_hangs[job](seconds, harm) unless docker_away | disk_hangs =>
            "job {job} has not returned for {seconds} s"
            So "{harm}"
            Do "see whether `docker ps` answers";
        swarm_strangers(hosts) => "hosts of Docker's swarm are not in this cluster"
            So "their containers are on no network of vxmesh: {hosts}"
            Do "run there what `vxmesh install docker` prints here";
        several_swarms(swarms) => "this cluster has hosts of several swarms"
            So "their subnets, names and ports can clash"
            Why "{swarms}"
            Do "join all hosts to one swarm"
            Or "run `vxmesh cluster leave` on the hosts of the others";
        swarm_network_full[network](used, all) => "network {network} uses {used} of its {all} addresses"
            And "Swarm leaves tasks without one in the state New"
            Do "move services with `docker service update --network-add` to a network with a larger --subnet";
        swarm_network_refused[network](why) => "network {network} of Docker carries no containers"
            Why "{why}";
        swarm_subnet_taken[network](subnet, other) => "network {network} of Docker carries no containers"
            Why "subnet {subnet} overlaps network {other}, which Swarm does not know"
            Do "remove the containers of {other}, run `vxmesh network rm {other}`, and create it again"
            Or "recreate {network} with a --subnet that `vxmesh network ls` does not list";
        swarm_network_misnamed[network](why) => "network {network} of Docker has another name here"
            Why "{why}";
        swarm_network_stays[network](why) => "network {network}, which Docker has removed, keeps its subnet"
            Why "{why}";
        /// The service is not balanced, has ports that stay closed, or has a wrong label.
        swarm_service_fault[service](fault) => "service {service} of Docker does not work as declared"
            Says "service {service} of Docker {fault}";
        swarm_port_shared[service](other, port) => "services {service} and {other} of Docker both publish port {port}"
            So "clients reach only one of them"
            Do "give one of them another port, in the context vxmesh";
        swarm_service_stays[service](why) =>
            "service {service}, which Docker has removed, keeps its ports and addresses"
            Why "{why}";
        overlay_left_behind[network]() => "network {network} still has Docker's own overlay driver"
            Because "it existed before its stack was deployed in the context vxmesh"
            Do "give the network another `name:` in the stack's file, and deploy it again";
        overlay_namesake[network]() => "network {network} of vxmesh has the name of one of Docker's overlay networks"
            So "workers cannot start tasks on Docker's network"
            Do "run `vxmesh network rm {network}`, and create it under another name";
        overlay_without_ip_vs[network](services) => "virtual IPs on network {network} do not answer"
            Because "it has Docker's own overlay driver, and this kernel has no ip_vs"
            Do "move {services} to a network of vxmesh with `docker service update --network-add NEW --network-rm \
                {network}`";
        network_created_twice[network]() =>
            "network {network} of this host's Docker is not the network {network} of other hosts"
            Because "the two were created at the same moment"
            Do "remove its containers here, and start them again";
        network_differs[network](difference, id, docker_id) =>
            "network {network} of this host's Docker differs from the cluster's network {network}"
            So "containers on one cannot reach those on the other"
            Why "the cluster's network {difference}"
            When "to change it"
            Do "run `docker compose down` on all hosts, then `vxmesh network rm {id}`, and start the containers again"
            When "to keep it"
            Do "remove the containers here, and run `docker network rm {docker_id}`";
        network_named_as_swarms[network]() => "network {network} of this host's Docker stays unknown to other hosts"
            Because "a network of Swarm has its name"
            When "if that swarm has ended"
            Do "wait a minute, or remove the old network's containers and run `vxmesh network rm {network}`";
        network_options_unknown[network](label) =>
            "network {network} has neither encryption nor rules from its driver_opts"
            Because "Podman's socket drops them"
            When "if it needs any"
            Do "remove it, and create it with `podman network create -d vxmesh --opt`"
            When "if not"
            Do "run `vxmesh network update {network} --label-rm {label}`";
        network_label_wrong[network](why) => "a label is wrong on network {network}"
            Why "{why}";
        docker_user_missed[port](rule, command) => "port {port} is open despite the rule `{rule}`"
            Because "Docker's chain DOCKER-USER does not apply to ports that vxmesh opens"
            Do "run `{command}`";
        docker_user_unchecked(why) => "Docker's chain DOCKER-USER cannot be read"
            So "vxmesh may open a port that a rule there should close"
            Why "{why}"
            Do "make that command work";
        container_stopped[container](why) => "container {container} is stopped, and vxmesh keeps trying to start it"
            Aside "{why}"
            Do "mend the cause"
            Or "run `docker update --restart no {container}`";
        container_unplugged[container](network) after 20 s =>
            "container {container} runs, but dockerd has taken it off network {network}"
            Do "replace it, beginning with `docker rm --force {container}`";
        container_undescribed[container](why) => "container {container} lacks its names, labels and rules"
            Why "{why}";
        labels_awaited[endpoint]() => "endpoint {endpoint} has no network until dockerd tells its container's labels"
            Because "the labels may have rules"
            Do "see whether `docker ps` answers";
        labels_refused[container](why) => "container {container} has no network"
            Because "its labels cannot be applied"
            Why "{why}";
        labels_unread[container]() => "container {container} runs without its labels, and any rules among them"
            Do "see why `podman generate spec {container}` fails, and restart the container";
        podman_labels_unchecked(why) => "the labels of Podman's containers cannot be checked"
            So "a rule among them may not be in force"
            Why "{why}"
            When "under vxmesh.service"
            Do "run `systemctl start podman.socket`"
            When "otherwise"
            Do "make `podman ps` work for the daemon";
        labels_too_many[container](key) => "container {container} has too many labels"
            So "rules do not see {key}"
            Do "give it fewer";
        label_of_image[container](key) => "container {container} has the label {key} from its image"
            And "an image's label cannot widen the network's rules or open the host"
            Do "give the container a label of its own, or take this one out of the image";
        label_without_network[container](key) unless container_unplugged | endpoint_orphaned =>
            "container {container} is on no network of vxmesh"
            So "its label {key} does nothing"
            Do "run it with --network";
        /// A label that `policy rm` or `service rm` has undone is no problem.
        label_not_in_force[container](key, why) unless container_undescribed | labels_refused | labels_unread
            | label_of_image => "container {container} has the label {key}, which is not in force"
            Why "{why}";
        annotation_ignored[container](key) => "container {container} has the annotation {key}"
            And "Podman passes it to no network"
            Do "give it as a label that begins with \"vxmesh.\"";
        label_of_podman[container](key) => "container {container} has the label {key}, which works with Podman only"
            Do "use `docker service create`, or `vxmesh attach NETWORK --pid PID --service SERVICE`";
        /// A program that embeds the daemon has reported it.
        engine_reported(sentence) => "{sentence}";
    }
    "job" {
        job_fails[job](harm, why) after 3 s unless disk_full | disk_unwritable => "job {job} keeps failing"
            So "{harm}"
            Why "{why}"
            Do "mend that, or report it with `vxmesh report`";
        job_hangs[job](seconds, harm) unless disk_hangs | worker_stalled =>
            "job {job} has not returned for {seconds} s"
            So "{harm}"
            Do "see `dmesg`, and restart the daemon if it lasts";
    }
    "limit" {
        /// The cluster's tables are nearly full.
        tables_nearly_full(warning) => "the cluster's tables are nearly full"
            Advises "{warning}";
        entries_without_room() => "some networks, services or containers of other hosts are unknown here"
            Because "the cluster's tables are full"
            Do "remove unused ones"
            Do "`vxmesh status --all` shows whose are refused";
        broadcast_rate[container]() => "broadcast and multicast of {container} are dropped"
            Because "they are above {CONTAINER_BROADCAST_RATE} frames a second, or {NETWORK_BROADCAST_RATE} for its \
                whole network"
            Do "send fewer, or use unicast";
        flow_rate[container]() =>
            "new connections of {container} to services are dropped above {NEW_FLOW_RATE} a second"
            Do "let it reuse its connections";
        flow_table_full[container]() => "new connections of {container} to services are dropped"
            Because "this host tracks {MAX_FLOWS} at most"
            Do "`vxmesh top` shows who has so many";
        flows_evicted() => "old connections to services are forgotten"
            Because "this host tracks {MAX_FLOWS} at most"
            Do "`vxmesh top` shows who has so many";
        flow_without_port[container]() => "new connections of {container} are dropped"
            Because "no source port is free for their backend"
            Do "reuse connections, or add backends";
        return_paths_full() => "new connections to this host's containers are refused"
            Because "{MAX_RETURN_PATHS} from this host's programs, or through other hosts' published ports, are open \
                or have ended within a minute"
            Do "reuse connections, or publish with mode=host";
        policy_table_full[container]() => "new connections of {container} are refused"
            Because "its policy needs a record of each, and there are {MAX_RECORDS_PER_CONTAINER} of one container or \
                {MAX_RECORDS_PER_HOST} of this host at most"
            Do "`vxmesh top` shows who has so many";
        opened_addresses_evicted() => "some addresses of allowed names are closed before their time"
            Because "{MAX_OPENED_ADDRESSES} are kept for one container at most, with {MAX_NAMES_PER_OPENED_ADDRESS} \
                names each"
            Do "allow their subnets by address";
        fragments_lost[container]() => "IP fragments of {container} to a service or the outside are dropped"
            Because "their first fragment is missing or long gone"
            Do "send datagrams that fit the MTU";
        fdb_full() => "some hosts behind a foreign VTEP are out of reach"
            Because "{MAX_FDB_ENTRIES} MACs or addresses of one VTEP are learned at most"
            Do "split its network";
        shared_addresses_full() =>
            "some addresses of --allow-address are out of reach from other subnets and the outside"
            Because "the holders of {MAX_SHARED_ADDRESSES} of them are known at most in one network"
            Do "let fewer addresses move between containers, or split the network";
        relay_rate() => "frames that this host relays between hosts behind NAT are dropped"
            Because "they are above its --relay-limit"
            Do "restart the daemon with a higher one"
            Or "see `vxmesh node ls` on those hosts for why they have no direct path";
        relay_full(limit) => "this host relays for hosts behind NAT, and refuses more than {limit}"
            Do "add a public member, or raise LimitNOFILE of the daemon's unit if that is low";
    }
    "metrics" {
        metrics_port_closed(address, why) => "Prometheus cannot read metrics at {address}"
            Why "{why}"
            Do "free the port, or restart the daemon with another --metrics";
    }
    "network" {
        network_mtu_too_large[network](mtu, largest) =>
            "network {network} has an MTU of {mtu}, but the underlay takes {largest} only"
            Do "raise the underlay's, or create the network anew";
        network_vni_taken[network](other, vni) => "networks {network} and {other} have the same VNI, {vni}"
            So "nothing of {network} is carried"
            Do "remove one of them";
        network_namesakes[network](other) =>
            "networks {other} and {network} have the same name in DNS, which ignores case"
            Do "create one of them again with another name";
        plaintext_caught[network](sent, accepted) => "plaintext was dropped on the encrypted network {network}"
            Why "{sent} datagrams of it were about to leave as plaintext and {accepted} frames to arrive so"
            Do "this is a fault of vxmesh: please report it";
    }
    "node" {
        /// The tests that find the cause have not ended.
        silent_untested[node]() unless address_missing | address_taken => "node {node} does not answer"
            And "its containers are out of reach";
        silent_public[node](if_moved, port, command) => "node {node} does not answer"
            And "its containers are out of reach"
            Do "start its daemon{if_moved}, and open TCP and UDP {port}"
            When "only if the host is lost for good"
            Do "remove it with {command}";
        silent_hidden[node](command) => "node {node} does not answer"
            And "its containers are out of reach"
            Do "start its daemon, and see that it reaches the public members"
            When "only if the host is lost for good"
            Do "remove it with {command}";
        // This host may be offline itself, so no removal is advised yet.
        silent_last_relay[node](port) => "node {node} does not answer"
            And "its containers are out of reach"
            Why "no public member does"
            Do "see that this host is online, start the daemon there, and open TCP and UDP {port}"
            Or "run `vxmesh cluster join --token - HOST` with its new address"
            When "only if the host is lost for good"
            Do "replace it with `vxmesh cluster invite HOST`";
        // Its silence says nothing about the host, so no removal is advised.
        silent_without_relay[node]() => "node {node} does not answer"
            And "its containers are out of reach"
            Why "it is behind NAT, and no public member answers that could relay";
        silent_at_same_address[node](other) => "node {node} does not answer"
            And "its containers are out of reach"
            Why "it advertises the address of {other}"
            When "if both hosts run"
            Do "restart their daemons with an --advertise that differs";
        silent_replaced[node](id, if_attached, command) =>
            "node {node} ({id}) has lost its state, and is a new node at the same address"
            Do "{if_attached}remove the old one with {command}";
        unreached_refuses[node]() => "node {node} runs, but takes no part in the cluster"
            And "its containers are out of reach"
            Do "see `vxmesh status` there";
        data_port_closed_to[node](port, host, if_silent, if_old) => "UDP {port} from {host} to {node} does not arrive"
            And "their containers cannot reach each other"
            Do "{if_silent}open the port in firewalls and security groups{if_old}";
        data_port_closed_from[node](port, host, if_silent, if_old) =>
            "UDP {port} from {node} to {host} does not arrive"
            And "their containers cannot reach each other"
            Do "{if_silent}open the port in firewalls and security groups{if_old}";
        path_narrow[node]() unless path_lossy => "large packets do not arrive at {node}"
            And "containers use smaller ones"
            Do "`vxmesh ping {node:#}` shows the size that passes, and what to repair";
        path_lossy[node](percent) => "the path to {node} loses {percent} % of all round trips"
            So "connections stall, and services prefer other backends"
            Do "look for a bad cable or radio link, a full line, or a policer";
        path_slow[node]() => "the path to {node} is slow, with round trips of seconds"
            Do "look for a full line, or for a host without CPU time";
        node_cannot_write[node]() => "node {node} cannot write to its disk"
            So "it may lack new rules, and other hosts hear only of its backends' health"
            Do "see `vxmesh status` there";
        sync_unanswered[node](port) unless disk_full | disk_unwritable | disk_hangs | node_cannot_write | unreached
            | data_port_closed | relay_keeps | path_lossy =>
            "node {node} answers, but its tables cannot be compared with this host's"
            So "either may lack new rules and containers"
            Do "see that TCP {port} passes between the two, as `vxmesh ping {node:#}` shows";
        sync_refused[node]() unless node_cannot_write | unreached =>
            "node {node} answers, but refuses to compare its tables with this host's"
            So "either may lack new rules and containers"
            Do "see `vxmesh status` there";
        // A closed data port takes longer to find than a missing session.
        no_session[node]() after 2 s => "there is no encrypted session with node {node}"
            So "its containers on encrypted networks are out of reach"
            Do "`vxmesh node inspect {node:#}` says why";
        // A relay that restarts, or has not heard of a new member yet, is no problem.
        relay_keeps_no_connection[node](why, port) after 5 s => "node {node} keeps no connection of this host"
            So "it cannot relay requests to it"
            Aside "{why}"
            Do "see that TCP {port} of {node} is open, and `vxmesh status` there";
        node_claims_address[node](address, holder) =>
            "node {node} says that it has the address {address}, which is node {holder}'s"
            So "containers on {node} are out of reach"
            Do "give {node} an address of its own and restart its daemon with that for --advertise"
            When "if somebody has broken into it"
            Do "cut it off and remove it with `vxmesh node rm {node:#}`";
        /// Only in `status --cluster`, unless another problem says that the node is out of reach.
        node_unchecked[node](why) => "node {node} does not tell its problems"
            Aside "{why}"
            Do "test the path with `vxmesh ping {node:#}`, and run `vxmesh status` there";
        node_namesakes[node](other) => "nodes {other} and {node} have names that differ only in case"
            Do "restart the daemon of one of them with another --name";
        node_too_old[node](release, level) =>
            "node {node} runs vxmesh {release}, which cannot read the cluster's tables any more"
            Do "install vxmesh {level} or later there";
    }
    "outside" {
        edge_missing(why) => "containers cannot reach the outside"
            Why "{why}";
        edge_starting() unless edge_missing | egress_closed => "packets to the outside are dropped"
            Because "the edge process has not started yet"
            Do "see the log";
        edge_stopped(pid) => "connections between containers and the outside stand still"
            Because "the edge process is stopped"
            Do "\"kill -CONT {pid}\" lets it go on";
        edge_hangs(command) unless edge_stopped => "connections between containers and the outside stand still"
            Because "the edge process does not respond"
            Do "see whether it is frozen or lacks CPU time"
            Do "{command} resets them, and the daemon starts a new process";
        edge_behind() unless edge_stopped | edge_hangs => "new connections to the outside are dropped"
            Because "the edge process does not keep up"
            Do "see whether vxmesh-edge lacks CPU time, and `vxmesh top` for who opens so many";
        edge_outdated(version, harm, count, pid), quiet => "the edge process still runs vxmesh {version}{harm}"
            Why "it is renewed when its {count} connections between containers and the outside have ended"
            Do "\"kill {pid}\" ends them and renews it at once";
        egress_closed(why) => "containers cannot reach the outside for now"
            Why "{why}";
        egress_quota[container]() => "container {container} has too many connections with the outside"
            So "its new ones are dropped"
            Do "see what it connects to";
        edge_tcp_quota[user](limit) =>
            "{user} has most of the {limit} connections with the outside that this host allows"
            So "new ones are refused"
            Do "more memory or open files (LimitNOFILE) allow more";
        edge_udp_quota[user](limit) =>
            "{user} has most of the {limit} UDP flows with the outside that memory allows"
            So "the longest silent ones end early";
        port_closed[port](why) => "published port {port} is closed on this host"
            Why "{why}";
        ports_closed[ports](why) => "published ports {ports} are closed on this host"
            Why "{why}";
        port_published_twice[port](why) => "published port {port} is closed"
            Why "{why}";
        host_interface_missing(why) => "programs of this host cannot reach containers"
            Why "{why}";
        host_routes_failed(why) => "programs of this host cannot reach all containers"
            Why "{why}";
        host_route_left_out[subnet](why) => "programs of this host cannot reach containers in {subnet}"
            Why "{why}";
        ingress_short_of_ports() => "clients of published ports are refused"
            Because "no source port is free for their address"
            Do "let them reuse connections";
        egress_short_of_ports() => "new connections to the outside fail"
            Because "this host has no free source port or address"
            Do "widen net.ipv4.ip_local_port_range, or reuse connections";
        egress_short_of_privileged_ports() => "new connections to the servers of --allow-privileged-ports fail"
            Because "this host has no free source port below 1024"
            Do "see `vxmesh flows` for who opens so many";
        edge_short_of_files() => "new connections with the outside fail"
            Because "the edge process cannot open more files"
            Do "raise LimitNOFILE of the unit, or fs.file-max";
        edge_short_of_memory() => "new connections with the outside fail"
            Because "the kernel has no memory for their sockets"
            Do "free memory, or raise net.ipv4.tcp_mem and fs.epoll.max_user_watches";
        edge_receive_buffer_full() => "UDP to or from the outside is dropped"
            Because "the edge process's receive buffer overflows"
            Do "see whether vxmesh-edge lacks CPU time, or raise net.core.rmem_max for bursts";
        edge_send_buffer_full() => "UDP to the outside is dropped"
            Because "this host's link does not take it fast enough"
            Do "`vxmesh top` shows who sends most"
            Do "raise net.core.wmem_max for bursts";
        egress_firewalled() => "UDP to the outside is dropped by this host's firewall"
            Do "check its output rules, and whether net.netfilter.nf_conntrack_max is reached";
        edge_without_icmp() => "pings to the outside are dropped"
            Because "the edge process has no ICMP socket"
            Do "give the daemon CAP_NET_RAW, or set the sysctl net.ipv4.ping_group_range to \"0 2147483647\"";
    }
    "overload" {
        underlay_full() => "over {CONGESTION_PERCENT} % of the frames to other hosts are dropped"
            Because "the underlay's link is full"
            Do "`vxmesh top` shows who sends most";
        // Only root's sockets may exceed that sysctl.
        overload_by_hosts() unless worker_stalled =>
            "over {CONGESTION_PERCENT} % of the frames from other hosts are dropped"
            Because "this host cannot keep up"
            Do "give the daemon more CPU time, or restart it with more --workers"
            Do "`vxmesh top` shows who sends most"
            When "without root"
            Do "raise net.core.rmem_max and restart the daemon";
        overload_by_endpoint[endpoint](sort) unless worker_stalled =>
            "over {CONGESTION_PERCENT} % of the frames that {sort} {endpoint} sends are dropped"
            Because "this host cannot keep up"
            Do "give the daemon more CPU time, or restart it with more --workers"
            Do "`vxmesh top` shows who sends most";
        overload_within(which) unless worker_stalled => "over {CONGESTION_PERCENT} % of the frames {which} are dropped"
            Because "this host cannot keep up"
            Do "give the daemon more CPU time, or restart it with more --workers"
            Do "`vxmesh top` shows who sends most";
    }
    "policy" {
        rules_missing[subject]() => "rules of {subject} have not reached this host, or need a later vxmesh"
            So "its containers here can begin and accept nothing"
            Do "see `vxmesh node ls` for hosts that are down or newer";
        rules_unknown(nodes) => "containers on {nodes} obey no rules"
            Because "vxmesh is too old there"
            Do "upgrade it";
        bypass_by_network[container](ruled, open) =>
            "container {container} can get around the rules that it has on network {ruled}, by network {open}"
            Do "give it rules of its own with `vxmesh policy allow {container} TARGET` (`any`, if that is meant)"
            Or "take it off {open}";
        bypass_by_interface[container](interface, limit, remedy) =>
            "container {container} has another interface, {interface}, which its {limit} cannot cover"
            Do "{remedy}";
        bypass_by_port[container](port, although) =>
            "Podman without root opens port {port} of container {container} on this host {although}"
            Do "run it without -p, or publish the port at 127.0.0.1";
    }
    "service" {
        services_idle[services](names, first) => "no endpoint of {names} takes traffic"
            Do "`vxmesh service ps {first}` says why";
        prefer_local_unknown(nodes) => "prefer-local is ignored on {nodes}"
            Because "vxmesh is too old there"
            Do "upgrade it";
        port_opened_by_docker[service](ports, settings) =>
            "clients of {ports} bypass the {settings} of service {service}"
            Because "Docker opens that port itself"
            When "on a manager"
            Do "run `vxmesh install docker --overlay` and `docker --context vxmesh service update {service}`";
        service_namesakes[service](id, other) => "services {id} and {other} are both called {service}"
            Do "remove one of them by its id";
        vip_taken[service](address, network, holder) => "virtual IP {address} of service {service} is taken"
            Says "virtual IP {address} of service {service} on network {network} is {holder}"
            Do "remove one of the two";
    }
    "traffic" {
        flows_incomplete[containers](names) => "`vxmesh flows` lacks connections of {names}"
            Because "a container has {MAX_RECORDS_PER_CONTAINER} at most there, and a host {MAX_RECORDS_PER_HOST}"
            And "they work all the same"
            Do "`vxmesh top` shows who has so many";
        flow_log_unwritable(path, why) => "connections cannot be written to {path}"
            Why "{why}"
            Do "fix that, or restart the daemon with another --flow-log";
        flow_log_behind(path) unless flow_log_unwritable =>
            "{path} lacks connections, which end faster than they can be written"
            Do "`vxmesh top` shows whose they are";
    }
    "underlay" {
        send_refused() unless address_missing => "the kernel refuses to send datagrams to another host"
            Do "check this host's link, routes and outgoing firewall"
            Do "`vxmesh ping HOST` tests a path";
        unreached_other_interface[node](interface, address) => "node {node} does not answer"
            Why "the route to it leaves by {interface}, while this host advertises {address}"
            Do "restart this daemon with --advertise {interface}, and the others likewise";
        unreached_other_family[node](address, own) => "node {node} advertises {address} and this host {own}"
            And "the hosts of a cluster need addresses of one family"
            Do "restart one of the two daemons with another --advertise";
        unreached_at_its_address[node](address, remedy) =>
            "node {node} runs, but does not answer at its advertised address {address}"
            Do "{remedy}";
        unreached_at_own_address[node](address, remedy) =>
            "node {node} cannot reach this host at its advertised address {address}"
            Do "{remedy}";
        /// The node sees this host at another address than the advertised one.
        unreached_translated[node](finding) => "node {node} sees this host at another address than it advertises"
            Advises "node {node} {finding}";
        unreached_maybe_translated[node](address, remedy, port) => "node {node} answers by TCP but not by UDP"
            Why "it has a public address while this host advertises the private {address}"
            When "if this host is behind NAT"
            Do "{remedy} (--behind-nat needs 0.3 on all members)"
            When "otherwise"
            Do "open UDP {port} in both directions";
        unreached_gossip_blocked[node](port, host) =>
            "UDP {port} between {host} and {node} does not arrive, although TCP does"
            So "the two cannot gossip"
            Do "open the port in both directions, in firewalls and security groups";
        unreached_link_blocked[node](port, host) =>
            "UDP {port} between {host} and {node} does not pass, although TCP does"
            And "frames of a host behind NAT need it"
            Do "let UDP out at its router, and open UDP {port} at the public members";
        unreached_not_parked[node]() => "node {node} runs behind NAT, but keeps no connection to a relay"
            So "it takes no requests"
            Do "see `vxmesh status` there";
        unreached_other_data_port[node](port, own) => "node {node} has the data port {port} and this host {own}"
            So "their containers cannot reach each other"
            Do "restart all daemons with the same --data-port";
    }
    "worker" {
        worker_stalled[worker](harm) => "worker {worker} stands still"
            So "{harm}"
            Do "restart the daemon unless systemd's watchdog does, and see `dmesg` if it happens again";
    }
}
