//! What an attach costs another host, if the network has many endpoints, or if that host has many containers.

mod long {
    use std::net::Ipv4Addr;
    use std::time::{Duration, Instant};

    use serde_json::Value;
    use vxmesh::wire::mac::Mac;
    use vxmesh_controlplane::cluster::entry::EndpointBody;

    use crate::cluster::stored_entries::{endpoint_id, stop_and_write_endpoints};
    use support::cluster::{container, memory};
    use support::fabric::Fabric;
    use support::host::Host;
    use support::lab::{wait_members, wait_network};
    use support::netns::Netns;
    use support::{holds_within, root};

    /// Attaches, and as many detaches, for each size.
    const ATTACHES: u32 = if cfg!(debug_assertions) { 10 } else { 100 };
    /// Two rounds of anti-entropy.
    const IDLE: Duration = Duration::from_secs(10);

    /// So many namespaces would take minutes.
    fn add_endpoints(host: &mut Host, numbers: std::ops::Range<u32>) {
        let endpoint = |n: u32| {
            let ip = Ipv4Addr::from_bits(0x0a04_0000 + n).into();
            EndpointBody {
                name: format!("sandbox-{n}"),
                mac: Mac::for_ip(ip),
                addresses: vec![ip],
                aliases: Vec::new(),
                created: "2026-01-01T00:00:00Z".into(),
                service: None,
                default_route: true,
                container: Some(endpoint_id(n).to_string()),
                published: Vec::new(),
            }
        };
        stop_and_write_endpoints(host, numbers.map(|n| (n, Some(endpoint(n)))));
        host.restart();
    }

    /// The CPU time of a daemon's threads, also of those that have ended. /proc has it in steps of 10 ms only.
    fn cpu_time(host: &Host) -> Duration {
        let (mut clock, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
        // SAFETY: each call writes one value, to a variable of its type.
        let errors = unsafe {
            [libc::clock_getcpuclockid(host.pid().as_raw(), &mut clock), libc::clock_gettime(clock, &mut time)]
        };
        assert_eq!(errors, [0, 0]);
        Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
    }

    /// The CPU time that `watcher` takes for an attach and a detach on `host`, in milliseconds, without what it would
    /// take meanwhile if it were idle.
    fn cost_of_attach(host: &Host, watcher: &Host) -> f64 {
        let measure = |work: &dyn Fn()| {
            let (began, before) = (Instant::now(), cpu_time(watcher));
            work();
            ((cpu_time(watcher) - before).as_secs_f64(), began.elapsed().as_secs_f64())
        };
        let sandbox = Netns::new("box");
        // Idle time is what is measured, so there is no event to wait for.
        let (idle, idle_for) = measure(&|| std::thread::sleep(IDLE));
        let (busy, busy_for) = measure(&|| {
            for _ in 0..ATTACHES {
                let endpoint = host.attach("red", &sandbox, "");
                assert_eq!(host.api("DELETE", &format!("/v1/endpoints/{}", endpoint.id), &Value::Null).status, 204);
            }
        });
        let cost = (busy - idle / idle_for * busy_for) * 1000.0 / f64::from(ATTACHES);
        println!("  {cost:.2} ms for an attach and a detach; idle {:.2} ms a second", idle * 1000.0 / idle_for);
        cost
    }

    /// `VXMESH_ENDPOINTS` sets the larger size.
    #[test]
    #[ignore = "tests/long runs it"]
    fn an_attach_costs_another_host_the_same_among_many_endpoints() {
        need!(root());
        let many = std::env::var("VXMESH_ENDPOINTS").map_or(10_000, |count| count.parse().unwrap());
        let fabric = Fabric::new();
        let [mut host, watcher] = fabric.cluster();
        host.ok("network create red --subnet 10.0.0.0/13");
        wait_network("red", &[&watcher]);
        // With a container of its own, the host keeps its edge process.
        let _containers = [&host, &watcher].map(|host| container(host, "red", ""));
        let [(few_cost, few_memory), (many_cost, many_memory)] = [0..100, 100..many].map(|numbers| {
            let count = numbers.end as usize;
            add_endpoints(&mut host, numbers);
            wait_members(&[&host, &watcher]);
            assert!(holds_within(Duration::from_secs(120), || watcher.status().remote_endpoints == count + 1));
            // The first write after the sync has all new entries.
            watcher.ok(&format!("network update red --label endpoints={count}"));
            println!("{count} endpoints:");
            (cost_of_attach(&host, &watcher), memory(&watcher, "RssAnon:"))
        });
        let bytes = many_memory.saturating_sub(few_memory) * 1024 / u64::from(many - 100);
        println!("CPU time: {:.2} times as much; memory: {bytes} bytes an endpoint", many_cost / few_cost);
        assert!(many_cost <= 2.0 * few_cost);
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn an_attach_on_an_unused_network_costs_the_same_with_a_thousand_containers() {
        need!(root());
        let fabric = Fabric::new();
        let [host, watcher] = fabric.cluster();
        host.ok("network create red --subnet 10.1.0.0/24");
        watcher.ok("network create blue --subnet 10.2.0.0/16");
        wait_network("red", &[&watcher]);

        let mut containers = vec![container(&host, "red", "")];
        let [few_cost, many_cost] = [0..100, 100..1000].map(|numbers| {
            println!("{} containers:", numbers.end);
            containers.extend(numbers.map(|_| container(&watcher, "blue", "")));
            cost_of_attach(&host, &watcher)
        });

        println!("CPU time: {:.2} times as much", many_cost / few_cost);
        assert!(many_cost <= 2.0 * few_cost);
    }
}
