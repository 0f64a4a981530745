//! "Networking with overlay networks".

use std::io::Write;
use std::process::{Child, Stdio};

use super::{Site, converges, prints, shows};
use crate::swarm::eventually;
use support::engines::Host;
use support::wait_until;

pub(super) fn page(site: &Site<3>) {
    create_swarm(site);
    create_services(site);
    change_network(site);
    user_defined_network(site);
    site.leave_swarm();
    standalone_containers(site);
}

fn create_swarm(site: &Site<3>) {
    let [manager, workers @ ..] = &site.hosts;
    let token = init(manager, "docker swarm init --advertise-addr=192.0.2.1");
    for worker in workers {
        let options = format!("--token {token} --advertise-addr {}", worker.address());
        prints(worker, &format!("docker swarm join {options} 192.0.2.1:2377"), &["as a worker"]);
    }
    let nodes = ["host-1 Ready Active Leader", "host-2 Ready Active", "host-3 Ready Active"];
    shows(manager, "docker node ls", &nodes);
    prints(manager, "docker node ls --filter role=manager", &nodes[..1]);
    prints(manager, "docker node ls --filter role=worker", &nodes[1..]);
    for host in &site.hosts {
        shows(host, "docker network ls", &["docker_gwbridge bridge", "ingress overlay swarm"]);
    }
}

/// Founds a swarm, and returns the token that the command prints.
fn init(host: &Host, command: &str) -> String {
    let printed = host.run(command);
    printed.split_whitespace().find(|word| word.starts_with("SWMTKN-")).unwrap().to_owned()
}

fn create_services(site: &Site<3>) {
    let (manager, driver) = (&site.hosts[0], site.driver());
    manager.run(&format!("docker network create -d {driver} nginx-net"));
    converges(
        manager,
        "docker service create --name my-nginx --publish target=80,published=80 --replicas=5 \
         --network nginx-net nginx",
    );
    site.serves(80, 5);
    prints(manager, "docker service ls", &["my-nginx replicated 5/5 nginx:latest *:80->80/tcp"]);
    let named = format!(r#""Driver": "{driver}""#);
    for host in &site.hosts {
        let parts = [&named, r#""Name": "my-nginx."#, r#""Peers""#, r#""IP": "192.0.2.3""#];
        shows(host, "docker network inspect nginx-net", &parts);
    }
    let parts = [r#""PublishedPort": 80"#, r#""PublishMode": "ingress""#, r#""VirtualIPs""#];
    let service = prints(manager, "docker service inspect my-nginx", &parts);
    assert!(!service.contains("vxmesh"), "{service}");
}

fn change_network(site: &Site<3>) {
    let manager = &site.hosts[0];
    manager.run(&format!("docker network create -d {} nginx-net-2", site.driver()));
    converges(manager, "docker service update --network-add nginx-net-2 --network-rm nginx-net my-nginx");
    shows(manager, "docker service ls", &["my-nginx replicated 5/5"]);
    site.serves(80, 5);
    assert_eq!((containers(site, "nginx-net"), containers(site, "nginx-net-2")), (0, 5));
    manager.run("docker service rm my-nginx");
    // Swarm refuses for as long as it has not told the tasks to stop.
    eventually(manager, "docker network rm nginx-net nginx-net-2 || ! docker network ls | grep nginx");
    for host in &site.hosts {
        eventually(host, "! { docker network ls; vxmesh network ls; } | grep nginx-net");
    }
}

/// Counts the containers that all hosts show on a network.
fn containers(site: &Site<3>, network: &str) -> usize {
    let inspect = format!("docker network inspect {network} || true");
    site.hosts.iter().map(|host| host.run(&inspect).matches(r#""Name": "my-nginx."#).count()).sum()
}

fn user_defined_network(site: &Site<3>) {
    let manager = &site.hosts[0];
    manager.run(&format!("docker network create -d {} my-overlay", site.driver()));
    converges(
        manager,
        "docker service create --name my-nginx --network my-overlay --replicas 1 \
         --publish published=8080,target=80 nginx:latest",
    );
    site.serves(8080, 1);
    assert_eq!(containers(site, "my-overlay"), 1);
    site.remove("my-nginx");
    eventually(manager, "docker network rm my-overlay");
}

fn standalone_containers(site: &Site<3>) {
    let ([host1, host2, _], driver) = (&site.hosts, site.driver());
    for host in [host1, host2] {
        // A shell ignores SIGTERM, and Docker would wait ten seconds.
        host.run("docker commit $(docker create --stop-signal KILL busybox) alpine");
    }
    let token = init(host1, "docker swarm init");
    prints(host2, &format!("docker swarm join --token {token} 192.0.2.1:2377"), &["as a worker"]);
    let id = host1.run(&format!("docker network create --driver={driver} --attachable test-net"));
    let alpine1 = Terminal::open(host1, "docker run -it --name alpine1 --network test-net alpine");
    assert!(!host2.run("docker network ls").contains("test-net"));
    host2.run("docker run -dit --name alpine2 --network test-net alpine");
    prints(host2, "docker network ls", &[&format!("{id:.12} test-net {driver} swarm")]);
    alpine1.ping("alpine2");
    let alpine3 = Terminal::open(host2, "docker run -it --rm --name alpine3 --network test-net alpine");
    alpine3.ping("alpine1");
    alpine3.exit();
    alpine1.exit();

    host2.run("docker container stop alpine2");
    eventually(host2, "! docker network ls | grep test-net");
    host2.run("docker container rm alpine2");
    host1.run("docker container rm alpine1");
    eventually(host1, "docker network rm test-net");
    eventually(host2, "! vxmesh network ls | grep test-net");
}

/// A host's terminal, with the shell of a container.
struct Terminal<'a> {
    host: &'a Host,
    script: Child,
}

impl<'a> Terminal<'a> {
    fn open(host: &'a Host, command: &str) -> Terminal<'a> {
        let mut script = host.command("script");
        script.args(["-qefc", command, "/run/screen"]).stdin(Stdio::piped()).stdout(Stdio::null());
        let terminal = Terminal { host, script: script.spawn().unwrap() };
        shows(host, "cat /run/screen", &["/ #"]);
        terminal
    }

    fn enter(&self, line: &str) {
        writeln!(self.script.stdin.as_ref().unwrap(), "{line}").unwrap();
    }

    /// Pings until all answers come: a test types faster than hosts hear of a new container.
    fn ping(&self, name: &str) {
        let screen = || self.host.run("cat /run/screen");
        let ended = || ["packet loss", "ping: "].map(|end| screen().matches(end).count());
        wait_until(&format!("{name} answers"), || {
            let before = ended();
            self.enter(&format!("ping -c 2 {name}"));
            wait_until("ping ends", || ended() != before);
            screen().contains("2 packets received")
        });
    }

    fn exit(mut self) {
        self.enter("exit");
        shows(self.host, "cat /run/screen", &[r#"COMMAND_EXIT_CODE="0""#]);
        self.script.wait().unwrap();
    }
}
