//! The laboratory itself: hosts reach each other and form a swarm.

use support::engines::{self, Host, Underlay};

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
