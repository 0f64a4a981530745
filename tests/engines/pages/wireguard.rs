//! The WireGuard server of docs/features/published-ports.md, with `wg-quick` at both ends.

mod long {
    use support::engines::{self, Host, Underlay};

    use crate::pages::{OWN_PROGRAMS, Reader, cluster_with_service, import_without_programs};
    use crate::swarm::eventually;

    const PAGE: &str = "docs/features/published-ports.md";
    const WITH_OWN_ADDRESSES: &str = "--network name=blue,driver-opt=allow-address=10.200.0.0/24";

    /// `wg-quick` passes the lines for resolv.conf to this program.
    const RESOLVCONF: &str = r#"printf '#!/bin/sh\ncat >/etc/resolv.conf\n' >/run/bin/resolvconf
        chmod +x /run/bin/resolvconf"#;

    /// Waits until the service and its backend answer by name, and see this client address.
    fn is_seen_as(laptop: &Host, client: &str) {
        for name in ["site", "site.blue", "site-1"] {
            eventually(laptop, &format!("curl --silent --max-time 5 http://{name}/cgi-bin/page | grep ' {client}$'"));
        }
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_laptop_reaches_another_hosts_container_by_name_with_and_without_masquerading() {
        need!(engines::can_run().and_then(|()| ["wg-quick", "wireguard-go"].into_iter().try_for_each(support::tool)));
        // Docker could not put its init into the read-only /usr.
        let with_programs = format!("--name vpn {OWN_PROGRAMS}");
        let mut page = Reader::open(PAGE, &[("--name vpn --init", &with_programs)]);
        let underlay = Underlay::new();
        let [a, b] = &cluster_with_service(&underlay, "blue", "site");
        let site = "sh -c 'echo hello >/www/index.html; exec web'";
        b.run(&format!("docker run -d --name site-1 --network blue --label vxmesh.service=site busybox {site}"));
        let laptop = &Host::without_engine(&underlay, 3);
        laptop.run(RESOLVCONF);

        page.skip_to_engine();
        let build = page.next();
        import_without_programs(a, "wireguard", build.lines().find(|line| line.starts_with("CMD")).unwrap());
        page.run(a);
        let start = page.next();
        a.run(&start);
        eventually(a, "docker exec vpn iptables -t nat -S | grep MASQUERADE && vxmesh service ls | grep 1/1");

        std::fs::copy(a.file("/run/home/vpn/laptop.conf"), laptop.file("/run/home/laptop.conf")).unwrap();
        // wireguard-go would keep the output open.
        laptop.run(&format!("cd; exec >/run/output 2>&1\n{}", page.next()));
        laptop.run("grep hello /run/output");
        is_seen_as(laptop, &a.run("docker inspect --format '{{.NetworkSettings.Networks.blue.IPAddress}}' vpn"));

        assert!(std::fs::read_to_string(format!("{}/{PAGE}", support::ROOT)).unwrap().contains(WITH_OWN_ADDRESSES));
        a.run("docker rm --force vpn; sed -i /PostUp/d ~/vpn/wg0.conf");
        a.run(&start.replace("--network blue", WITH_OWN_ADDRESSES));
        is_seen_as(laptop, "10.200.0.2");
    }
}
