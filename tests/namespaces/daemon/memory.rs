//! The kernel's memory for containers, and a host with a thousand of them.

use std::net::{Ipv4Addr, UdpSocket};

use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{setsockopt, sockopt::UdpGsoSegment};
use serde_json::Value;

use support::lab::one_host;
use support::netns::Netns;
use support::root;

const MB: u64 = 1 << 20;

#[test]
fn a_flooding_container_fills_32_mb_at_most() {
    need!(root());
    let host = one_host();
    host.ok("network create red --subnet 10.1.0.0/24");
    let [flood, sink] = ["flood", "sink"].map(Netns::new);
    host.attach("red", &flood, "");
    host.attach("red", &sink, "--ip 10.1.0.9");
    let to = Ipv4Addr::new(10, 1, 0, 9);
    flood.ping(to);

    // The stopped daemon reads nothing, so all packets of the container wait in the kernel.
    kill(host.pid(), Signal::SIGSTOP).unwrap();
    let socket = flood.enter(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    setsockopt(&socket, UdpGsoSegment, &1400).unwrap();
    let (datagrams, count) = ([0; 40 * 1400], 2000);
    for _ in 0..count {
        socket.send_to(&datagrams, (to, 9)).unwrap();
    }
    let links: Value = serde_json::from_str(&flood.ip("-s -j link show eth0")).unwrap();
    let dropped = links[0]["stats64"]["tx"]["dropped"].as_u64().unwrap();
    kill(host.pid(), Signal::SIGCONT).unwrap();

    let waited = (count - dropped) * datagrams.len() as u64;
    assert!((4 * MB..32 * MB).contains(&waited), "{waited} bytes waited");
    flood.ping(to);
}

mod long {
    use std::io::ErrorKind;
    use std::net::IpAddr;
    use std::time::{Duration, Instant};

    use super::*;
    use support::cluster::memory;
    use support::host::Host;
    use support::{CONVERGENCE_WAIT, holds_within_no_backoff, wait_until};

    /// Returns the memory that the kernel itself uses, in bytes.
    fn kernel_memory() -> u64 {
        let text = std::fs::read_to_string("/proc/meminfo").unwrap();
        let value = |key| {
            let line = text.lines().find_map(|line| line.strip_prefix(key)).unwrap();
            line.trim_matches([':', ' ', 'k', 'B']).parse::<u64>().unwrap() * 1024
        };
        ["SUnreclaim", "KernelStack", "PageTables", "Percpu"].map(value).iter().sum()
    }

    /// Returns whether the kernel of a container answers with an ICMP error for a closed port.
    fn answers(to: IpAddr) -> bool {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.connect((to, 9)).unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        let refused = |e: std::io::Error| e.kind() == ErrorKind::ConnectionRefused;
        socket.send(b"?").is_err_and(refused) || socket.recv(&mut [0; 1]).is_err_and(refused)
    }

    /// Attaches a container for each namespace; four at a time.
    fn attach_all(host: &Host, containers: &[Netns]) {
        std::thread::scope(|scope| {
            for part in containers.chunks(containers.len().div_ceil(4)) {
                scope.spawn(move || {
                    for container in part {
                        let answer = host.try_attach("red", container, container.name());
                        assert_eq!(answer.status, 201, "{answer:?}");
                    }
                });
            }
        });
    }

    /// Restarts the daemon, and returns the longest time in which one container heard nothing from another.
    fn silence_of_a_restart(host: &mut Host, from: &Netns, to: &Netns) -> Duration {
        let at = (host.endpoint(to.name()).addresses[0].addr(), 7);
        let [sender, receiver] = [from, to].map(|ns| ns.enter(|| UdpSocket::bind("0.0.0.0:7").unwrap()));
        receiver.set_nonblocking(true).unwrap();
        let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
        std::thread::scope(|scope| {
            let restart = scope.spawn(|| {
                host.terminate();
                host.restart();
            });
            let is_back = holds_within_no_backoff(CONVERGENCE_WAIT, || {
                // A datagram says whether the restart was over. Sending may fail before.
                let _ = sender.send_to(&[restart.is_finished().into()], at);
                let mut over = [0];
                while receiver.recv(&mut over).is_ok() {
                    (longest, last) = (longest.max(last.elapsed()), Instant::now());
                }
                over == [1]
            });
            assert!(is_back, "the containers hear each other again");
        });
        longest
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_thousand_containers_fit_one_host() {
        need!(root());
        let mut host = one_host();
        host.ok("network create red --subnet 10.1.0.0/16");
        let containers: Vec<Netns> = (0..1000).map(|_| Netns::new("many")).collect();
        let before = kernel_memory();
        attach_all(&host, &containers);

        // Other tests run at the same time, and free their memory later.
        let most = containers.len() as u64 * MB / 2;
        wait_until("0.5 MB of kernel memory for each container at most", || kernel_memory() < before + most);
        let daemon = memory(&host, "VmRSS:") << 10;
        assert!(daemon < 200 * MB, "the daemon has {daemon} bytes");
        let kernel = kernel_memory().saturating_sub(before);
        println!("the kernel keeps {} MB, the daemon {} MB", kernel / MB, daemon / MB);
        wait_until("status within 0.2 s", || {
            let start = Instant::now();
            let count = host.status().endpoints;
            assert_eq!(count, containers.len());
            start.elapsed() < Duration::from_millis(200)
        });
        let addresses = host.endpoints().into_iter().map(|e| e.addresses[0].addr());
        let others: Vec<IpAddr> = addresses.skip(1).collect();
        let all_answer = || {
            containers[0].enter(|| {
                for ip in &others {
                    wait_until(&format!("{ip} answers"), || answers(*ip));
                }
            })
        };
        all_answer();
        let silence = silence_of_a_restart(&mut host, &containers[0], &containers[999]);
        println!("a restart is silent for {} ms", silence.as_millis());
        all_answer();
    }
}
