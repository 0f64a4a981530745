//! Published ports and names beside an engine's other networks, and what Swarm's leader mirrors.

mod ip_vs;
mod podman;
mod swarm;

use support::engines::{Host, Underlay};
use support::wait_until;

/// Waits until a client outside gets the page of the container with this hostname at a host's port.
fn answers(underlay: &Underlay, host: &Host, port: u16, name: &str) {
    let ask = format!("curl -s --max-time 2 {}:{port}/cgi-bin/page || true", host.address());
    wait_until(&format!("{name} answers {ask}"), || underlay.run(&ask).starts_with(name));
}

/// Whether a program of the host gets an answer at its own loopback.
fn is_on_loopback(host: &Host, port: u16) -> bool {
    host.try_run(&format!("curl -sf --max-time 9 127.0.0.1:{port}/cgi-bin/page")).status.success()
}
