//! "Use Swarm mode routing mesh".

use super::{Context, Site, converges, prints};
use crate::swarm;
use support::wait_until;

/// The ways to publish port 53, and whether they open TCP and UDP.
const PROTOCOLS: [(&str, bool, bool); 6] = [
    ("--publish published=53,target=53", true, false),
    ("-p 53:53", true, false),
    ("--publish published=53,target=53 --publish published=53,target=53,protocol=udp", true, true),
    ("-p 53:53 -p 53:53/udp", true, true),
    ("--publish published=53,target=53,protocol=udp", false, true),
    ("-p 53:53/udp", false, true),
];

pub(super) fn page(site: &Site<2>) {
    swarm::form(&site.hosts);
    let create = match site.context {
        Context::Vxmesh => "docker service create",
        // The page has no network, and only a network can name the driver.
        Context::Default => {
            site.hosts[0].run("docker network create -d vxmesh:swarm my-net");
            "docker service create --network my-net"
        }
    };
    publish(site, create);
    protocols(site, create);
    bypass(site, create);
}

fn publish(site: &Site<2>, create: &str) {
    let a = &site.hosts[0];
    let options = "--name my-web --publish published=8080,target=80 --replicas 2";
    converges(a, &format!("{create} {options} nginx"));
    site.serves(8080, 2);
    swarm::eventually(a, "curl --silent --max-time 2 http://127.0.0.1:8080");
    converges(a, "docker service update --publish-add published=8081,target=80 my-web");
    site.serves(8081, 2);
    prints(
        a,
        r#"docker service inspect --format="{{json .Endpoint.Spec.Ports}}" my-web"#,
        &[r#"{"Protocol":"tcp","TargetPort":80,"PublishedPort":8080,"#, r#""PublishedPort":8081"#],
    );
}

/// The service has a single container, so a host is left without a backend.
fn protocols(site: &Site<2>, create: &str) {
    let [a, b] = &site.hosts;
    for (ports, tcp, udp) in PROTOCOLS {
        converges(a, &format!("{create} --name dns-cache {ports} dns-cache"));
        site.serves(53, usize::from(tcp));
        site.serves_udp(53, usize::from(udp));
        let listed = a.run("docker service ls");
        let shown = (listed.contains("*:53->53/tcp"), listed.contains("*:53->53/udp"));
        assert_eq!(shown, (tcp, udp), "{ports}: {listed}");
        site.remove("dns-cache");
        swarm::eventually(b, "! ss -Hltun | grep -e '\\*:53 ' -e '0.0.0.0:53 '");
    }
}

fn bypass(site: &Site<2>, create: &str) {
    let options = "--publish published=53,target=53,protocol=udp,mode=host --mode global";
    converges(&site.hosts[0], &format!("{create} --name dns-cache {options} dns-cache"));
    for host in &site.hosts {
        let own = host.run("docker ps --quiet --filter name=dns-cache");
        for _ in 0..4 {
            wait_until("the host's own container answers", || {
                let name = site.ask_udp(host, 53);
                assert!(name.is_empty() || name.starts_with(&own), "{name} answers instead of {own}");
                name.starts_with(&own)
            });
        }
    }
}
