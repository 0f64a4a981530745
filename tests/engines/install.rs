//! `vxmesh install docker`, and what dockerd does while the daemon is away.

use std::time::{Duration, Instant};

use support::engines::{self, Host, Underlay};
use support::wait_until;

/// Returns the names of Docker's plug-ins, and whether each is enabled.
fn plugins(host: &Host) -> String {
    host.docker(&["plugin", "ls", "--format", "{{.Name}} {{.Enabled}}"])
}

/// Runs a command that must fail, and returns its error message.
fn refusal(host: &Host, command: &str) -> String {
    let output = host.try_run(command);
    assert!(!output.status.success(), "{command}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn hosts_are_set_up_by_one_command_each() {
    need!(engines::can_run());
    let underlay = Underlay::new();
    let [a, b] = [1, 2].map(|number| Host::start(&underlay, number));
    assert!(refusal(&a, "vxmesh install docker").contains("vxmesh daemon --docker"));
    a.start_vxmesh();
    b.start_vxmesh();

    assert!(a.run("vxmesh install docker --dry-run").starts_with("to do"));
    assert_eq!(plugins(&a), "");

    a.run("kill -STOP $(cat /run/docker.pid); vxmesh install docker --dry-run >/run/said 2>&1 &");
    wait_until("the step says what it waits for", || a.run("cat /run/said").contains("for dockerd to answer"));
    a.run("kill -CONT $(cat /run/docker.pid)");

    let first = a.run("vxmesh install docker 2>/run/waits");
    a.run("! grep -e GET -e POST /run/said /run/waits");
    assert_eq!(first.matches("Swarm").count(), 1, "{first}");
    assert!(first.contains("Compose") && !first.contains("docker context use"), "{first}");
    assert_eq!(plugins(&a), "vxmesh:swarm true");
    let again = a.run("vxmesh install docker");
    assert_eq!(again.replace("is there", "done    "), first);

    let next = engines::invitation(&first);
    b.run(&next);
    assert!(!b.run(&next).contains("done"));
    assert_eq!(a.run("vxmesh node ls").lines().count(), 3);

    a.docker(&["swarm", "init", "--advertise-addr", &a.address()]);
    a.docker(&["network", "create", "--driver", "vxmesh:swarm", "my-net"]);
    assert!(refusal(&a, "vxmesh uninstall docker").contains("docker network rm my-net"));
    a.docker(&["network", "rm", "my-net"]);
    a.run("vxmesh uninstall docker --dry-run");
    assert_eq!(plugins(&a), "vxmesh:swarm true");
    a.run("vxmesh uninstall docker");
    assert_eq!(plugins(&a), "");
    assert!(a.run("vxmesh uninstall docker").starts_with("is there"));
}

#[test]
fn docker_starts_and_goes_on_while_the_daemon_is_away() {
    need!(engines::can_run());
    let underlay = Underlay::new();
    let host = Host::start(&underlay, 1);
    host.start_vxmesh();
    host.run("vxmesh install docker");
    host.docker(&["swarm", "init", "--advertise-addr", &host.address()]);
    let create = ["network", "create", "--driver", "vxmesh:swarm", "--attachable"];
    host.docker(&[&create[..], &["before"]].concat());
    let hello = |network| format!("docker run --rm --network {network} busybox echo hello");
    assert_eq!(host.run(&hello("before")), "hello");
    host.run("docker run -d --restart always --name lasting --network before busybox sleep 1000");

    host.kill_vxmesh();
    host.stop_docker();
    host.start_docker();
    assert!(!host.try_run("docker exec lasting true").status.success(), "without its network");
    host.docker(&[&create[..], &["meanwhile"]].concat());
    let asked = Instant::now();
    let said = refusal(&host, &hello("before"));
    assert!(said.contains("vxmesh is not running on this host"), "{said}");
    assert!(asked.elapsed() < Duration::from_secs(10));
    host.start_vxmesh();
    assert_eq!(host.run(&hello("before")), "hello");
    assert_eq!(host.run(&hello("meanwhile")), "hello");
    wait_until("a container that dockerd gave up runs again", || {
        host.try_run("docker exec lasting true").status.success()
    });

    // dockerd crashes without the directory that its plug-in mounts. The daemon makes it.
    host.kill_vxmesh();
    host.stop_docker();
    host.run("rm -r /var/lib/vxmesh/docker");
    host.start_vxmesh();
    host.start_docker();
    assert_eq!(host.run(&hello("before")), "hello");
}

#[test]
fn a_running_swarm_knows_the_plugin_when_the_installation_ends() {
    need!(engines::can_run());
    let host = Host::start(&Underlay::new(), 1);
    host.start_vxmesh();
    host.run("docker swarm init");
    let plugins = || host.run("docker node inspect self --format '{{.Description.Engine.Plugins}}'");
    wait_until("Swarm knows Docker's own plug-ins", || plugins().contains("overlay"));
    let printed = host.run("vxmesh install docker");
    assert!(plugins().contains("vxmesh:swarm"));
    assert!(printed.contains("docker context use vxmesh"), "{printed}");
}
