//! docs/engines/reverse-proxy.md, with the real Traefik, Caddy, nginx and Prometheus.

mod long {
    use std::collections::BTreeSet;

    use support::engines::{self, Host, Underlay};
    use support::wait_until;

    use crate::pages::{Reader, compose_hosts};
    use crate::swarm::eventually;

    /// Where `tests/install` puts the programs.
    const TRAEFIK: &str = "/usr/local/lib/vxmesh-tests/traefik/bin/traefik";
    const CADDY: &str = "/usr/local/lib/vxmesh-tests/caddy";
    const NGINX: &str = "/usr/local/lib/vxmesh-tests/nginx";
    const PROMETHEUS: &str = "/usr/local/lib/vxmesh-tests/prometheus";
    /// The address of [`Underlay::run`].
    const CLIENT: &str = "192.0.2.254";

    /// The page's images. nginx answers with its container's name and the header `X-Forwarded-For`. Docker would take
    /// minutes to compress the others, so the test mounts these programs.
    const IMAGES: &str = r#"
mkdir /run/image; cd /run/image
docker export $(docker create busybox) | tar -x
cp "$NGINX" bin/nginx
cp --parents --dereference $(ldd "$NGINX" "$CADDY" "$PROMETHEUS" | grep -o '/[^ ]* ') .
mkdir -p var/lib/nginx etc/nginx/conf.d
echo root:x:0:0::/: >etc/passwd; echo root:x:0: >etc/group
echo 'user root; daemon off; pid /pid; error_log stderr; events {}
    http { access_log off; include /etc/nginx/conf.d/*.conf; }' >etc/nginx/nginx.conf
echo 'server { listen 80; return 200 "$hostname $http_x_forwarded_for\n"; }' >etc/nginx/conf.d/default.conf
tar -c . | docker import --change 'EXPOSE 80' --change 'CMD ["nginx"]' - nginx:1.28-alpine

base=$(docker create nginx:1.28-alpine)
docker commit --change 'CMD ["web", "6379"]' $base redis
docker commit --change 'ENTRYPOINT ["/traefik"]' $base traefik:v3.7
docker commit --change 'CMD ["/caddy", "run", "--config", "/etc/caddy/Caddyfile"]' $base caddy:2
docker commit --change 'CMD ["/prometheus", "--config.file=/etc/prometheus/prometheus.yml"]' $base prom/prometheus
"#;

    /// What the server behind `proxy` answers to a client that asks for a site: its name, and the client's address.
    fn fetch(underlay: &Underlay, proxy: &str, site: &str) -> String {
        underlay.run(&format!("curl --silent --max-time 5 --header 'Host: {site}.example.com' http://{proxy} || true"))
    }

    /// Waits until a site's answers come from the server of this name.
    fn leads_to(underlay: &Underlay, proxy: &str, site: &str, server: &str) {
        wait_until(&format!("{proxy} leads to {site} at {server}"), || {
            fetch(underlay, proxy, site).starts_with(server)
        });
    }

    /// The name with which a project's front container answers.
    fn server(host: &Host, project: &str) -> String {
        host.run(&format!("docker ps --quiet --filter name={project}-{project}-"))
    }

    fn move_wiki(from: &Host, to: &Host) {
        let file = from.run("cd ~/wiki; docker compose down >&2; cat compose.yml");
        to.run(&format!("mkdir -p ~/wiki; cd ~/wiki; echo '{file}' >compose.yml; docker compose up -d"));
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn proxies_reach_projects_on_both_hosts_and_follow_one_that_moves() {
        need!(engines::can_run().and_then(|()| engines::has_compose()));
        need!([TRAEFIK, CADDY, NGINX, PROMETHEUS].into_iter().try_for_each(support::installed));
        let (ports, routes) = (r#"ports: ["80:80"]"#, "- ./routes:/routes:ro");
        let first_traefik = format!("{ports}\n    volumes: [{TRAEFIK}:/traefik:ro]");
        let second_traefik = format!("{routes}\n      - {TRAEFIK}:/traefik:ro");
        let with_caddy = format!("--name caddy -v {CADDY}:/caddy:ro");
        let with_prometheus = format!("--name prometheus -v {PROMETHEUS}:/prometheus:ro");
        let replaced = [
            (ports, &*first_traefik),
            (routes, &*second_traefik),
            ("--name caddy", &*with_caddy),
            ("--name prometheus", &*with_prometheus),
            // Debian 12 has Prometheus 2.42, which refuses this option of 2.54.
            ("        match_first_network: false\n", ""),
        ];
        let mut page = Reader::open("docs/engines/reverse-proxy.md", &replaced);
        let underlay = &Underlay::new();
        let add_images = format!("NGINX={NGINX} CADDY={CADDY} PROMETHEUS={PROMETHEUS}{IMAGES}");
        let [a, b] = &compose_hosts(underlay, |host| _ = host.run(&add_images));
        page.make_cluster([a, b]);
        page.run(a);
        for host in [a, b] {
            eventually(host, "docker network inspect proxy");
        }

        // Two projects, and Traefik.
        page.run(b);
        page.run(a);
        page.run(a);
        leads_to(underlay, "192.0.2.1", "wiki", &server(b, "wiki"));
        leads_to(underlay, "192.0.2.1", "blog", &server(a, "blog"));
        let printed = page.run(a);
        assert!(printed.contains(&server(b, "wiki")) && printed.contains(&server(a, "blog")), "{printed}");
        eventually(b, "docker exec wiki-wiki-1 get db 6379 | grep .");
        a.run("docker exec blog-blog-1 sh -c '! ping -c 1 -w 1 db'");

        move_wiki(b, a);
        leads_to(underlay, "192.0.2.1", "wiki", &server(a, "wiki"));

        route_to_replicas(&mut page, underlay, [a, b]);
        answer_on_every_host(&mut page, underlay, [a, b]);

        // Caddy and nginx.
        page.run(b);
        page.run(b);
        let proxies = ["192.0.2.2:8081", "192.0.2.2:8082", "192.0.2.2:80"];
        for proxy in proxies {
            leads_to(underlay, proxy, "wiki", &server(a, "wiki"));
        }
        move_wiki(a, b);
        for proxy in proxies {
            leads_to(underlay, proxy, "wiki", &server(b, "wiki"));
        }

        page.run(a);
        let targets = "curl --silent http://192.0.2.1:9091/api/v1/targets?state=active || true";
        wait_until("Prometheus has each front container once, with its host", || {
            let found = underlay.run(targets);
            let count =
                |project: &str| found.matches(&format!(r#""labels":{{"container":"{project}-{project}-"#)).count();
            let with_host = found.matches(r#"","host":"host-"#).count();
            ["wiki", "blog", "shop", "traefik"].map(count) == [1, 1, 2, 0] && with_host == 4
        });
        eventually(a, "vxmesh status --cluster --check");

        page.run_on_each([a, b]);
        page.run(b);
        for host in [a, b] {
            eventually(host, "test -z \"$(docker ps --quiet)\" && ! docker network inspect proxy");
        }
    }

    fn route_to_replicas(page: &mut Reader, underlay: &Underlay, [a, b]: [&Host; 2]) {
        page.run_on_each([a, b]);
        await_both_replicas(underlay, [a, b]);

        let update = format!("{}test $? = 0", page.next());
        for host in [a, b] {
            host.run(&update);
        }
        await_both_replicas(underlay, [a, b]);

        // What the page says of two rules for one router, and of a new router.
        let edit = |host: &Host, script: &str| {
            host.run(&format!("cd ~/shop; sed -i '{script}' compose.yml; docker compose up -d"))
        };
        edit(b, "s/shop.example/store.example/");
        leads_to(underlay, "192.0.2.1", "shop", "404");
        edit(b, "s/routers.shop/routers.store/");
        for site in ["shop", "store"] {
            leads_to(underlay, "192.0.2.1", site, &server(b, "shop"));
        }
        edit(b, "s/store/shop/g");

        page.run(a);
        page.run_on_each([a, b]);
        await_both_replicas(underlay, [a, b]);
    }

    fn await_both_replicas(underlay: &Underlay, [a, b]: [&Host; 2]) {
        // Traefik opens a further connection to a virtual IP only while the others are busy.
        let requests = "curl --silent --max-time 5 --parallel --parallel-immediate --header 'Host: shop.example.com' \
            'http://192.0.2.1/[1-20]' || true";
        let mut unseen = BTreeSet::from([server(a, "shop"), server(b, "shop")]);
        wait_until("both replicas answer", || {
            let answers = underlay.run(requests);
            unseen.retain(|replica| !answers.contains(replica));
            unseen.is_empty()
        });
    }

    fn answer_on_every_host(page: &mut Reader, underlay: &Underlay, [a, b]: [&Host; 2]) {
        page.run_on_each([a, b]);
        page.run(a);
        page.run(b);
        eventually(a, "vxmesh service ls | grep 443/udp");
        a.compile_server();
        a.run("/run/serve 9090 >/dev/null 2>&1 &");
        page.run_on_each([a, b]);

        // Each host takes the two Traefiks in turn.
        for host in [a, b] {
            for (site, server) in [("blog", format!("{} {CLIENT}", server(a, "blog"))), ("admin", "host-1".to_owned())]
            {
                let is_right = |_| fetch(underlay, &host.address(), site).starts_with(&server);
                wait_until(&format!("both Traefiks lead to {site}"), || (0..6).all(is_right));
            }
        }
    }
}
