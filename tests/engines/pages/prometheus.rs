//! The discovery of replicas in docs/operate/monitoring.md, with the real Prometheus.

mod long {
    use support::engines::{self, Underlay};

    use crate::pages::{OWN_PROGRAMS, Reader, cluster_with_service, import_without_programs};
    use crate::swarm::eventually;

    const PROMETHEUS: &str = "/usr/local/lib/vxmesh-tests/prometheus";

    #[test]
    #[ignore = "tests/long runs it"]
    fn prometheus_scrapes_the_replicas_of_both_hosts_and_forgets_one_that_stops() {
        need!(engines::can_run().and_then(|()| support::installed(PROMETHEUS)));
        let with_programs = format!("--name prometheus {OWN_PROGRAMS} -v {PROMETHEUS}:/prometheus:ro");
        let mut page = Reader::open("docs/operate/monitoring.md", &[("--name prometheus", &with_programs)]);
        let [a, b] = &cluster_with_service(&Underlay::new(), "shop", "web");
        let command = r#"CMD ["/prometheus", "--config.file=/etc/prometheus/prometheus.yml"]"#;
        import_without_programs(a, "prom/prometheus", command);
        for host in [a, b] {
            host.run(
                "docker run -d --name replica --network shop --label vxmesh.service=web busybox \
                sh -c 'echo orders 1 >/www/metrics; exec web 9100'",
            );
        }

        page.skip_to_engine();
        page.run(a);

        let count_healthy = r#"curl --silent 127.0.0.1:9090/api/v1/targets | grep -o '"health":"up"' | wc -l"#;
        eventually(a, &format!("test $({count_healthy}) = 2"));
        b.run("docker stop replica");
        let count_all = count_healthy.replace(r#":"up""#, "");
        eventually(a, &format!("test $({count_all}) = 1"));
    }
}
