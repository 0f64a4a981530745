//! The section of docs/engines/podman.md about users without root, and what such a user meets beside it.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;

use super::Reader;
use crate::podman::can_run_newer;
use crate::policy_names::within;
use crate::user::User;
use support::engines::{self, Host, Underlay};
use support::zone_server::ZoneServer;
use support::{problems, wait_until};

/// Enters the network of the container `shop`, which has no `ping` that tells ICMP errors.
const IN_SHOP: &str = "podman unshare nsenter --net --target $(cat shop.pid)";

fn can_run() -> Result<(), String> {
    can_run_newer()?;
    ["newuidmap", "slirp4netns", "setpriv", "systemctl"].into_iter().try_for_each(support::tool)
}

/// Answers each request with the address that it was sent to, until the test's process ends.
fn serve_sites(listener: TcpListener) {
    let answer = |mut stream: TcpStream| {
        BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
        let _ = write!(stream, "HTTP/1.0 200 OK\r\n\r\nsite {}\n", stream.local_addr().unwrap().ip());
    };
    thread::spawn(move || listener.incoming().flatten().for_each(answer));
}

fn page_at(underlay: &Underlay, user: &User<'_>, port: u16) -> String {
    underlay.run(&format!("curl --silent --max-time 9 http://{}:{port} || true", user.host.address()))
}

fn await_problem(user: &User<'_>, code: &str, values: &[&str]) {
    wait_until(code, || {
        let status = serde_json::from_str(&user.run("vxmesh status --format json")).unwrap();
        problems::find(problems::of_status(&status), code, values).is_some()
    });
}

/// The first user has a session of systemd. The second has none, and no runtime directory either.
#[test]
fn two_users_without_root_follow_the_page() {
    need!(can_run());
    let underlay = Underlay::new();
    underlay.run("ip route add local 203.0.113.0/24 dev lo");
    serve_sites(within(underlay.namespace(), || TcpListener::bind("0.0.0.0:80").unwrap()));
    let hosts = [1, 2].map(|number| Host::without_engine(&underlay, number));
    let [a, b] = &hosts.each_ref().map(User::add);
    b.host.run("echo 'nameserver 127.0.0.1' >/etc/resolv.conf");
    let zone = within(File::open(b.host.file("/proc/1/ns/net")).unwrap(), ZoneServer::start);
    zone.set("example.org", &["203.0.113.5"]);
    zone.set("other.test", &["203.0.113.6"]);
    a.start_session();
    thread::scope(|scope| drop([a, b].map(|user| scope.spawn(|| user.prepare_podman()))));

    let mut page = Reader::open("docs/engines/podman.md", &[]);
    page.skip_to_last_section();
    let install = page.next();
    let installed = a.run(&install);
    assert!(installed.starts_with("vxmesh works here without root") && installed.contains("enable-linger ada"));
    assert!(b.run(&install).contains("start `vxmesh daemon`"));
    b.refuses("vxmesh install podman web", "start `vxmesh daemon`");
    b.start_daemon();
    b.run(&engines::invitation(&a.run(&page.next())));
    let network = page.next();
    a.run(&network);
    b.await_success("vxmesh network inspect web");
    b.run(&network);
    assert!(!a.run("vxmesh install podman web").contains("done"));
    a.run("test -S /run/user/4711/vxmesh/vxmesh.sock -a -f .local/state/vxmesh/state.redb");

    a.run("grep -x After=vxmesh.service .config/containers/systemd/container.d/vxmesh.conf");

    a.run(&page.next());
    let shop = a.run("podman inspect --format '{{.State.Pid}}' shop >shop.pid; podman exec shop hostname");
    b.await_success("vxmesh endpoint inspect shop");
    let client = page.next();
    let seen = b.run(&format!("{} && ! wget -qO- http://other.test && ! nc -w 9 203.0.113.6 80 -e true'", {
        client.trim_end().replace("busybox ", "busybox sh -c '")
    }));
    assert!(seen.starts_with(&format!("{shop} 10.")) && seen.ends_with("site 203.0.113.5"), "{seen}");
    assert!(!zone.asked().iter().any(|name| name.contains("other")), "{:?}", zone.asked());
    assert!(page_at(&underlay, a, 8080).starts_with(&shop));
    assert_eq!(page_at(&underlay, b, 8080), "");
    a.run(&page.next());
    let site = format!("{} 192.0.2.254", a.run("podman exec site-1 hostname"));
    wait_until("all hosts answer", || [a, b].into_iter().all(|user| page_at(&underlay, user, 8081) == site));
    for user in [a, b] {
        user.await_success("vxmesh status --check");
        user.run("vxmesh status --all | grep 'vxmesh0 *off *needs root'; ! ip link show vxmesh0");
    }

    a.run("vxmesh status --all | grep 'bpf-sk-lookup *off *needs root'");
    let explained = a.run("vxmesh explain --from-outside 8080");
    assert!(explained.contains("forwards 8080/tcp itself") && !explained.contains("host-2"), "{explained}");
    let explained = a.run("vxmesh explain --from-outside 8081");
    assert!(explained.contains("forwards to site-1"), "{explained}");

    pings_leave_where_the_host_allows_it(&underlay, a);
    what_needs_root_says_so(a);
    // The unit's main process is the daemon itself, and the container keeps its interface.
    a.run("systemctl --user reload vxmesh; systemctl --user restart vxmesh");
    a.run(r#"vxmesh status --all | grep "process *$(systemctl --user show -P MainPID vxmesh)$""#);
    wait_until("the port answers again", || page_at(&underlay, b, 8081) == site);
    a.run("podman rm --force --time 0 site-1; podman run -d --name meshed --network none nginx");
    a.run("vxmesh attach web --name meshed --pid $(podman inspect --format '{{.State.Pid}}' meshed) --publish 8082:80");
    a_new_user_namespace_needs_a_restart(&underlay, b);
    a.run("vxmesh detach meshed; podman rm --force --time 0 meshed");

    a.run("podman run --detach --name sidecar --network container:shop --label vxmesh.deny=any busybox sleep 1000");
    await_problem(a, "label_not_in_force", &["sidecar"]);
    a.run("podman rm --force --time 0 sidecar");

    a.run("vxmesh policy deny --ingress shop any");
    await_problem(a, "bypass_by_port", &["8080", "shop", "ingress rules"]);
    a.run("vxmesh install podman --behind-nat; vxmesh status --format json | grep behind_nat");
    let uninstall = page.next();
    a.refuses(&uninstall, "would stop the daemon and disconnect its containers");
    a.run(&format!("podman rm --force --time 0 shop\n{uninstall}"));
    a.refuses("vxmesh status", "does not answer at /run/user/4711/vxmesh/vxmesh.sock");
    assert_eq!(a.run("find .config .local/share/vxmesh -name 'vxmesh*' ! -type d ! -name '*.toml'"), "");
}

fn pings_leave_where_the_host_allows_it(underlay: &Underlay, user: &User<'_>) {
    assert!(user.run("vxmesh doctor").contains("net.ipv4.ping_group_range"));
    assert!(!user.try_run(&format!("{IN_SHOP} ping -c 1 -W 0.1 203.0.113.5")).status.success());
    await_problem(user, "edge_without_icmp", &["net.ipv4.ping_group_range"]);
    user.host.run("echo 0 2147483647 >/proc/sys/net/ipv4/ping_group_range");
    // Both use the same sequence numbers towards one address.
    let ping = |size| format!("{IN_SHOP} ping -c 3 -i 0.01 -w 20 -s {size} 203.0.113.5");
    let replies = user.run(&format!("{} >small & {} >large; wait $!; cat small large", ping(100), ping(200)));
    for (size, sequence) in [108, 208].into_iter().flat_map(|size| [(size, 1), (size, 3)]) {
        assert!(replies.contains(&format!("{size} bytes from 203.0.113.5: icmp_seq={sequence} ")), "{replies}");
    }
    underlay.run("echo 1 >/proc/sys/net/ipv4/ip_forward; ip route add prohibit 198.51.100.0/24");
    let refused = user.run(&format!("{IN_SHOP} ping -c 1 -w 20 198.51.100.1 || true"));
    assert!(refused.contains("From 192.0.2.254 icmp_seq=1 Packet filtered"), "{refused}");
}

fn what_needs_root_says_so(user: &User<'_>) {
    user.run("podman run -d --name tls --network none nginx");
    user.run("vxmesh attach web --name tls --pid $(podman inspect --format '{{.State.Pid}}' tls) --publish 443:80");
    await_problem(user, "port_closed", &["--publish SERVER:443:80"]);
    user.run("vxmesh detach tls; podman rm --force --time 0 tls");
    user.refuses("vxmesh network verify web", "needs root");
    user.refuses("vxmesh attach web --tap tap0", "needs root");
    user.refuses("vxmesh attach web --pid 1", "only attach processes in its own user namespace");
    user.refuses("vxmesh install cni web", "need the daemon to run as root");
    user.refuses("vxmesh daemon --docker", "needs the vxmesh daemon to run as root");
}

/// The container takes port 8082, which has led to the other host so far.
fn a_new_user_namespace_needs_a_restart(underlay: &Underlay, user: &User<'_>) {
    let run = "podman run -d --replace --name own --hostname own --network web -p 8082:80 nginx";
    user.run("podman system migrate");
    user.refuses(run, "restart the daemon");
    user.stop_daemon();
    user.start_daemon();
    wait_until("the port leads to the other host", || page_at(underlay, user, 8082).ends_with(" 192.0.2.254"));
    user.run(run);
    wait_until("the port leads to this host's container", || page_at(underlay, user, 8082).starts_with("own "));
    assert_eq!(user.run("podman exec own wget -qO- http://example.org"), "site 203.0.113.5");
}

#[test]
fn a_user_keeps_talking_to_the_daemon_of_root() {
    need!(can_run());
    let underlay = Underlay::new();
    let host = Host::without_engine(&underlay, 1);
    let user = User::add(&host);
    // Debian's Podman 4 has no plug-ins. It gets a home of its own, because the two cannot share a storage.
    let older = "mkdir older; export HOME=$PWD/older XDG_RUNTIME_DIR=$PWD/older PATH=/var/lib/bin:/usr/bin:/usr/sbin";
    user.refuses(&format!("{older}; vxmesh install podman"), "needs Podman 4.5 or newer");
    user.prepare_podman();
    user.refuses("PATH=/nowhere /var/lib/bin/vxmesh daemon", "install it, or run `sudo vxmesh daemon`");
    host.run("chmod 600 /dev/net/tun");
    let doctor = user.run("vxmesh doctor");
    assert!(doctor.starts_with("vxmesh does not work here without root") && doctor.contains("chmod 0666"), "{doctor}");
    host.run("chmod 666 /dev/net/tun");

    host.start_daemon("");
    user.refuses("vxmesh status", "permission denied at /run/vxmesh/vxmesh.sock");
    host.run("chgrp 4711 /run/vxmesh/vxmesh.sock");
    let talks_to = |data_dir: &str| user.run("vxmesh status --all").contains(&format!(" {data_dir}\n"));
    assert!(talks_to("/var/lib/vxmesh"));
    user.refuses("vxmesh daemon", "4789");
    assert!(talks_to("/var/lib/vxmesh"), "a failed start changes nothing");

    user.run("mkdir .config/vxmesh; printf 'data-port = 4800\\ngossip-port = 7950\\n' >.config/vxmesh/vxmesh.toml");
    user.start_daemon();
    wait_until("the user's own daemon answers", || talks_to("/var/lib/ada/.local/state/vxmesh"));
    user.run("vxmesh network create web; vxmesh service create low --network web --publish 80:80");
    user.run("podman unshare unshare --net sh -c 'echo $$ >box; exec sleep 100' >/dev/null 2>&1 &");
    user.await_success("vxmesh attach web --service low --pid $(cat box)");
    await_problem(&user, "port_closed", &["ports below 1024 need root"]);
    user.stop_daemon();
    assert!(talks_to("/var/lib/vxmesh"));
}
