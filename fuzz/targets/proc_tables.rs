//! A container's /proc/PID/net/unix and /proc/PID/mountinfo, which `vxmesh run` reads. A zero byte divides them.
#![no_main]

#[path = "../../src/host/os/proc_tables.rs"]
mod tables;

use libfuzzer_sys::fuzz_target;
use tables::{MountTable, socket_names};

fuzz_target!(|input: &[u8]| {
    let mut parts = input.splitn(2, |byte| *byte == 0);
    let sockets = parts.next().unwrap_or_default();
    let mounts = MountTable::parse(parts.next().unwrap_or_default());

    for name in socket_names(sockets).chain(mounts.bind_mounts().map(|(point, _)| point)) {
        if let Some(file) = mounts.locate(name) {
            assert!(mounts.paths_of(&file).next().is_some(), "{name:?} has no path");
        }
    }
});
