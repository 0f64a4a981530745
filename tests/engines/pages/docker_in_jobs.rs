//! docs/engines/docker-in-jobs.md, against a registry and sites on a second host.

mod long {
    use std::fs;

    use support::engines::{self, COMPOSE, Docker, Host, Underlay};
    use support::zone_server::ZoneServer;

    use crate::pages::{OWN_PROGRAMS, Reader};
    use crate::policy_names::within;
    use crate::swarm::eventually;

    /// Where `tests/install` puts them.
    const DOCKER: &str = "/usr/local/lib/vxmesh-tests/dockerd-unstable";
    const BUILDX: &str = "/usr/local/lib/vxmesh-tests/buildx/usr/libexec/docker/cli-plugins/docker-buildx";
    const TESTCONTAINERS: &str = "/usr/local/lib/vxmesh-tests/testcontainers";

    const REGISTRY: &str = "registry.example.com";
    const SITE: &str = "packages.example.com";
    /// The server of all allowed names.
    const ALLOWED_ADDRESS: &str = "192.0.2.2";
    /// The same server, for all other names.
    const FORBIDDEN_ADDRESS: &str = "192.0.2.3";

    /// Starts the servers, with the images `busybox` and `tests`. The latter lacks its programs.
    const SERVERS: &str = "
        mkdir /run/servers /run/tests; cd /run/tests; ln -s usr/bin usr/sbin usr/lib usr/lib64 .
        cd /run/servers; tar -cf busybox.tar -C /run/image .; tar -cf tests.tar -C /run/tests .
        openssl req -x509 -newkey ed25519 -nodes -subj /CN=registry -keyout key.pem -out cert.pem 2>/dev/null
        setsid /usr/bin/python3 /run/job_servers.py . >/run/asked 2>/var/log/servers.log &";

    /// The entry point of `docker:dind`. With cgroup v2, only a cgroup without processes can delegate controllers.
    const DIND_ENTRYPOINT: &str = r#"#!/bin/sh -e
        cd /sys/fs/cgroup
        if [ -e cgroup.controllers ]; then
            mkdir init; echo $$ >init/cgroup.procs
            until sed 's/[^ ]*/+&/g' cgroup.controllers >cgroup.subtree_control; do
                xargs -n 1 <cgroup.procs >init/cgroup.procs || true
            done
        fi
        exec "$@""#;

    const PYTHON_TEST: &str = r#"
import unittest, urllib.request
from testcontainers.core.container import DockerContainer
from testcontainers.core.wait_strategies import HttpWaitStrategy

class Test(unittest.TestCase):
    def test_download(self):
        web = DockerContainer("IMAGE", command="web", ports=[80]).waiting_for(HttpWaitStrategy(80, "/cgi-bin/page"))
        with web:
            urllib.request.urlopen(f"http://{web.get_container_host_ip()}:{web.get_exposed_port(80)}/cgi-bin/page")
            status, output = web.exec("DOWNLOAD")
            self.assertEqual(status, 0, output)
"#;

    fn can_run() -> Result<(), String> {
        engines::can_run()?;
        support::tool("openssl")?;
        [DOCKER, COMPOSE, BUILDX, TESTCONTAINERS].into_iter().try_for_each(support::installed)
    }

    fn start_servers(underlay: &Underlay) -> Host {
        let servers = Host::without_engine(underlay, 2);
        servers.run(&format!("ip address add {FORBIDDEN_ADDRESS}/24 dev eth0"));
        fs::write(servers.file("/run/job_servers.py"), include_str!("job_servers.py")).unwrap();
        servers.run(SERVERS);
        eventually(&servers, &format!("curl --silent --fail --output /dev/null http://{ALLOWED_ADDRESS}"));
        servers
    }

    /// Makes a `docker:dind` that runs this machine's programs, and accepts the registries' certificate.
    fn import_dind(host: &Host) {
        fs::write(host.file("/run/entrypoint"), DIND_ENTRYPOINT).unwrap();
        let path = format!("{DOCKER}/usr/sbin:{DOCKER}/usr/bin:/usr/sbin:/usr/bin");
        host.run(&format!(
            r#"cd $(mktemp -d); mkdir -p run tmp var etc/docker root/.docker/cli-plugins
            ln -s ../run var/run; ln -s usr/bin usr/sbin usr/lib usr/lib64 .
            install /run/entrypoint .
            ln -s {COMPOSE} {BUILDX} root/.docker/cli-plugins/
            echo '{{"insecure-registries": ["192.0.2.0/24"]}}' >etc/docker/daemon.json
            tar -c . | docker import --change 'ENTRYPOINT ["/entrypoint"]' --change 'VOLUME /var/lib/docker' \
                --change 'ENV HOME=/root PATH={path}' - docker:dind"#
        ));
    }

    /// Writes a project in which each tool pulls an image from `registry`, and downloads from `site` in it.
    fn write_project(host: &Host, registry: &str, site: &str) {
        let image = format!("{registry}/busybox");
        let download = format!("wget -q -O /dev/null http://{site}/");
        for (name, text) in [
            ("Dockerfile", format!("FROM {image}\nRUN {download}\n")),
            ("compose.yaml", format!("services: {{test: {{image: {image}, command: '{download}'}}}}\n")),
            ("test_job.py", PYTHON_TEST.replace("IMAGE", &image).replace("DOWNLOAD", &download)),
        ] {
            fs::write(host.file(&format!("/run/home/{name}")), text).unwrap();
        }
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn builds_compose_and_testcontainers_reach_only_what_is_allowed() {
        need!(can_run());
        let underlay = Underlay::new();
        let servers = start_servers(&underlay);
        let host = &Host::start_with(&underlay, 1, Docker::Current);
        host.run("echo 'nameserver 127.0.0.1' >/etc/resolv.conf");
        let upstream = within(host.namespace(), ZoneServer::start);
        upstream.set(REGISTRY, &[ALLOWED_ADDRESS]);
        upstream.set(SITE, &[ALLOWED_ADDRESS]);
        host.start_vxmesh();
        import_dind(host);

        // This is how a user finds the page.
        host.refuses("vxmesh run --allow @pypi -- docker run busybox true", "docs/engines/docker-in-jobs.md");

        let dind = format!("{OWN_PROGRAMS} docker:dind");
        let tests = format!("{OWN_PROGRAMS} --env PYTHONPATH={TESTCONTAINERS} {REGISTRY}/tests");
        let replaced = [("docker:dind", &*dind), ("registry.example.com/tests", &tests)];
        let mut page = Reader::open("docs/engines/docker-in-jobs.md", &replaced);
        page.run(host);

        let mut forbidden = Vec::new();
        for tool in ["build", "compose", "testcontainers"] {
            let command = format!("cd; exec >&2; {}", page.next());
            write_project(host, REGISTRY, SITE);
            host.run(&command);

            let [registry, site] = ["registry", "site"].map(|kind| format!("{tool}-{kind}.example.org"));
            upstream.set(&registry, &[FORBIDDEN_ADDRESS]);
            upstream.set(&site, &[FORBIDDEN_ADDRESS]);
            write_project(host, &registry, SITE);
            host.refuses(&command, "no such host");
            write_project(host, REGISTRY, &site);
            host.refuses(&command, &format!("bad address '{site}'"));
            write_project(host, REGISTRY, FORBIDDEN_ADDRESS);
            host.refuses(&command, &format!("can't connect to remote host ({FORBIDDEN_ADDRESS})"));
            forbidden.extend([registry, site]);
        }

        let flows = page.next();
        for name in &forbidden {
            eventually(host, &format!("{} | grep {name}", flows.trim()));
        }
        assert_eq!(upstream.asked(), [SITE, REGISTRY]);
        assert_eq!(servers.run("sort -u /run/asked | xargs"), format!("{ALLOWED_ADDRESS} {SITE} {REGISTRY}"));

        host.run("vxmesh policy allow jobs compose-site.example.org");
        host.run(&format!("docker exec job docker run {REGISTRY}/busybox wget -q http://compose-site.example.org/"));
        page.run(host);
    }
}
