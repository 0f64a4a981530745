//! Drains of backends whose clients connect to their own addresses, as from `tasks.NAME` or `dnsrr`.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::thread::scope;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::rolling::Shop;
use support::cluster::{container, wait_backends};
use support::host::Host;
use support::pages::{Call, Page};
use support::{SHORT_WAIT, root, wait_until};

const DNS_TTL: Duration = Duration::from_secs(5);

fn time_of(host: &Host, line: &str) -> Duration {
    let began = Instant::now();
    host.ok(line);
    began.elapsed()
}

fn set_tcp_option(socket: &impl AsRawFd, option: libc::c_int, value: libc::c_int) {
    // SAFETY: the kernel reads the four bytes of `value`.
    let set = unsafe { libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, option, (&raw const value).cast(), 4) };
    assert_eq!(set, 0);
}

/// Sends the first request on a connection that `listener` has yet to accept.
fn assert_request_arrives(client: &mut TcpStream, listener: &TcpListener) {
    client.write_all(b"?").unwrap();
    listener.set_nonblocking(true).unwrap();
    wait_until("the request arrives", || listener.accept().is_ok_and(|(mut it, _)| it.read_exact(&mut [0]).is_ok()));
}

#[test]
fn a_detach_waits_for_direct_connections_and_for_cached_answers() {
    need!(root());
    let shop = Shop::new("--drain 600");
    let [here, there] = &shop.hosts;
    there.ok("service create plain --network red --endpoint-mode dnsrr --drain 600");
    let of_dnsrr = Page::start(there, "red", "plain");
    let [busy, deferring, used, used_by_host] = [(); 4].map(|()| Page::start(there, "red", "shop"));
    wait_backends(&shop.hosts, "shop", 4);
    let mut held = Call::new(&shop.client.ns, busy.ip()).unwrap();
    let listener = deferring.ns.bind(|| TcpListener::bind((deferring.ip(), 81)));
    // As Apache does: the kernel completes a handshake only when the client sends data.
    set_tcp_option(&listener, libc::TCP_DEFER_ACCEPT, 600);
    let mut unused = shop.client.ns.enter(|| TcpStream::connect((deferring.ip(), 81))).unwrap();
    Call::new(&shop.client.ns, used.ip()).unwrap();
    wait_until("the host connects", || Call::new(&there.ns, used_by_host.ip()).is_ok());

    scope(|scope| {
        let first = [&busy, &deferring].map(|page| scope.spawn(move || here.ok(&format!("detach {}", page.name()))));
        wait_backends(&shop.hosts, "shop", 2);
        let idle = [&of_dnsrr, &used, &used_by_host];
        let times = idle.map(|page| scope.spawn(move || time_of(there, &format!("detach {}", page.name()))));
        let times = times.map(|time| time.join().unwrap());
        assert!(times.iter().all(|time| *time >= DNS_TTL), "{times:?}");

        // These drains began first, so only the connections can still hold them.
        held.echo().unwrap();
        assert_eq!(first.map(|drain| drain.is_finished()), [false; 2]);
        assert_request_arrives(&mut unused, &listener);
        drop((held, unused));
    });
}

#[test]
fn a_detach_does_not_wait_for_health_checks_other_backends_or_clients_that_are_gone() {
    need!(root());
    let shop = Shop::new("--drain 600 --health tcp:80,interval=100ms");
    let [here, there] = &shop.hosts;
    let sibling = Page::start(here, "red", "shop");

    // A busy machine may make one detach slow, but a wait for the TTL would make all of them so.
    wait_until("a detach ends before the TTL", || {
        let gone = container(here, "red", "");
        let page = Page::start(there, "red", "shop");
        wait_backends(&shop.hosts, "shop", 2);
        wait_until("the client is known", || there.knows(&gone.endpoint));
        let _of_sibling = Call::new(&sibling.ns, page.ip()).unwrap();
        let _of_check = Call::new(&page.ns, page.ip()).unwrap();
        let by_vip = [(); 2].map(|()| Call::new(&gone.ns, shop.vip).unwrap());
        assert!(by_vip.iter().any(|call| call.name == page.name()));
        here.ok(&format!("detach {}", gone.name()));

        time_of(there, &format!("detach {}", page.name())) < DNS_TTL
    });
}

#[test]
fn a_vanished_client_whose_address_has_a_new_owner_holds_a_detach_only_until_its_timeout() {
    need!(root());
    let shop = Shop::new("--drain 600");
    let [here, there] = &shop.hosts;
    let page = Page::start(there, "red", "shop");
    wait_backends(&shop.hosts, "shop", 1);
    let gone = container(here, "red", "--ip 10.1.0.50");
    wait_until("the client is known", || there.knows(&gone.endpoint));
    let _pooled = Call::new(&gone.ns, shop.vip).unwrap();

    here.ok(&format!("detach {}", gone.name()));
    let heir = container(here, "red", "--ip 10.1.0.50");
    wait_until("the new owner is known", || there.knows(&heir.endpoint));

    assert!(time_of(there, &format!("detach {} --drain 1", page.name())) >= Duration::from_secs(1));
}

#[test]
fn a_drain_sends_nothing_on_the_connections_that_it_waits_for() {
    need!(root());
    let shop = Shop::new("");
    let [_, there] = &shop.hosts;
    let page = Page::start(there, "red", "shop");
    wait_backends(&shop.hosts, "shop", 1);
    let [deferring, plain] = [81, 82].map(|port| page.ns.bind(|| TcpListener::bind((page.ip(), port))));
    set_tcp_option(&deferring, libc::TCP_DEFER_ACCEPT, 600);
    let [mut unused, mut idle] =
        [81, 82].map(|port| shop.client.ns.enter(|| TcpStream::connect((page.ip(), port))).unwrap());
    let (mut served, _) = plain.accept().unwrap();
    let before = page.ns.snmp("TcpInSegs");

    there.ok("node drain --drain 2");

    assert_eq!(page.ns.snmp("TcpInSegs"), before);
    assert_request_arrives(&mut unused, &deferring);
    idle.write_all(b"?").unwrap();
    served.read_exact(&mut [0]).unwrap();
}

#[test]
fn a_backend_gets_no_new_clients_while_a_detach_resets_the_old_ones() {
    need!(root());
    let shop = Shop::new("--drain 0");
    let [here, _] = &shop.hosts;
    let page = Page::start(here, "red", "shop");
    wait_backends(&shop.hosts, "shop", 1);
    let _held = Call::new(&shop.client.ns, shop.vip).unwrap();

    here.ok(&format!("detach {}", page.name()));

    wait_until("it was taken out first", || here.log().contains("the backend is now draining"));
}

#[test]
fn a_detach_resets_the_direct_connections_that_outlast_its_timeout() {
    need!(root());
    let shop = Shop::on("--subnet 10.1.0.0/24 --ipv6", "--drain 600");
    for (host, drain, rules) in [(0, 0, ""), (1, 0, "--allow-ingress any"), (1, 1, "")] {
        let host = &shop.hosts[host];
        let page = Page::start_with(host, "red", &format!("--service shop {rules}"));
        wait_until("the backend is known", || shop.hosts[0].endpoints().iter().any(|it| it.id == page.endpoint.id));
        let addresses = page.endpoint.addresses.iter();
        let mut idle: Vec<Call> = addresses.map(|net| Call::new(&shop.client.ns, net.addr()).unwrap()).collect();
        wait_until("the host connects", || Call::new(&host.ns, page.ip()).map(|call| idle.push(call)).is_ok());

        // A small window: behind megabytes of data, a busy machine would deliver the reset too late, or drop it.
        page.ns.enter(|| std::fs::write("/proc/sys/net/ipv4/tcp_wmem", "4096 16384 16384")).unwrap();
        let listener = page.ns.bind(|| TcpListener::bind((page.ip(), 81)));
        let mut download = shop.client.ns.enter(|| TcpStream::connect((page.ip(), 81))).unwrap();
        let (mut served, _) = listener.accept().unwrap();
        download.set_read_timeout(Some(SHORT_WAIT)).unwrap();
        served.set_write_timeout(Some(SHORT_WAIT)).unwrap();

        scope(|scope| {
            scope.spawn(move || io::copy(&mut io::repeat(0), &mut served));
            download.read_exact(&mut [0]).unwrap();
            scope.spawn(|| host.ok(&format!("detach {} --drain {drain}", page.name())));
            assert_eq!(io::copy(&mut download, &mut io::sink()).unwrap_err().kind(), ErrorKind::ConnectionReset);
        });
        for mut call in idle {
            assert_eq!(call.wait().unwrap_err().kind(), ErrorKind::ConnectionReset, "{call:?}");
        }
    }
}

#[test]
fn a_node_drain_waits_for_direct_connections_and_lists_those_that_remain() {
    need!(root());
    let shop = Shop::new("");
    let [here, there] = &shop.hosts;
    let page = Page::start(there, "red", "shop");
    wait_backends(&shop.hosts, "shop", 1);
    let mut direct = Call::new(&shop.client.ns, page.ip()).unwrap();
    let mut by_vip = Call::new(&shop.client.ns, shop.vip).unwrap();
    let drain = format!("node drain {}", there.ns.name());

    let output = here.try_line(&format!("{drain} --drain 0 --format json"));
    let warning = format!("still open: {} -> {}:80", shop.client.name(), page.name());
    assert!(output.ok() && output.err.contains(&warning), "{output:?}");
    assert!(output.err.contains("warning: these services have no ready backend left: shop\n"), "{output:?}");
    let listed = json!([{ "client": shop.client.name(), "backend": page.name(), "port": 80, "count": 1 }]);
    assert_eq!(serde_json::from_str::<Value>(&output.out).unwrap()["direct"], listed);
    assert_eq!(by_vip.wait().unwrap_err().kind(), ErrorKind::ConnectionReset);

    assert!(time_of(there, &format!("{drain} --drain 1")) >= Duration::from_secs(1));
    direct.echo().expect("it is not reset");

    drop(direct);
    assert!(time_of(here, &format!("{drain} --drain 600")) >= DNS_TTL);
}

mod long {
    use std::fs;
    use std::io::Write;
    use std::process::{Child, Command};

    use tempfile::TempDir;

    use super::*;
    use support::netns::Netns;
    use support::tool;

    const NGINX: &str = "/usr/local/lib/vxmesh-tests/nginx";
    /// With a variable, nginx resolves the name again after its TTL. A retry at the next backend would hide a failure.
    const PROXY: &str = "resolver 127.0.0.11; set $name tasks.shop; proxy_pass http://$name; \
                         proxy_next_upstream off; proxy_connect_timeout 10s;";

    /// One nginx process at port 80, killed when dropped.
    struct Nginx {
        process: Child,
        _files: TempDir,
    }

    impl Nginx {
        fn start(ns: &Netns, location: &str) -> Nginx {
            let files = TempDir::new().unwrap();
            let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|it| format!("{it}_temp_path tmp;"));
            let config = format!(
                "daemon off; master_process off; pid pid; error_log stderr; events {{}} \
                 http {{ access_log off; {} server {{ listen 80; location / {{ {location} }} }} }}",
                paths.concat()
            );
            fs::write(files.path().join("nginx.conf"), config).unwrap();

            let mut command = Command::new(NGINX);
            command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(files.path());
            let nginx = Nginx { process: ns.enter(|| command.spawn()).unwrap(), _files: files };
            wait_until("nginx listens", || ns.run("ss -Hltn").contains(":80 "));
            nginx
        }
    }

    impl Drop for Nginx {
        fn drop(&mut self) {
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }

    /// Sends a request to the proxy, which must succeed. Returns whether this backend has answered it.
    fn is_served_by(shop: &Shop, backend: &Netns) -> bool {
        let mut stream = shop.client.ns.enter(|| TcpStream::connect("127.0.0.1:80")).unwrap();
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
        let response = io::read_to_string(stream).unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        response.ends_with(backend.name())
    }

    fn start_backend(host: &Host) -> (Nginx, Netns) {
        let ns = Netns::new("web");
        let nginx = Nginx::start(&ns, &format!("return 200 {};", ns.name()));
        host.attach("red", &ns, "--service shop");
        (nginx, ns)
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn replacing_a_backend_behind_nginx_fails_no_request() {
        need!(root().and(tool(NGINX)));
        let shop = Shop::new("");
        let mut old = start_backend(&shop.hosts[1]);
        wait_backends(&shop.hosts, "shop", 1);
        let _proxy = Nginx::start(&shop.client.ns, PROXY);
        assert!(is_served_by(&shop, &old.1));

        let mut requests = 0;
        for host in [0, 1, 1, 0, 0] {
            let new = start_backend(&shop.hosts[host]);
            wait_backends(&shop.hosts, "shop", 2);
            scope(|scope| {
                let detach = scope.spawn(|| shop.hosts[0].ok(&format!("detach {}", old.1.name())));
                while !detach.is_finished() {
                    is_served_by(&shop, &old.1);
                    requests += 1;
                }
            });
            assert!((0..100).all(|_| is_served_by(&shop, &new.1)));
            old = new;
        }
        println!("{requests} requests during the drains");
    }
}
