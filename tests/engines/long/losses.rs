//! Counts the requests that a service on three Docker hosts loses at each event of its life.

use std::fs::File;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::load::{Load, Request};
use crate::swarm::{self, eventually};
use support::engines::{self, Host, Underlay};
use support::wait_until;

/// Requests a second to the published port, and as many to the virtual IP.
const RATE: u32 = 200;
/// For how long requests run before an event, and after it.
const MARGIN: Duration = Duration::from_secs(1);
/// systemd starts a killed daemon again after this time.
const RESTART: Duration = Duration::from_secs(2);
/// TCP repeats a lost SYN after this time.
const LATE: Duration = Duration::from_secs(1);

/// The service `web` on three hosts. Each host also has a container `client`.
struct Service {
    underlay: Underlay,
    hosts: [Host; 3],
    vip: String,
}

/// A lost request, and the index of the host at which it entered the network.
type Loss = (usize, Request);

#[test]
#[ignore = "tests/long runs it"]
fn only_a_killed_process_loses_requests() {
    need!(engines::can_run());
    let service = Service::start();
    println!("\n{:32}{:32}virtual IP", "", "published port");
    println!("{:32}{1:32}{1}", "event", "  sent  lost  late  longest");
    let update = "docker service update --no-resolve-image --image nginx:new web";
    let mut lost = service.change("update", update, 3);
    lost.extend(service.change("scale from 3 to 10", "docker service scale web=10", 10));
    lost.extend(service.change("scale from 10 to 3", "docker service scale web=3", 3));
    lost.extend(service.kill_daemon("kill -9 a worker's vxmesh", 1));
    lost.extend(service.kill_daemon("kill -9 the manager's vxmesh", 0));
    lost.extend(service.drain());
    // Otherwise all containers would gather on the manager, and end with its dockerd.
    service.hosts[0].run("docker node update --availability active host-3");
    lost.extend(service.restart_docker("restart a worker's dockerd", 1));
    lost.extend(service.restart_docker("restart the manager's dockerd", 0));
    assert!(lost.is_empty(), "{} requests are lost that no killed process had", lost.len());
}

impl Service {
    fn start() -> Service {
        let underlay = Underlay::new();
        let hosts = swarm::installed(&underlay);
        swarm::form(&hosts);
        let manager = &hosts[0];
        manager.run("vxmesh install docker --overlay; docker context use vxmesh");
        manager.run("docker network create -d overlay --attachable my-net");
        for host in &hosts {
            host.add_servers();
            host.run("docker run -d --name client --network my-net busybox web");
        }
        let create = "docker service create --detach --no-resolve-image --network my-net";
        manager.run(&format!("{create} --name web --replicas 3 --publish 8080:80 nginx"));
        settle(&hosts, 3);
        let vip = manager.api("/services/web")["Endpoint"]["VirtualIPs"][0]["Addr"].take();
        let vip = vip.as_str().unwrap().replace("/24", ":80");
        Service { underlay, hosts, vip }
    }

    fn change(&self, event: &str, command: &str, replicas: usize) -> Vec<Loss> {
        self.count(event, &[0, 1, 2], || {
            self.hosts[0].run(command);
            settle(&self.hosts, replicas);
        })
    }

    /// Leaves out the requests that the daemon was balancing when it died.
    fn kill_daemon(&self, event: &str, index: usize) -> Vec<Loss> {
        let mut dead = Instant::now();
        let mut lost = self.count(event, &[0, 1, 2], || {
            self.hosts[index].kill_vxmesh();
            dead = Instant::now();
            sleep(RESTART);
            self.hosts[index].start_vxmesh();
            settle(&self.hosts, 3);
        });
        lost.retain(|(host, request)| *host != index || request.began > dead);
        lost
    }

    fn drain(&self) -> Vec<Loss> {
        self.count("drain a node", &[0, 1, 2], || {
            self.hosts[0].run("docker node update --availability drain host-3");
            eventually(&self.hosts[2], "! docker ps | grep ' web\\.'");
            settle(&self.hosts, 3);
        })
    }

    /// A host's client ends with dockerd, so only the third host calls the virtual IP.
    /// dockerd also ends the host's servers, and their kernel resets the connections that wait for them. A few resets
    /// while dockerd stops are therefore left out.
    fn restart_docker(&self, event: &str, index: usize) -> Vec<Loss> {
        let mut stopped = Instant::now();
        let lost = self.count(event, &[2], || {
            self.hosts[index].stop_docker();
            stopped = Instant::now();
            self.hosts[index].start_docker();
            settle(&self.hosts, 3);
        });
        let is_reset = |(_, request): &Loss| {
            request.began < stopped && request.lost.as_ref().is_some_and(|why| why.contains("reset"))
        };
        if lost.len() <= 5 && lost.iter().all(is_reset) { Vec::new() } else { lost }
    }

    /// Prints an event's line. Requests go to the ports of all hosts, and to the virtual IP from
    /// the clients of some hosts.
    fn count(&self, event: &str, clients: &[usize], happen: impl FnOnce()) -> Vec<Loss> {
        let to_port = |index: usize| {
            let port = format!("{}:8080", self.hosts[index].address());
            (index, Load::start(self.underlay.namespace(), &port, RATE.div_ceil(3)))
        };
        let rate = RATE.div_ceil(clients.len() as u32);
        let to_vip = |index: &usize| (*index, Load::start(self.client(*index), &self.vip, rate));
        let loads: [Vec<_>; 2] = [(0..3).map(to_port).collect(), clients.iter().map(to_vip).collect()];
        sleep(MARGIN);
        let start = Instant::now();
        happen();
        sleep(MARGIN);
        let end = |(index, load): (usize, Load)| load.end().map(move |request| (index, request));
        let ending = loads.map(|loads| loads.into_iter().map(end).collect::<Vec<_>>());
        let [port, vip] = ending.map(|loads| loads.into_iter().flatten().collect::<Vec<_>>());
        println!("{event:32}{:32}{}", columns(&port), columns(&vip));
        let lost: Vec<Loss> = port.into_iter().chain(vip).filter(|r| r.1.lost.is_some()).collect();
        for (index, Request { began, took, lost }) in lost.iter().step_by(lost.len() / 10 + 1) {
            let why = lost.as_deref().unwrap();
            let (host, at) = (index + 1, began.duration_since(start));
            println!("    host-{host} at {at:.2?}, for {took:.2?}: {why}");
        }
        lost
    }

    /// The network namespace of a host's client.
    fn client(&self, index: usize) -> File {
        let host = &self.hosts[index];
        let pid = &host.api("/containers/client/json")["State"]["Pid"];
        File::open(host.file(&format!("/proc/{pid}/ns/net"))).unwrap()
    }
}

/// Waits until this many containers run, and all hosts know them as the only backends.
fn settle(hosts: &[Host], replicas: usize) {
    let ready = format!("vxmesh service ls | grep ' {replicas}/{replicas} '");
    let running = |host: &Host| host.api("/containers/json").to_string().matches("\"/web.").count();
    wait_until(&format!("{replicas} containers serve"), || {
        // Frequent polling would take CPU time from the requests.
        sleep(Duration::from_millis(300));
        hosts.iter().all(|host| host.try_run(&ready).status.success())
            && hosts.iter().map(running).sum::<usize>() == replicas
    });
}

fn columns(requests: &[(usize, Request)]) -> String {
    let answered = || requests.iter().filter(|r| r.1.lost.is_none()).map(|r| r.1.took);
    let (sent, late) = (requests.len(), answered().filter(|took| *took >= LATE).count());
    let longest = answered().max().unwrap_or_default().as_secs_f32();
    format!("{sent:6}{:6}{late:6}{longest:7.2} s", sent - answered().count())
}
