//! docs/engines/compose.md.

use support::engines::{self, Host, Underlay};

use super::docker::serves;
use super::{Reader, compose_hosts};
use crate::swarm::eventually;

const PAGE: &str = "docs/engines/compose.md";

/// The page's images, from the image `nginx`.
const IMAGES: &str = r#"
docker tag nginx nginx:1.28-alpine
docker tag nginx nginx:1.29-alpine
docker commit --change 'CMD ["web", "6379"]' $(docker create busybox) redis
"#;

/// Follows this page or the README until it has created the service. `add_nginx` makes that image.
pub(super) fn hosts_with_service(page: &mut Reader, underlay: &Underlay, add_nginx: impl Fn(&Host)) -> [Host; 2] {
    let hosts = compose_hosts(underlay, |host| {
        add_nginx(host);
        host.run(IMAGES);
    });

    page.make_cluster(hosts.each_ref());
    create_service(page, &hosts);
    hosts
}

pub(super) fn create_service(page: &mut Reader, hosts: &[Host; 2]) {
    page.run(&hosts[0]);
    for host in hosts {
        eventually(host, "docker network inspect shop && vxmesh service inspect web");
    }
}

fn in_shop(host: &Host, script: &str) -> String {
    host.run(&format!("cd ~/shop\n{script}"))
}

#[test]
fn compose_follows_the_page() {
    need!(engines::can_run());
    need!(engines::has_compose());
    let mut page = open();
    let underlay = Underlay::new();
    let hosts = hosts_with_service(&mut page, &underlay, Host::add_servers);
    follow_from_first_file(&mut page, &underlay, &hosts);
}

pub(super) fn open() -> Reader {
    Reader::open(PAGE, &[])
}

/// Follows the page from its first Compose file to its end.
pub(super) fn follow_from_first_file(page: &mut Reader, underlay: &Underlay, [a, b]: &[Host; 2]) {
    let up = format!("cd\n{}", page.next());
    a.run(&up);
    b.run(&up);
    in_shop(a, &page.next());
    serves(underlay, [a, b], 8080, 4);
    underlay.run("curl --silent --max-time 5 192.0.2.2:8080 | grep ' 192.0.2.254$'");

    eventually(a, "test $(vxmesh service ps web | grep -c shop-web-) = 4");

    // Compose's names work in diagnoses, but are too vague for a change.
    eventually(b, "vxmesh explain web db:6379");
    b.run("! vxmesh detach db 2>/run/refusal; grep shop-db-1 /run/refusal");

    // The first host's replicas have the same names, and must not be drained.
    in_shop(b, &page.next());
    in_shop(b, &page.next());
    assert_eq!(b.run("docker ps --format '{{.Image}}'"), "nginx:1.29-alpine\nnginx:1.29-alpine");
    serves(underlay, [a, b], 8080, 4);

    in_shop(b, &page.next());
    in_shop(b, "docker compose run --rm web sh -c 'get db 6379 | grep . && ! ping -c 1 -w 1 192.0.2.254'");

    let up = page.next();
    in_shop(a, &up);
    eventually(b, "docker network inspect blog_default");
    in_shop(b, &up);
    page.run(b);
    serves(underlay, [a, b], 8081, 2);
    for network in ["shop", "blog_default"] {
        b.run(&format!("vxmesh network inspect {network} | grep '\"encrypted\"'"));
    }

    // The last `down` is on the host that has created the network.
    b.run("cd ~/blog; docker compose down");
    a.run("cd ~/blog; docker compose down");
    eventually(a, "docker network inspect blog_default");
    a.run("cd ~/blog; docker compose up -d");
    serves(underlay, [a, b], 8081, 1);

    page.run_on_each([a, b]);
    eventually(b, "! vxmesh endpoint ls | grep -e shop -e blog");
    page.run(b);

    // The proxy's page overwrites these two files, and must find nothing else.
    for host in [a, b] {
        assert_eq!(host.run("cd; find blog shop -type f"), "blog/compose.yml\nshop/compose.yml");
        eventually(host, "! docker network ls | grep -e shop -e blog");
    }
}

mod long {
    use std::fs::File;
    use std::time::{Duration, Instant};

    use super::*;
    use crate::load::Load;

    /// Debian's nginx, with the stop signal of the official image. It answers as `serve.c` does.
    const REAL_NGINX: &str = r#"
mkdir /run/nginx; cd /run/nginx
docker export $(docker create busybox) | tar -x
cp "$NGINX" bin/nginx
cp --parents --dereference $(ldd bin/nginx | grep -o '/[^ ]*') .
mkdir -p var/lib/nginx
echo root:x:0:0::/: >etc/passwd; echo root:x:0: >etc/group
echo 'user root; daemon off; pid /pid; error_log stderr; events {}
    http { access_log off; server { listen 80; return 200 "$hostname $remote_addr\n"; } }' >nginx.conf
tar -c . | docker import --change 'CMD ["nginx", "-c", "/nginx.conf"]' - imported
# Docker 20.10 cannot set a stop signal in an import.
docker commit $(docker create --stop-signal SIGQUIT imported) nginx
"#;
    const NGINX: &str = "/usr/local/lib/vxmesh-tests/nginx";
    const REQUESTS_PER_SECOND: u32 = 50;
    /// Enough for 10,000 requests of the four clients, however fast the updates are.
    const MIN_LOAD_TIME: Duration = Duration::from_secs(55);

    /// The virtual IP, and a namespace from which to reach it.
    fn attach_client(host: &Host) -> (File, String) {
        host.run("ip netns add client; vxmesh attach shop --netns client");
        let vip = eventually(host, "ip netns exec client dig +short web | grep .");
        (File::open(host.file("/run/netns/client")).unwrap(), format!("{vip}:80"))
    }

    /// Clients use the published port and the virtual IP on both hosts, whichever of them have replicas.
    fn update_under_load(hosts_with_replicas: usize) {
        let mut page = Reader::open(PAGE, &[]);
        let underlay = Underlay::new();
        let hosts =
            hosts_with_service(&mut page, &underlay, |host| _ = host.run(&format!("NGINX={NGINX}{REAL_NGINX}")));
        let blocks: Vec<String> = page.blocks.by_ref().map(|block| block.text).collect();
        let [up, _database, _edit, update, ..] = &blocks[..] else { panic!("{blocks:?}") };
        let servers = &hosts[..hosts_with_replicas];
        for host in servers {
            host.run(&format!("cd\n{up}"));
        }
        serves(&underlay, hosts.each_ref(), 8080, 2 * servers.len());

        let outside = hosts.iter().map(|host| (underlay.namespace(), format!("{}:8080", host.address())));
        let clients: Vec<(File, String)> = outside.chain(hosts.iter().map(attach_client)).collect();
        let loads = Vec::from_iter(clients.into_iter().map(|(from, to)| Load::start(from, &to, REQUESTS_PER_SECOND)));
        let began = Instant::now();
        for _ in (0..).take_while(|round| *round < 5 || began.elapsed() < MIN_LOAD_TIME) {
            for host in servers {
                in_shop(host, &format!("{update}test $? = 0"));
            }
        }

        // A typo in the label is reported, and stops the update before the service loses its last backends.
        for (index, host) in servers.iter().enumerate() {
            let status = usize::from(index == servers.len() - 1);
            in_shop(host, &format!("sed -i s/vxmesh.service/vxmesh.servce/ compose.yml\n{update}test $? = {status}"));
            host.wait_problem("label_not_in_force", &["vxmesh.servce"]);
        }

        let ended: Vec<_> = loads.into_iter().map(Load::end).collect();
        let requests: Vec<_> = ended.into_iter().flatten().collect();
        let lost: Vec<_> = requests.iter().filter(|request| request.lost.is_some()).collect();
        println!("{} of {} requests failed", lost.len(), requests.len());
        assert!(lost.is_empty() && requests.len() >= 10_000, "{:?}", &lost[..lost.len().min(10)]);
    }

    const TRAEFIK: &str = "/usr/local/lib/vxmesh-tests/traefik/bin/traefik";
    const WITHOUT_REUSE: &str = "--serversTransport.maxIdleConnsPerHost=-1";

    /// Starts Traefik in the namespace of [`attach_client`]. Returns a command that prints the answer to a POST.
    fn start_traefik(host: &Host, port: u16, option: &str) -> String {
        let routes = "http: {routers: {web: {rule: 'PathPrefix(`/`)', service: web}}, \
            services: {web: {loadBalancer: {servers: [{url: 'http://web:80'}]}}}}";
        std::fs::write(host.file("/run/routes.yml"), routes).unwrap();
        let options = format!("--entryPoints.web.address=:{port} --providers.file.filename=/run/routes.yml {option}");
        host.run(&format!(
            "ip netns exec client {TRAEFIK} {options} >/dev/null 2>&1 & echo $! >/run/traefik-{port}.pid"
        ));

        let post = format!("ip netns exec client curl --silent --show-error --fail --data order 127.0.0.1:{port}");
        eventually(host, &post);
        post
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn behind_a_virtual_ip_traefik_is_drained_only_without_reuse_and_then_loses_no_request_in_an_update() {
        need!(engines::can_run().and_then(|()| engines::has_compose()));
        need!([TRAEFIK, NGINX].into_iter().try_for_each(support::installed));
        assert!(std::fs::read_to_string(format!("{}/{PAGE}", support::ROOT)).unwrap().contains(WITHOUT_REUSE));
        // At SIGTERM, nginx exits without waiting for its connections.
        let image = format!("NGINX={NGINX}{}", REAL_NGINX.replace("SIGQUIT", "SIGTERM"));
        let mut page = Reader::open(PAGE, &[]);
        let underlay = Underlay::new();
        let [host, _] = &hosts_with_service(&mut page, &underlay, |host| _ = host.run(&image));
        let blocks: Vec<String> = page.blocks.by_ref().map(|block| block.text).collect();
        let [up, _database, _edit, update, ..] = &blocks[..] else { panic!("{blocks:?}") };
        host.run(up);
        eventually(host, "vxmesh service ls | grep 2/2");
        attach_client(host);
        host.run("ip -n client link set lo up");
        let [with_reuse, without_reuse] =
            [(81, ""), (82, WITHOUT_REUSE)].map(|(port, it)| start_traefik(host, port, it));

        let answer = host.run(&with_reuse);
        let (backend, _) = answer.split_once(' ').unwrap();
        host.refuses(&format!("vxmesh endpoint drain {backend} --drain 1"), "connections are still open");
        for _ in 0..10 {
            assert_eq!(host.run(&with_reuse), answer);
            assert_ne!(host.run(&without_reuse), answer);
        }
        host.run("kill $(cat /run/traefik-81.pid)");

        let client = format!("until [ -e /run/updated ]; do {without_reuse} || echo lost; done >/run/answers 2>&1 &");
        in_shop(host, &format!("{client}\n{update}test $? = 0; touch /run/updated; wait"));
        let answers = host.run("cat /run/answers");
        assert!(!answers.is_empty() && !answers.contains("lost"), "{answers}");
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn five_updates_of_nginx_fail_no_request_on_one_host_or_on_two() {
        need!(engines::can_run());
        need!(engines::has_compose());
        need!(support::tool(NGINX));
        update_under_load(1);
        update_under_load(2);
    }
}
