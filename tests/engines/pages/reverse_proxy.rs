//! docs/engines/reverse-proxy.md, with the real Traefik, Caddy and nginx.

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
    /// The address of [`Underlay::run`].
    const CLIENT: &str = "192.0.2.254";

    /// The page's images. nginx answers with its container's name and the header `X-Forwarded-For`. Docker would take
    /// minutes to compress Traefik and Caddy, so the test mounts these programs.
    const IMAGES: &str = r#"
mkdir /run/image; cd /run/image
docker export $(docker create busybox) | tar -x
cp "$NGINX" bin/nginx
cp --parents --dereference $(ldd "$NGINX" "$CADDY" | grep -o '/[^ ]* ') .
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
        host.run(&format!("docker inspect --format '{{{{.Config.Hostname}}}}' {project}-{project}-1"))
    }

    fn move_wiki(from: &Host, to: &Host) {
        let file = from.run("cd ~/wiki; docker compose down >&2; cat compose.yml");
        to.run(&format!("mkdir -p ~/wiki; cd ~/wiki; echo '{file}' >compose.yml; docker compose up -d"));
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn proxies_reach_projects_on_both_hosts_and_follow_one_that_moves() {
        need!(engines::can_run().and_then(|()| engines::has_compose()));
        need!([TRAEFIK, CADDY, NGINX].into_iter().try_for_each(support::installed));
        let with_traefik = format!("volumes:\n      - {TRAEFIK}:/traefik:ro");
        let with_caddy = format!("--name caddy -v {CADDY}:/caddy:ro");
        let replaced = [("volumes:", &*with_traefik), ("--name caddy", &*with_caddy)];
        let mut page = Reader::open("docs/engines/reverse-proxy.md", &replaced);
        let underlay = &Underlay::new();
        let [a, b] = &compose_hosts(underlay, |host| _ = host.run(&format!("NGINX={NGINX} CADDY={CADDY}{IMAGES}")));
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
        use_labels(&mut page, underlay, a);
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
    }

    fn route_to_replicas(page: &mut Reader, underlay: &Underlay, [a, b]: [&Host; 2]) {
        page.run(a);
        page.run_on_each([a, b]);
        page.run(a);

        // Traefik opens a further connection only while the others are busy.
        let requests = "curl --silent --max-time 5 --parallel --parallel-immediate --header 'Host: shop.example.com' \
            'http://192.0.2.1/[1-20]' || true";
        let mut unseen = BTreeSet::from([server(a, "shop"), server(b, "shop")]);
        wait_until("both replicas answer", || {
            let answers = underlay.run(requests);
            unseen.retain(|replica| !answers.contains(replica));
            unseen.is_empty()
        });
    }

    /// First with a rule and without its own network, so that the container needs the label for its port.
    fn use_labels(page: &mut Reader, underlay: &Underlay, host: &Host) {
        let labels = page.next();
        let with_rule = labels.replace("labels:", "networks: !override [proxy]\n    labels:\n      vxmesh.allow: any");
        let lines_without_port: Vec<&str> = with_rule.lines().filter(|line| !line.contains("server.port")).collect();
        host.run(&lines_without_port.join("\n"));
        eventually(host, "docker logs traefik-traefik-1 2>&1 | grep 'port is missing'");

        for block in [with_rule, labels] {
            host.run(&block);
            leads_to(underlay, "192.0.2.1", "news", &server(host, "blog"));
        }
    }

    fn answer_on_every_host(page: &mut Reader, underlay: &Underlay, [a, b]: [&Host; 2]) {
        page.run(a);
        for host in [a, b] {
            leads_to(underlay, &host.address(), "blog", &format!("{} {CLIENT}", server(a, "blog")));
            leads_to(underlay, &host.address(), "news", &server(a, "blog"));
        }

        a.compile_server();
        a.run("/run/serve 9090 >/dev/null 2>&1 &");
        page.run(a);
        leads_to(underlay, &b.address(), "admin", "host-1");
    }
}
