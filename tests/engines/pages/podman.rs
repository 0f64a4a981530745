//! docs/engines/podman.md, with Debian's Podman 4 and with a newer one.

use super::{Reader, hosts};
use crate::podman::{can_run, can_run_newer, prepare, prepare_newer};
use support::engines::{Host, Underlay};
use support::wait_until;

const REPLACED: [(&str, &str); 1] = [
    // Cgroups outlive a test that fails. The host removes those below its own.
    ("podman run", "podman run --cgroup-parent /$CGROUP"),
];

/// The image `nginx`, without a registry. nginx serves a page with the container's name and the
/// client's address.
const NGINX: &str = r#"
tar -c -C /run/image . | podman import --quiet --change 'CMD ["web"]' - nginx
"#;

/// Opens the page for two hosts, whose Podmans `prepare` sets up.
fn open(hosts: [&Host; 2], prepare: fn(&Host)) -> Reader {
    for host in hosts {
        prepare(host);
        host.run(NGINX);
    }
    Reader::open("docs/engines/podman.md", &REPLACED)
}

/// Follows the page up to its section about more networks.
fn start(page: &mut Reader, underlay: &Underlay, [a, b]: [&Host; 2]) {
    page.make_cluster([a, b]);
    page.run_on_each([a, b]);
    page.run(a);
    let shop = a.run("podman exec shop hostname");
    let seen = page.run(b);
    assert!(seen.starts_with(&format!("{shop} 10.")), "{seen}");
    let page_at = |host: &Host, port| underlay.run(&format!("curl -s -m 9 {}:{port} || true", host.address()));
    assert_eq!([a, b].map(|host| page_at(host, 8080)), [format!("{shop} 192.0.2.254"), String::new()]);

    page.run(a);
    let site = format!("{} 192.0.2.254", a.run("podman exec site-1 hostname"));
    wait_until("all hosts answer", || [a, b].into_iter().all(|host| page_at(host, 8081) == site));
}

/// Follows the page's section about containers that Podman gives no network.
fn end(page: &mut Reader, [a, b]: [&Host; 2]) {
    a.run("podman rm --force --time 0 shop");
    a.run("podman run --cgroup-parent /$CGROUP -d --name shop --network none nginx");
    page.run(a);
    let ask = "podman run --cgroup-parent /$CGROUP --rm --network web busybox get shop";
    assert!(b.run(ask).starts_with(&a.run("podman exec shop hostname")));
    // The module `rootless` follows the last section.
    page.skip_section();
}

#[test]
fn podman_4_follows_the_page() {
    need!(can_run());
    let underlay = Underlay::new();
    let [a, b] = &hosts(&underlay);
    let mut page = open([a, b], prepare);
    start(&mut page, &underlay, [a, b]);
    // The section about more networks needs Podman 4.5.
    page.skip_section();
    end(&mut page, [a, b]);
}

#[test]
fn a_newer_podman_follows_the_page() {
    need!(can_run_newer());
    let underlay = Underlay::new();
    let [a, b] = &hosts(&underlay);
    let mut page = open([a, b], prepare_newer);
    start(&mut page, &underlay, [a, b]);
    page.run_on_each([a, b]);
    let run = "podman run --cgroup-parent /$CGROUP --network blue";
    a.run(&format!("{run} -d --name safe --hostname safe nginx"));
    a.run("podman restart --time 0 safe");
    assert!(b.run(&format!("{run} --rm busybox get safe")).starts_with("safe 10."));
    assert!(a.run("vxmesh network inspect blue").contains("encrypted"));
    end(&mut page, [a, b]);
}
