//! Problems of Docker and Podman.

use vxmesh_controlplane::tables::{MAX_ENGINE_ALIASES, MAX_NAME_LEN};

use super::row::problems;

problems! {
    "engine" {
        Host docker_away(failure) => "dockerd does not answer"
            Says "{failure}"
            And "containers cannot start until dockerd is back"
            Do "start dockerd";
        Host docker_refuses(failure) => "dockerd is refusing the vxmesh daemon's requests"
            Says "{failure}";
        Host plugin_missing(plugin) => "the Swarm plug-in {plugin} is missing on this host"
            Do "run `vxmesh install docker`";
        Host plugin_socket_missing[path](why, remedy) => "Docker cannot use vxmesh networks"
            Why "the daemon cannot listen on {path}: {why}"
            Do "{remedy}";
        Host context_socket_missing[path](why, remedy) => "the vxmesh Docker context does not work"
            Why "the daemon cannot listen on {path}: {why}"
            Do "{remedy}";
        Host context_for_root_only[path](dockerd, why) => "only root can use the vxmesh Docker context"
            Why "cannot give {path} the same group as {dockerd}: {why}"
            Do "give the daemon CAP_CHOWN, as this version's vxmesh.service does";
        Host context_chmod_undone[path](group) => "vxmesh reverted a chmod that opened {path} to all users"
            So "a container that relies on that chmod cannot reach Docker"
            Because "the socket grants root access"
            Do "run the container with `--group-add {group}` instead of using chmod";
        Host context_mount_dead[container]() =>
            "container {container} mounts a stale socket for the vxmesh Docker context"
            And "that socket no longer answers"
            Do "run `docker restart {container}`";
        // Requests also fail while Swarm elects a leader.
        Host docker_job_fails[job](harm, why) after 3 s unless docker_away | docker_refuses | disk =>
            "the {job} job keeps failing"
            So "{harm}"
            Why "{why}"
            Do "check dockerd's log";
        Host docker_job_hangs[job](seconds, harm) unless docker_away | disk_hangs =>
            "the {job} job has been stuck for {seconds} s"
            So "{harm}"
            Do "check whether `docker ps` responds";
        Host swarm_strangers(hosts) => "some Swarm hosts are not in this cluster"
            So "their containers cannot use vxmesh networks: {hosts}"
            Do "run `vxmesh install docker` on this host, then run the printed commands on the other hosts";
        Cluster several_swarms(swarms) => "this cluster has hosts from several swarms"
            So "their subnets, names and ports can clash"
            Why "{swarms}"
            Do "join all hosts to one swarm"
            Or "run `vxmesh cluster leave` on the other swarms' hosts";
        Host swarm_network_full[network](used, all) => "network {network} is using {used} of its {all} addresses"
            And "tasks that cannot get an address stay in the New state"
            Do "move services to a network with a larger --subnet, using `docker service update --network-add`";
        Host swarm_network_refused[network](why) => "Docker network {network} cannot be used"
            Why "{why}";
        Host swarm_subnet_taken[network](subnet, other) => "Docker network {network} cannot be used"
            Why "subnet {subnet} overlaps network {other}, which is unknown to Swarm"
            Do "remove the containers on {other}, run `vxmesh network rm {other}`, and recreate that network"
            Or "recreate {network} with a --subnet that `vxmesh network ls` does not list";
        Host swarm_network_misnamed[network](why) => "Docker network {network} has a different name in vxmesh"
            Why "{why}";
        Host swarm_network_stays[network](why) =>
            "network {network} was removed from Docker but still occupies its subnet"
            Why "{why}";
        /// The service is not load-balanced, has closed ports, or has an invalid label.
        Host swarm_service_fault[service](fault) => "Docker service {service} does not work as configured"
            Says "Docker service {service} {fault}";
        Host swarm_port_shared[service](other, port) => "Docker services {service} and {other} both publish port {port}"
            So "clients reach only one of them"
            Do "change one service's port, using the vxmesh Docker context";
        Host swarm_service_stays[service](why) =>
            "service {service} was removed from Docker but still occupies its ports and addresses"
            Why "{why}";
        Host overlay_left_behind[network]() => "network {network} still uses Docker's own overlay driver"
            Because "it was created before its stack was deployed in the vxmesh Docker context"
            Do "change the network's `name:` in the stack file and redeploy";
        Host overlay_namesake[network]() => "vxmesh network {network} has the same name as a Docker overlay network"
            So "Swarm workers cannot start tasks on the Docker network"
            Do "run `vxmesh network rm {network}` and recreate it under another name";
        Host overlay_without_ip_vs[network](services) => "virtual IPs on network {network} do not answer"
            Because "it uses Docker's own overlay driver, and this kernel has no ip_vs"
            Do "move {services} to a vxmesh network with `docker service update --network-add NEW --network-rm \
                {network}`";
        Host network_created_twice[network]() =>
            "Docker network {network} on this host is separate from {network} on other hosts"
            Because "the two networks were created at the same time"
            Do "recreate the network's containers on this host";
        Host network_differs[network](difference, id, docker_id) =>
            "Docker network {network} on this host differs from the cluster's network {network}"
            So "containers on one network cannot reach those on the other"
            Why "the cluster's network {difference}"
            When "to change the cluster's network"
            Do "run `docker compose down` on all hosts, then `vxmesh network rm {id}`, and start the containers again"
            When "to keep the cluster's network"
            Do "remove this host's containers and run `docker network rm {docker_id}`";
        Host network_still_refused[network]() => "a failed command has left Docker network {network} on this host"
            So "it holds its subnet, but is unknown to other hosts"
            Do "run `docker compose up` again, or `docker compose down`";
        Host network_named_as_swarms[network]() => "Docker network {network} on this host is unknown to other hosts"
            Because "a Swarm network has the same name"
            When "if that swarm no longer exists"
            Do "wait a minute, or remove the old network's containers and run `vxmesh network rm {network}`";
        /// In a cluster of one host, this is a note.
        Host network_shadowed[network](driver, why) unless overlay_namesake =>
            "Docker's {driver} network {network} on this host hides the cluster's network {network}"
            So "its containers cannot reach those on other hosts"
            Why "{why}"
            When "to use the cluster's network"
            Do "remove the containers on the {driver} network, run `docker network rm {network}`, and recreate them"
            When "to keep both"
            Do "run `vxmesh network rm {network}` and recreate it under another name";
        /// In a cluster of one host, this is a note.
        Host network_unnamed[network](why) unless disk | host_removed =>
            "Docker network {network} on this host cannot be shared with other hosts"
            Why "{why}"
            When "if Compose has generated the name"
            Do "set the network's `name:`, or use a shorter project name";
        Host network_options_unknown[network](label) =>
            "network {network} did not get encryption or rules from its driver_opts"
            Because "the Podman API socket discards these options"
            When "if the network needs them"
            Do "recreate it with `podman network create -d vxmesh --opt`"
            When "otherwise"
            Do "run `vxmesh network update {network} --label-rm {label}`";
        Host network_label_wrong[network](why) => "network {network} has an invalid label"
            Why "{why}";
        Host docker_user_missed[port](rule, command) => "port {port} is open despite the rule `{rule}`"
            Because "vxmesh applies DOCKER-USER only to containers' own ports, and only rules that can match in INPUT"
            Do "run `{command}`";
        Host docker_user_exemption_missed[port](rule) => "port {port} may be closed despite the rule `{rule}`"
            Because "vxmesh applies DOCKER-USER in INPUT, where that rule cannot match"
            Do "make the rule match only clients, and the published port that it is for by \
                `-m conntrack --ctorigdstport`";
        Host docker_user_egress_missed(rule) => "containers off Docker's bridge may reach what DOCKER-USER refuses"
            Because "vxmesh cannot evaluate the rule `{rule}`"
            When "if the rule is for incoming traffic"
            Do "add its interface with `-i`"
            When "otherwise"
            Do "match only addresses, protocols and ports, or refuse the traffic by the containers' own rules";
        Host docker_user_unchecked(why) => "the DOCKER-USER chain cannot be read"
            So "vxmesh may open a port that the chain should block"
            Why "{why}"
            Do "fix that error";
        Host container_stopped[container](why) =>
            "container {container} is stopped, and vxmesh keeps trying to start it"
            Aside "{why}"
            Do "fix the cause"
            Or "run `docker update --restart no {container}`";
        Host container_unplugged[container](network) after 20 s =>
            "container {container} is running, but dockerd disconnected it from network {network}"
            Do "run `docker rm --force {container}` and recreate it";
        Host gateway_lost_to_macvlan[container](network) =>
            "container {container} has its default route on network {network}, which publishes no ports"
            Because "Docker lets vxmesh become a container's gateway only when it starts"
            Do "run `docker restart {container}`";
        Host container_undescribed[container](why) => "container {container} is missing its names, labels and rules"
            Why "{why}";
        Host container_unreadable[container](why) unless docker_away => "container {container} cannot be inspected"
            So "its names, labels and health may be missing or out of date"
            Why "{why}";
        Host container_incomplete[container](network, harm, why) unless container_undescribed | container_unreadable =>
            "container {container} is only partly attached to network {network}"
            So "{harm}"
            Why "{why}"
            Do "run `docker restart {container}`";
        /// In a cluster of one host, this is a note. Names that Docker or Compose has generated are not reported.
        Host aliases_left_out[container](network, aliases) =>
            "some aliases of container {container} on network {network} do not resolve on other hosts"
            Because "a container can have {MAX_ENGINE_ALIASES} aliases of up to {MAX_NAME_LEN} characters on a \
                network, which leaves out {aliases}"
            Do "recreate the container with fewer or shorter aliases";
        Host labels_awaited[endpoint]() =>
            "endpoint {endpoint} has no network until dockerd reports its container's labels"
            Because "the labels may contain rules"
            Do "check whether `docker ps` responds";
        Host labels_refused[container](why) => "container {container} has no network"
            Because "its labels cannot be applied"
            Why "{why}";
        Host labels_unread[container]() =>
            "container {container} is running without its labels and the rules they define"
            Do "check that Podman's program is called podman and that `podman generate spec {container}` works, then \
                restart the container";
        Host podman_labels_unchecked(why) => "the labels of Podman containers cannot be checked"
            So "their rules may not be enforced"
            Why "{why}"
            When "if the daemon runs as vxmesh.service"
            Do "run `systemctl start podman.socket`"
            When "otherwise"
            Do "make sure that the daemon can run `podman ps`";
        Host labels_too_many[container](key) => "container {container} has too many labels"
            So "rules cannot match the label {key}"
            Do "remove some labels";
        Host label_of_image[container](key) => "container {container} inherits the label {key} from its image"
            And "image labels cannot loosen the network's rules, allow access to the host, or join a service"
            Do "remove the label from the image, and set it on the container";
        Host label_image_removed[container]() => "container {container} cannot join the service in its label"
            So "the service's rules do not apply to it"
            Why "its image was removed, so the label may be the image's"
            Do "recreate the container";
        Host label_without_network[container](key) unless container_unplugged | endpoint_orphaned =>
            "container {container} is not on a vxmesh network"
            So "its label {key} has no effect"
            Do "run the container with --network";
        /// Not reported for labels overridden by `policy rm`, or under Podman by `service rm`.
        Host label_not_in_force[container](key, why) unless container_undescribed | labels_refused | labels_unread
            | label_of_image | label_image_removed =>
            "container {container} has the label {key}, which is not in effect"
            Why "{why}";
        Host annotation_ignored[container](key) => "container {container} has the annotation {key}"
            And "Podman does not pass annotations to network drivers"
            Do "use a label starting with \"vxmesh.\" instead";
        Host label_service_missing[service](network) unless network_differs =>
            "containers have the label vxmesh.service={service}, but that service does not exist"
            Do "run `vxmesh service create {service} --network {network:#}`";
        Host backend_replies_bypass[container](service, way, remedy) =>
            "container {container} cannot answer on the published UDP ports of service {service}"
            Because "its replies leave through {way}"
            Do "{remedy}";
        Host docker_api_unserved[container](why, remedy) after 5 s
            unless docker_away | container_unplugged | container_undescribed =>
            "container {container} cannot read Docker's API at 127.0.0.11:2375"
            Because "{why}"
            Do "{remedy}";
        Host containers_unlisted[node](why, remedy) =>
            "readers of Docker's API on this host may miss containers of host {node}"
            So "a proxy may lack their routes"
            Why "{why}"
            Do "{remedy}";
    }
}
