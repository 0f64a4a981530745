//! Random events in the life of a swarm of two hosts. After each, a service must be as it was, the tables must match
//! Swarm's lists, and dockerd must have behaved as the model in `src/engine/docker/swarm/tests` assumes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::swarm::{self, eventually};
use support::engines::{self, Host, Underlay};
use support::{holds_within, wait_until};

const CREATE: &str = "docker service create --detach --no-resolve-image --constraint node.hostname==host-1";
const CLIENT: &str = "docker exec $(docker ps --quiet --filter name=client)";

type Event = (&'static str, fn(&mut Life));

const EVENTS: [Event; 6] = [
    ("a change of leader", Life::change_leader),
    ("another service's redeploy", Life::redeploy),
    ("a second swarm", Life::second_swarm),
    ("--force-new-cluster", Life::force_new_cluster),
    ("a lost quorum", Life::lose_quorum),
    ("a removal while vxmesh is down", Life::remove_unnoticed),
];

/// The first host is the only manager between two events, and has all tasks.
struct Life {
    hosts: [Host; 2],
    swarm: String,
    /// The task that the client sticks to. A restart of the daemon ends that.
    sticky_task: Option<String>,
    /// The containers of the service and of its client.
    tasks: Option<BTreeSet<String>>,
    /// The number of events so far, for names and subnets.
    count: u32,
}

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

fn swarm_id(host: &Host) -> Option<String> {
    host.api("/info")["Swarm"]["Cluster"]["ID"].as_str().filter(|id| !id.is_empty()).map(str::to_owned)
}

fn lines(host: &Host, script: &str) -> BTreeSet<String> {
    String::from_utf8_lossy(&host.try_run(script).stdout).lines().map(str::to_owned).collect()
}

/// Each event comes once, and then random ones for `VXMESH_SWARM_SECONDS`. `VXMESH_SWARM_SEED` repeats a run.
#[test]
#[ignore = "tests/long runs it"]
fn a_service_outlives_all_that_happens_to_its_swarm() {
    need!(engines::can_run());
    let mut random = variable("VXMESH_SWARM_SEED").unwrap_or_else(|| getrandom::u64().unwrap());
    println!("seed {random}");
    let end = Instant::now() + Duration::from_secs(variable("VXMESH_SWARM_SECONDS").unwrap_or(20 * 60));
    let underlay = Underlay::new();
    let mut life = Life::start(&underlay);
    let drawn = std::iter::from_fn(|| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (Instant::now() < end).then(|| EVENTS[(random >> 33) as usize % EVENTS.len()])
    });
    for (name, event) in EVENTS.into_iter().chain(drawn) {
        println!("{name}");
        life.count += 1;
        event(&mut life);
        life.check();
    }
}

impl Life {
    fn start(underlay: &Underlay) -> Life {
        let hosts = swarm::installed(underlay);
        swarm::form_for_restarts(&hosts);
        let manager = &hosts[0];
        manager.run("docker network create -d vxmesh:swarm --subnet 10.70.0.0/24 blue");
        let labels = "--label vxmesh.affinity=client-ip --label vxmesh.publish=8080:80";
        manager.run(&format!("{CREATE} --name web --network blue --replicas 3 {labels} busybox web"));
        for name in ["client", "other"] {
            manager.run(&format!("{CREATE} --name {name} --network blue busybox web"));
        }
        eventually(manager, &format!("vxmesh service ls | grep ' web  *3/3 '; {CLIENT} true"));
        let mut life = Life { swarm: swarm_id(manager).unwrap(), hosts, sticky_task: None, tasks: None, count: 0 };
        life.check();
        life
    }

    fn check(&mut self) {
        let [manager, worker] = &self.hosts;
        wait_until("the swarm has its id", || swarm_id(manager).as_ref() == Some(&self.swarm));
        wait_until("a worker knows no id", || swarm_id(worker).is_none());
        for (kind, filter) in [("network", "--filter driver=vxmesh:swarm"), ("service", "")] {
            let listed = lines(manager, &format!("docker {kind} ls {filter} --format '{{{{.Name}}}}'"));
            let known = |host| lines(host, &format!("vxmesh {kind} ls --format '{{{{.Name}}}}'"));
            wait_until(&format!("the tables have {listed:?}"), || self.hosts.iter().all(|host| known(host) == listed));
        }
        for host in &self.hosts {
            eventually(host, "vxmesh status --check");
            manager.run(&format!("curl --silent --fail --max-time 30 {}:8080", host.address()));
        }
        let pages = manager.run(&format!("{CLIENT} sh -c 'for i in $(seq 50); do get web; done' | uniq -c"));
        let task = pages.trim_start().strip_prefix("50 ").unwrap_or_else(|| panic!("{pages}"));
        assert_eq!(task, self.sticky_task.get_or_insert_with(|| task.to_owned()));
        let tasks = lines(manager, "docker ps --quiet --filter name=web --filter name=client");
        assert_eq!(&tasks, self.tasks.get_or_insert_with(|| tasks.clone()));
    }

    /// Makes the host at `to` the only manager.
    fn hand_over(&self, from: usize, to: usize) {
        eventually(&self.hosts[from], &format!("docker node promote host-{}", to + 1));
        wait_until("the new manager has the id", || swarm_id(&self.hosts[to]).as_ref() == Some(&self.swarm));
        eventually(&self.hosts[to], &format!("docker node demote host-{}", from + 1));
        eventually(&self.hosts[to], "docker node inspect --format '{{.ManagerStatus.Leader}}' self | grep true");
        wait_until("the old manager is a worker", || {
            self.hosts[from].api("/info")["Swarm"]["ControlAvailable"] == false
        });
    }

    fn change_leader(&mut self) {
        self.hand_over(0, 1);
        self.hosts[1].run(&format!("docker service update --detach --label-add vxmesh.drain={} web", self.count));
        eventually(&self.hosts[0], &format!("vxmesh service inspect web | grep '\"drain\": {},'", self.count));
        self.hand_over(1, 0);
    }

    fn redeploy(&mut self) {
        self.hosts[0].run("docker service update --force --no-resolve-image --update-monitor 1s other");
    }

    /// It gets a network and a service, which must go when the host comes back.
    fn second_swarm(&mut self) {
        let [manager, worker] = &self.hosts;
        worker.run(&format!("docker swarm leave; docker swarm init --advertise-addr {}", worker.address()));
        assert!(swarm_id(worker).is_some_and(|id| id != self.swarm));
        worker.run("docker network create -d vxmesh:swarm --subnet 10.71.0.0/24 red");
        worker.run("docker service create --detach --no-resolve-image --name guest --replicas 0 --network red busybox");
        eventually(manager, "vxmesh service inspect guest");
        manager.wait_problem("several_swarms", &[]);
        worker.run("docker swarm leave --force");
        manager.run("docker node rm --force host-2");
        swarm::join(&self.hosts);
    }

    fn force_new_cluster(&mut self) {
        let manager = &self.hosts[0];
        manager.run(&format!("docker swarm init --force-new-cluster --advertise-addr {}", manager.address()));
        // dockerd ends this node's tasks, and may refuse new ones ("swarm is not active") until it is restarted.
        manager.stop_docker();
        manager.start_docker();
        let count = "docker ps --quiet --filter name=web --filter name=client | grep -c . | grep -x 4";
        // Now and then, dockerd takes a new task off its network. Only the advice of `status` mends that.
        let advice = "vxmesh status --format json | grep -o 'docker rm --force [^`]*' | sort -u | sh -x";
        eventually(manager, &format!("{advice} || true; {count}; vxmesh service ls | grep ' web  *3/3 '"));
        (self.sticky_task, self.tasks) = (None, None);
    }

    /// Without a quorum, a manager must fail or hang, and not list nothing.
    fn lose_quorum(&mut self) {
        let [first, second] = &self.hosts;
        eventually(first, "docker node promote host-2");
        wait_until("there are two managers", || swarm_id(second).is_some());
        eventually(second, "docker node inspect --format '{{.ManagerStatus.Reachability}}' self | grep -x reachable");
        second.stop_docker();
        wait_until("the quorum is lost", || {
            let listed = first.try_run("timeout 3 docker service ls --quiet");
            let count = String::from_utf8_lossy(&listed.stdout).lines().count();
            assert!(count == 3 || !listed.status.success(), "{count} services are listed");
            !listed.status.success()
        });
        second.start_docker();
        if holds_within(Duration::from_secs(60), || first.try_run("timeout 10 docker node ls").status.success()) {
            eventually(first, "docker node demote host-2");
            return;
        }
        // Swarm does not always get its quorum back. This is the remedy of Docker's manual.
        println!("Swarm elects no leader");
        second.run("docker swarm leave --force");
        self.force_new_cluster();
        eventually(&self.hosts[0], "docker node rm --force host-2");
        swarm::join(&self.hosts);
    }

    fn remove_unnoticed(&mut self) {
        let manager = &self.hosts[0];
        manager.run("docker network create -d vxmesh:swarm --subnet 10.72.0.0/24 green");
        manager.run(&format!("{CREATE} --name brief --replicas 0 --network green busybox"));
        eventually(manager, "vxmesh service inspect brief");
        manager.kill_vxmesh();
        manager.run("docker service rm brief; docker network rm green");
        manager.start_vxmesh();
        self.sticky_task = None;
    }
}
