//! "Manage swarm service networks".

use super::{Context, Site, answered_by, converges, prints, shows};
use crate::swarm::{self, eventually};

const WEB: &str = "docker service create --replicas 3 --name my-web --network my-network nginx";

pub(super) fn page(site: &Site<2>) {
    let a = &site.hosts[0];
    a.run("docker swarm init --default-addr-pool 10.20.0.0/16 --default-addr-pool-mask-length 26");
    swarm::join(&site.hosts);
    create(site);
    converges(a, WEB);
    discover(site, "10.0.9.");
    customize_ingress(site);

    // The remaining sections need a new swarm.
    site.leave_swarm();
    customize_bridge(site);
    separate_interfaces(site);
    let driver = site.driver();
    a.run(&format!("docker network create --driver {driver} --opt encrypted my-network"));
    converges(a, &WEB.replace("nginx", "-p 8080:80/tcp -p 8080:80/udp nginx"));
    discover(site, "10.0.");
    site.serves(8080, 3);
    site.serves_udp(8080, 3);
}

fn create(site: &Site<2>) {
    let (a, driver) = (&site.hosts[0], site.driver());
    let inspect = "docker network inspect my-network";
    a.run(&format!("docker network create --driver {driver} my-network"));
    let named = format!(r#""Driver": "{driver}""#);
    shows(a, inspect, &[&named, r#""Scope": "swarm""#, r#""Subnet": "10.20.0.64/26""#]);
    a.run("docker network rm my-network");
    let options = "--subnet 10.0.9.0/24 --gateway 10.0.9.99";
    a.run(&format!("docker network create --driver {driver} {options} my-network"));
    shows(a, inspect, &[&named, r#""Subnet": "10.0.9.0/24""#, r#""Gateway": "10.0.9.99""#]);
}

/// `subnet` is the beginning of the containers' addresses.
fn discover(site: &Site<2>, subnet: &str) {
    let a = &site.hosts[0];
    shows(a, "docker service ls", &["my-web replicated 3/3"]);
    prints(a, "docker service ps my-web", &["host-1 Running", "host-2 Running"]);
    for host in &site.hosts {
        let address = format!(r#""IPv4Address": "{subnet}"#);
        shows(host, "docker network inspect my-network", &[r#""Name": "my-web."#, &address]);
        let exec = format!("docker exec {}", host.run("docker ps -q -f name=my-web | head -n 1"));
        answered_by(3, "my-web", || host.run(&format!("{exec} get my-web")));
        eventually(host, &format!("{exec} nslookup tasks.my-web | grep -c ^Name | grep -x 3"));
    }
}

fn customize_ingress(site: &Site<2>) {
    let a = &site.hosts[0];
    let publish = match site.context {
        Context::Vxmesh => "docker service create --detach --name open -p 8080:80 nginx",
        Context::Default => "docker service create --detach --name open -p 8080:80 --network my-network nginx",
    };
    a.run(publish);
    site.serves(8080, 1);
    prints(a, "docker network inspect ingress", &[r#""Ingress": true"#]);
    site.remove("open");
    wait_for_tasks(site);
    a.run("echo y | docker network rm ingress");
    for host in &site.hosts {
        eventually(host, "! docker network ls | grep ' ingress '");
    }
    // Swarm takes no other driver for this network.
    a.run(
        "docker network create --driver overlay --ingress --subnet=10.11.0.0/16 \
         --gateway=10.11.0.2 --opt com.docker.network.driver.mtu=1200 my-ingress",
    );
    a.run(publish);
    site.serves(8080, 1);
}

/// Waits until Swarm has forgotten the tasks of removed services. Their networks are free then.
fn wait_for_tasks(site: &Site<2>) {
    support::wait_until("only the tasks of my-web are left", || {
        let tasks = site.hosts[0].api("/tasks");
        tasks.as_array().unwrap().iter().all(|task| task["ServiceID"] == tasks[0]["ServiceID"])
    });
}

fn customize_bridge(site: &Site<2>) {
    let a = &site.hosts[0];
    // The page leaves out that dockerd would make its old bridge again.
    eventually(a, "docker network rm docker_gwbridge");
    a.stop_docker();
    a.run("! busybox brctl show docker_gwbridge || busybox brctl delbr docker_gwbridge");
    a.start_docker();
    a.run(
        "docker network create --subnet 10.11.0.0/16 \
         --opt com.docker.network.bridge.name=docker_gwbridge \
         --opt com.docker.network.bridge.enable_icc=false \
         --opt com.docker.network.bridge.enable_ip_masquerade=true docker_gwbridge",
    );
    prints(a, "ip address show docker_gwbridge", &["10.11.0.1/16"]);
}

fn separate_interfaces(site: &Site<2>) {
    let [a, b] = &site.hosts;
    a.add_interface("eth1", "192.168.0.1/16");
    b.add_interface("eth1", "192.168.0.2/16");
    a.run("ip address add 10.0.0.1/32 dev eth0; ip address add 192.168.99.100/16 dev eth1");
    b.run("ip route add 10.0.0.1 dev eth0");
    a.run("docker swarm init --advertise-addr 10.0.0.1 --data-path-addr 192.168.0.1");
    let token = a.run("docker swarm join-token --quiet worker");
    let options = "--advertise-addr eth0 --data-path-addr eth1 192.168.99.100:2377";
    prints(b, &format!("docker swarm join --token {token} {options}"), &["as a worker"]);
}
