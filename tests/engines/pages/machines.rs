//! docs/engines/vms.md, with QEMU.

use std::process::Stdio;

use serde_json::Value;

use super::Reader;
use support::engines::{self, Host, Underlay};
use support::machine::{Disk, Machine, machines};
use support::wait_until;

/// Starts the machine by a command of the page, and lets it do what the page promises.
fn exercise(command: &str, a: &Host, b: &Host) {
    let mut machine = Machine::boot(a.command("sh").args(["-ec", &format!("exec {command}")]));
    machine.configure();
    let endpoint: Value = serde_json::from_str(&a.run("vxmesh endpoint inspect shop")).unwrap();
    let address = endpoint[0]["addresses"][0].as_str().unwrap();
    machine.run(&format!("ip address show eth0 | grep 'inet {address}'"));
    machine.run("ping -c 1 web.blue");
    b.run("ip netns exec web ping -c 1 shop");
    // The monitor has the TAP until it ends.
    a.run("pid=$(pidof qemu-system-x86_64); kill $pid; tail --pid=$pid -s .02 -f /dev/null");
}

#[test]
fn machines_follow_the_page() {
    need!(engines::can_run().and_then(|()| machines()));
    let underlay = Underlay::new();
    let [a, b] = &Host::cluster(&underlay);
    let disk = Disk::new();
    let mut page = Reader::open("docs/engines/vms.md", &[("disk.qcow2", &disk.options())]);
    page.run(a);
    b.run("ip netns add web");
    wait_until("the network is there", || b.try_run("vxmesh attach blue --netns web").status.success());
    exercise(&page.next(), a, b);

    let socket = page.next();
    let mut socket = a.command("sh").args(["-ec", &socket]).stdout(Stdio::null()).spawn().unwrap();
    wait_until("the socket is there", || a.file("/run/vm0.sock").exists());
    exercise(&page.next(), a, b);
    page.run(a);
    page.run(a);
    a.run("vxmesh detach shop");
    assert!(socket.wait().unwrap().success());
}
