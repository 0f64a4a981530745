//! docs/engines/docker.md and docker-migration.md.

use super::Reader;
use crate::swarm::{eventually, wait_allocated};
use support::engines::{self, Host, Underlay};
use support::wait_until;

const REPLACED: [(&str, &str); 3] = [
    // Docker would ask a registry for a newer image.
    ("docker service create", "docker service create --no-resolve-image"),
    ("docker stack deploy", "docker stack deploy --resolve-image never"),
    // A test waits until no process writes to the block's output any more.
    ("vxmesh daemon --docker &", "vxmesh daemon --docker >/var/log/vxmesh.log 2>&1 &"),
];

/// The images `nginx` and `redis`, without a registry.
const IMAGES: &str = r#"printf 'FROM busybox\nCMD ["web"]\n' | docker build --tag nginx --tag redis - 2>&1"#;

/// Starts two hosts with dockerd.
fn hosts(underlay: &Underlay) -> [Host; 2] {
    [1, 2].map(|number| {
        let host = Host::start(underlay, number);
        host.run(IMAGES);
        host.start_vxmesh();
        host
    })
}

/// Waits until a page of `servers` different servers comes from a port of each host.
pub(super) fn serves(underlay: &Underlay, hosts: [&Host; 2], port: u16, servers: usize) {
    for host in hosts {
        let ask = format!("curl --silent --max-time 2 http://{}:{port}", host.address());
        let count = format!("for i in 1 2 3 4 5 6; do {ask} || true; done | sort -u | wc -l");
        wait_until(&ask, || underlay.run(&count) == servers.to_string());
    }
}

#[test]
fn docker_follows_the_page() {
    need!(engines::can_run());
    let mut page = Reader::open("docs/engines/docker.md", &REPLACED);
    let underlay = Underlay::new();
    let [a, b] = &hosts(&underlay);
    let installed = page.run(a);
    b.run(&engines::invitation(&installed));
    with_swarm(&mut page, &underlay, [a, b]);
    without_swarm(&mut page);

    let mut migration = Reader::open("docs/engines/docker-migration.md", &[REPLACED[1]]);
    move_a_stack(&mut migration, &underlay, [a, b]);

    // The rule closes the port of `web`, for clients of other subnets.
    a.run("iptables -I DOCKER-USER -i eth0 ! -s 198.51.100.0/24 -j DROP");
    migration.run(a);
    underlay.run(&format!("! curl --silent --max-time 1 http://{}:8080", a.address()));

    // Another dockerd.
    let other = Host::without_engine(&underlay, 3);
    other.run("mkdir /run/other");
    other.run("dockerd --host unix:///run/other/docker.sock >/var/log/dockerd.log 2>&1 &");
    eventually(&other, "docker --host unix:///run/other/docker.sock version");
    page.run(&other);

    a.run("docker stack rm shop; docker service rm web; docker network rm any-net");
    a.run("docker rm --force cache");
    eventually(a, "docker network rm my-net");
    eventually(a, "! docker --context default network ls | grep vxmesh:swarm");
    page.run(a);
}

fn with_swarm(page: &mut Reader, underlay: &Underlay, [a, b]: [&Host; 2]) {
    page.run(a);
    b.run(&a.run("docker swarm join-token worker | grep docker"));
    page.run(a);
    page.run(a);
    serves(underlay, [a, b], 8080, 3);
    for name in ["cache", "web", "tasks.web"] {
        eventually(b, &format!("docker run --rm --network my-net busybox get {name} | grep 10."));
    }
    page.run(a);
    serves(underlay, [a, b], 8081, 1);

    // Without the context, the driver has its own name.
    page.run(a);
    wait_allocated(a, "any-net");
    for network in ["my-net", "shop_default", "any-net"] {
        let driver = format!("docker --context default network inspect --format '{{{{.Driver}}}}' {network}");
        assert_eq!(a.run(&driver), "vxmesh:swarm");
    }
}

fn move_a_stack(page: &mut Reader, underlay: &Underlay, [a, b]: [&Host; 2]) {
    let stack = "{version: '3.8', services: {web: {image: nginx, ports: ['8082:80']}}}";
    let deploy = "stack deploy --resolve-image never -c blog.yml blog";
    a.run(&format!("cd; echo \"{stack}\" >blog.yml; docker --context default {deploy}"));
    let runs_on = |network: &str| {
        let running = format!("docker ps --filter name=blog_web --filter network={network} | grep blog_web");
        wait_until(&running, || [a, b].iter().any(|host| host.try_run(&running).status.success()));
    };
    runs_on("blog_default");
    // The file alone changes no driver.
    a.run(&format!("cd; docker --context vxmesh {deploy}"));
    a.wait_problem("overlay_left_behind", &["blog_default"]);

    page.run(a);
    runs_on("blog_mesh");
    serves(underlay, [a, b], 8082, 1);
    eventually(a, &page.next());
    eventually(a, "! vxmesh status | grep blog_default");

    page.run(a);
    runs_on("blog_default");
    eventually(a, &page.next());
    let driver = "docker --context default network inspect --format '{{.Driver}}' blog_default";
    assert_eq!(a.run(driver), "overlay");
    assert_eq!(a.api("/services/blog_web")["Endpoint"]["Ports"][0]["PublishedPort"], 8082);
    a.run("docker service rm blog_web");
}

fn without_swarm(page: &mut Reader) {
    let underlay = Underlay::new();
    let [a, b] = &hosts(&underlay);
    let token = a.run("vxmesh cluster token --quiet");
    b.run(&format!("vxmesh cluster join --token {token} {}:7947", a.address()));
    page.run(a);
    page.run(a);
    eventually(b, "docker network inspect blue");
    let seen = page.run(b);
    assert!(seen.starts_with(&a.run("docker exec web hostname")), "{seen}");
    underlay.run(&format!("curl --silent --max-time 5 http://{}:8080", a.address()));
}
