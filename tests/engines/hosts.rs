//! The laboratory itself: hosts reach each other and form a swarm, and have the Docker that a test asks for.

use support::engines::{self, Docker, Host, Underlay};

#[test]
fn two_hosts_form_a_swarm() {
    need!(engines::can_run());
    let underlay = Underlay::new();
    let [a, b] = [1, 2].map(|number| Host::start(&underlay, number));
    a.docker(&["swarm", "init", "--advertise-addr", &a.address()]);
    let token = a.docker(&["swarm", "join-token", "--quiet", "worker"]);
    b.docker(&["swarm", "join", "--token", &token, &a.address()]);
    let names = a.docker(&["node", "ls", "--format", "{{.Hostname}}"]);
    assert_eq!(names.lines().count(), 2, "{names}");
    assert_eq!(a.docker(&["run", "--rm", "busybox", "echo", "hello"]), "hello");
    assert_eq!(b.api("/info")["Swarm"]["LocalNodeState"], "active");
}

#[test]
fn the_current_docker_is_28_or_later_with_the_image_store_of_29() {
    need!(engines::can_run().and_then(|()| engines::has_current_docker()));
    let underlay = Underlay::new();
    // `tests/long docker` swaps the two, or gives host 2 a third version.
    let hosts = [Host::start_with(&underlay, 1, Docker::Current), Host::start_with(&underlay, 3, Docker::Oldest)];
    let Some(host) = hosts.iter().find(|host| host.current_docker().is_some()) else {
        return support::skip("VXMESH_DOCKER_FROM has chosen another Docker");
    };

    let info = host.api("/info");
    let major: u32 = info["ServerVersion"].as_str().unwrap().split('.').next().unwrap().parse().unwrap();
    assert!(major >= 28, "{info}");
    assert_eq!(info["DriverStatus"][0][1], "io.containerd.snapshotter.v1", "{info}");
}
