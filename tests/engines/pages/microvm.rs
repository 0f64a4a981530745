//! docs/engines/microvm.md, on hosts whose netfilter is hidden.

mod long {
    use support::engines::{self, COMPOSE, Docker, Host, Underlay};

    use crate::pages::Reader;
    use crate::podman::{can_run_newer, prepare_newer};
    use crate::swarm::eventually;

    const PROJECT: &str = r#"
services:
  web:
    image: busybox
    command: sh -c 'get db >/www/from-db; web'
    ports: ["8080:80"]
    depends_on: {db: {condition: service_healthy}}
  db:
    image: busybox
    command: web
    hostname: database
    healthcheck: {test: "get localhost | grep .", interval: 1s}
"#;

    #[test]
    #[ignore = "tests/long runs it"]
    fn an_unchanged_compose_file_and_podman_run_as_the_page_says() {
        need!(can_run_newer().and_then(|()| engines::has_compose()));
        let underlay = Underlay::new();
        let host = Host::start_without_netfilter(&underlay, 1, Docker::Current);
        host.stop_docker();
        host.run(r#"sed -i 's/"iptables.*"none", //' /etc/docker/daemon.json"#);
        host.run(&format!("mkdir -p ~/.docker/cli-plugins; ln -s {COMPOSE} ~/.docker/cli-plugins/"));
        std::fs::write(host.file("/run/home/compose.yaml"), PROJECT).unwrap();

        let dockerd = format!("{} --iptables", host.dockerd_command());
        let replaced = [
            ("dockerd --iptables", &*dockerd),
            ("podman run", "podman run --cgroup-parent /$CGROUP"),
            ("nginx", "busybox web"),
        ];
        let mut page = Reader::open("docs/engines/microvm.md", &replaced);
        let installed = page.run(&host);
        assert!(installed.contains("--bridge=none") && installed.contains("network: host"), "{installed}");
        page.run(&host);
        eventually(&host, &format!("curl --silent http://{}:8080/from-db | grep '^database '", host.address()));

        let other = Host::without_engine(&underlay, 2);
        prepare_newer(&other);
        other.hide_netfilter("vxmesh podman");
        other.start_daemon("");
        page.run(&other);
        eventually(&host, &format!("curl --silent --fail http://{}:8080/cgi-bin/page", other.address()));
    }
}
