//! Swarm's services in the context `vxmesh`.

use super::{answers, is_on_loopback};
use crate::swarm::{Swarm, eventually};
use support::engines::{self, Host};
use support::wait_until;

const DOCKER: &str = "docker --host unix:///run/vxmesh/docker.sock";
const CREATE: &str = "service create --detach --no-resolve-image --constraint node.role==manager";

/// Creates a service on the manager. Its containers have its name as their hostname.
fn create(host: &Host, name: &str, arguments: &str) {
    host.run(&format!("{DOCKER} {CREATE} --name {name} --hostname {name} {arguments}"));
}

/// Waits for a container of a service, and returns its id.
fn task(host: &Host, service: &str) -> String {
    let list = format!("docker ps --quiet --filter label=com.docker.swarm.service.name={service} | head -n 1");
    wait_until(&list, || !host.run(&list).is_empty());
    host.run(&list)
}

/// Runs this machine's `dig` in a container, and returns the addresses.
fn dig(host: &Host, container: &str, name: &str) -> Vec<String> {
    let inside = format!("nsenter --net --target $(docker inspect --format '{{{{.State.Pid}}}}' {container})");
    let said = host.try_run(&format!("{inside} dig +short +tries=1 +time=2 @127.0.0.11 {name}")).stdout;
    String::from_utf8_lossy(&said).lines().filter(|line| !line.starts_with(';')).map(str::to_owned).collect()
}

fn a_task_keeps_its_target_port_until_it_is_replaced(swarm: &Swarm) {
    let (a, b) = (&swarm.a, &swarm.b);
    let update =
        |arguments: &str| a.run(&format!("{DOCKER} service update --detach --no-resolve-image {arguments} moving"));
    let await_target = |port: u16| eventually(b, &format!("vxmesh service ls | grep ' moving .*8085.*[:>]{port}'"));

    // A wrong port is corrected, and the task stays.
    create(a, "moving", "-p 8085:79 --update-order start-first --network blue busybox web");
    eventually(b, "vxmesh service ls | grep ' moving  *1/1 '");
    update("--publish-rm 79 --publish-add 8085:80");
    answers(&swarm.underlay, b, 8085, "moving");

    let never_healthy = "--health-cmd false --health-start-period 1h --health-interval 1h";
    update(&format!("--args 'web 81' --publish-rm 80 --publish-add 8085:81 {never_healthy}"));
    await_target(81);
    answers(&swarm.underlay, b, 8085, "moving");
    a.run("docker service rm moving");
}

fn a_bound_port_stays_private(Swarm { underlay, a, b }: &Swarm) {
    let update = |arguments: &str| format!("{DOCKER} service update --detach --no-resolve-image {arguments} vault_db");
    let deploy = |public: u16| {
        let labels = "{vxmesh.publish: '127.0.0.1:6432:80, eth0:6433:80'}";
        let placement = "{constraints: [node.role==manager]}";
        let deploy = format!("{{labels: {labels}, placement: {placement}}}");
        let db = format!("{{image: busybox, command: web, hostname: db, ports: ['{public}:80'], deploy: {deploy}}}");
        let stack = format!("{{version: '3.8', services: {{db: {db}}}}}");
        a.run(&format!("echo \"{stack}\" | {DOCKER} stack deploy --resolve-image never -c - vault"));
    };
    // The public port shows that the other host has the change.
    let is_private_beside = |public: u16| {
        answers(underlay, b, public, "db");
        answers(underlay, b, 6433, "db");
        wait_until("the port is open on loopback", || is_on_loopback(b, 6432));
        assert!(!is_on_loopback(b, 6433));
        underlay.run(&format!("! curl -s --max-time 2 {}:6432", b.address()));
    };

    deploy(8086);
    is_private_beside(8086);
    a.run(&format!("{DOCKER} service scale --detach vault_db=1"));
    a.run(&update("--publish-rm 80 --publish-add 8087:80"));
    is_private_beside(8087);
    a.run(&format!("{DOCKER} service rollback --detach vault_db"));
    is_private_beside(8086);
    deploy(8088);
    is_private_beside(8088);

    a.refuses(&update("--publish-add 6432:80"), "port 6432/tcp has an address in the label");
    let on_bridge = format!("{DOCKER} {CREATE} --network bridge --label vxmesh.publish=lo:6434:80 busybox");
    a.refuses(&on_bridge, "put it on an overlay network");

    // A rollback undoes what dockerd's own socket has let through.
    a.run("docker service update --detach --label-add vxmesh.publish=8088:80,lo:8088:80 vault_db");
    a.wait_problem("swarm_service_fault", &["vault_db has an address for port 8088/tcp"]);
    a.run(&format!("{DOCKER} service rollback --detach vault_db"));
    is_private_beside(8088);

    a.run(&update("--label-rm vxmesh.publish"));
    wait_until("the port is closed", || !is_on_loopback(b, 6432));
    a.run(&format!("{DOCKER} stack rm vault"));
}

fn labels_choose_the_balancing(host: &Host) {
    let labels = "--label vxmesh.affinity=client-ip --label vxmesh.sheduler=maglev";
    host.run(&format!("{DOCKER} {CREATE} --name sticky --network blue --replicas 2 {labels} busybox web"));
    eventually(host, "vxmesh service ls | grep ' sticky  *2/2 '");
    let call_all = "for ip in $(nslookup tasks.sticky | grep -o 10.71.*); do get $ip; done";
    eventually(host, &format!("docker exec private sh -c '{call_all}' | grep -c . | grep -x 2"));
    let pages = host.run("docker exec private sh -c 'for i in $(seq 50); do get sticky; done' | uniq -c");
    assert!(pages.trim_start().starts_with("50 "), "{pages}");
    host.refuses("vxmesh service rm sticky", "`docker service rm sticky`");
    host.refuses("vxmesh service update sticky --prefer-local", "--label-add vxmesh.prefer-local=true sticky`");
    host.wait_problem("swarm_service_fault", &["sticky ignores", "use vxmesh.scheduler"]);
}

fn a_second_swarm_is_named_and_harms_nothing(Swarm { underlay, a, b }: &Swarm) {
    b.run(&format!("docker swarm leave; docker swarm init --advertise-addr {}", b.address()));
    // Its leader has compared its lists with the tables by the time that it knows this name.
    b.run("docker network create -d vxmesh:swarm --subnet 10.73.0.0/24 other");
    eventually(a, "vxmesh network inspect other");
    a.wait_problem("several_swarms", &["managed by host-2"]);
    answers(underlay, a, 8082, "shop");

    // As Compose does with the file of a former stack.
    b.run("docker swarm leave --force");
    let id = b.run("docker network create -d vxmesh --ipam-driver vxmesh --subnet 10.74.0.0/24 other");
    eventually(a, "vxmesh network inspect other | grep 10.74.0.0");
    b.run(&format!("docker network inspect {id}"));
}

fn the_ingress_network_carries_published_ports_only(swarm: &Swarm) {
    let Swarm { underlay, a, b } = swarm;
    for host in [a, b] {
        answers(underlay, host, 8081, "blog");
        answers(underlay, host, 8082, "shop");
    }
    let (blog, shop) = (task(a, "blog"), task(a, "shop"));
    for host in [a, b] {
        eventually(a, &format!("docker exec {blog} get {} 8082 | grep ^shop", host.address()));
    }
    for name in ["shop", "tasks.shop", "shop.vxmesh-ingress"] {
        assert_eq!(dig(a, &blog, name), [""; 0], "{name}");
    }
    let own = dig(a, &shop, "shop");
    assert!(matches!(&own[..], [vip] if vip.starts_with("10.72.0.")), "{own:?}");
    eventually(a, &format!("docker exec {shop} get shop 9000 | grep ^shop"));

    let ingress = a.api("/networks/vxmesh-ingress")["Id"].clone();
    let vips = a.api("/services/shop")["Endpoint"]["VirtualIPs"].clone();
    let vip = vips.as_array().unwrap().iter().find(|vip| vip["NetworkID"] == ingress).unwrap()["Addr"].clone();
    let address = a.api(&format!("/containers/{shop}/json"))["NetworkSettings"]["Networks"]["vxmesh-ingress"].clone();
    let [vip, address] = [&vip, &address["IPAddress"]].map(|text| text.as_str().unwrap().split('/').next().unwrap());
    let calls = format!("for to in {vip} {address}; do timeout 1 get $to 9000 & done; wait");
    assert_eq!(a.run(&format!("docker exec {blog} sh -c '{calls}' 2>/dev/null")), "");
    // The calls were dropped, not merely slow.
    eventually(a, "vxmesh status --all | grep isolated");
}

mod long {
    use super::*;

    #[test]
    #[ignore = "tests/long runs it"]
    fn services_get_their_ports_and_names_and_no_others() {
        need!(engines::can_run().and(support::tool("dig")));
        let swarm = Swarm::start();
        let (a, b) = (&swarm.a, &swarm.b);
        a.run("vxmesh install docker --overlay");
        a.run(&format!("{DOCKER} network create -d overlay --attachable --subnet 10.71.0.0/24 blue"));
        // Docker's resolver prefers `vxmesh-ingress` to this one.
        a.run(&format!("{DOCKER} network create -d overlay --internal --subnet 10.72.0.0/24 zoo"));
        let lan = "--subnet 192.0.2.0/24 --gateway 192.0.2.254 --ip-range 192.0.2.64/28 -o parent=eth0";
        a.run(&format!("docker network create --config-only {lan} lan-config"));
        a.run("docker network create -d macvlan --scope swarm --config-from lan-config lan");

        create(a, "blog", "-p 8081:80 busybox web");
        create(a, "shop", "-p 8082:80 --network zoo busybox sh -c 'web 9000 & exec web'");
        create(a, "hole", "-p 8083:80 --network blue --network lan busybox web");
        create(a, "phone", "-p 8084:80 -p 10000-11999:10000-11999/udp --network blue busybox web");
        create(a, "migrate", "--mode replicated-job --network blue busybox sleep 2");
        create(a, "once", "--restart-condition on-failure --network blue busybox sleep 2");
        let sick = "--health-cmd false --health-start-period 1h --health-interval 1h";
        create(a, "galera", &format!("--replicas 2 --network name=blue,alias=peers {sick} busybox web"));

        the_ingress_network_carries_published_ports_only(&swarm);

        // The client is on the subnet of the container's macvlan.
        answers(&swarm.underlay, b, 8083, "hole");

        answers(&swarm.underlay, b, 8084, "phone");
        eventually(b, "test $(ss -Hlun4 'sport >= 10000 and sport <= 11999' | wc -l) = 2000");

        let peer = task(a, "galera");
        for name in ["all.galera", "all.peers", "all.galera.blue"] {
            wait_until(name, || dig(a, &peer, name).len() == 2);
        }
        assert_eq!(dig(a, &peer, "tasks.galera"), [""; 0]);
        a.run("vxmesh service ls | grep ' galera  *0/2 '");

        a.run("docker run -d --name private --network blue -p 127.0.0.1:5432:80 -p 5433:80 busybox web");
        eventually(b, "vxmesh endpoint inspect private | grep 5432");
        wait_until("the port is open on its host", || is_on_loopback(a, 5432));
        assert!(!is_on_loopback(b, 5432));

        a.run("docker service scale --detach blog=0");
        eventually(a, "test $(docker service ps migrate once | grep -c 'Complete .*ago') = 2");
        eventually(b, "! vxmesh endpoint ls | grep -e blog -e migrate -e once");
        for host in [a, b] {
            eventually(host, "vxmesh status --check");
        }

        // dockerd's own socket checks no label.
        a.run(&format!("docker {CREATE} --name twin --network blue --label vxmesh.publish=8084:80 busybox web"));
        a.run("docker service update --detach --label-add vxmesh.publish=80 galera");
        a.wait_problem("swarm_service_fault", &["twin has ports that cannot be opened", "8084/tcp"]);
        a.wait_problem("swarm_service_fault", &["galera", "no valid ports"]);
        eventually(a, "docker exec private get twin | grep 10.71.0");

        a_task_keeps_its_target_port_until_it_is_replaced(&swarm);
        a_bound_port_stays_private(&swarm);
        labels_choose_the_balancing(a);
        a_second_swarm_is_named_and_harms_nothing(&swarm);
    }
}
