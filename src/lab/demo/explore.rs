//! The commands that the demo suggests at its end: `--keep`, and those with which a user then looks around in the lab.

use std::env;
use std::os::fd::IntoRawFd;
use std::path::Path;

use vxmesh_controlplane::tables::shell_word;

use super::dns;
use super::report::DemoReport;
use super::topology::{self, DB, DemoContainer, ORDERS};
use super::world::DemoLab;
use crate::lab::privilege::LabPrivilege;

/// Prints the command to type after a demo whose lab is gone.
pub(super) fn suggest_keep(report: &DemoReport, privilege: LabPrivilege) {
    report.text("Next, keep the shop running and look at it in the web UI:");
    report.paste(&[&format!("{}{}", sudo(privilege), program()), "demo --keep"]);
}

/// Prints how to look around in the lab, and how to end it.
pub(super) fn print(world: &DemoLab, report: &DemoReport, privilege: LabPrivilege) {
    let program = format!("{}{}", sudo(privilege), program());
    let socket = quoted(&world.hosts[0].socket());
    report.text("\nThe shop is up, and its containers are exchanging traffic. In another terminal,");
    report.text("watch them in the web UI:");
    report.paste(&[&program, &format!("--socket {socket} ui")]);
    report.text("Other commands work too. To query host-b or host-c, change the socket path:");
    report.paste(&[&program, &format!("--socket {socket} top")]);

    report.text(format_args!("To run a program in {} or any other container:", ORDERS.name));
    print_nsenter(world, report, privilege);
    for pair in topology::containers().chunks(2) {
        let cells: String =
            pair.iter().map(|role| format!("   {:8} {:24}", role.name, netns_path(world, role))).collect();
        report.text(cells.trim_end());
    }

    report.text("Press Ctrl-C to stop the demo.");
}

/// Prints a command that pings from inside a container: by name if a resolv.conf can be mounted, or else by address.
fn print_nsenter(world: &DemoLab, report: &DemoReport, privilege: LabPrivilege) {
    let user = match privilege {
        LabPrivilege::Root => String::new(),
        LabPrivilege::UserNamespace => format!(" --preserve-credentials --user=/proc/{}/ns/user", std::process::id()),
    };
    let nsenter = format!("{}nsenter{user}", sudo(privilege));
    let net = format!("--net={}", netns_path(world, &ORDERS));

    match dns::mount_namespace(&world.directory) {
        Ok(mounts) => {
            // The descriptor stays open until the process exits.
            let mount = format!("--mount=/proc/{}/fd/{}", std::process::id(), mounts.into_raw_fd());
            report.paste(&[&nsenter, &mount, &net, &format!("ping {}", DB.name)]);
        }
        Err(error) => {
            report.paste(&[&nsenter, &net, &format!("ping {}", DB.ips[0])]);
            report.text(format_args!("DNS will not work there: cannot mount a resolv.conf: {error}"));
        }
    }
}

fn netns_path(world: &DemoLab, container: &DemoContainer) -> String {
    world.sandbox(container).map(|namespace| namespace.path().display().to_string()).unwrap_or_default()
}

/// What a command needs in the user's own shell, if the demo runs under sudo.
fn sudo(privilege: LabPrivilege) -> &'static str {
    if privilege == LabPrivilege::Root && env::var_os("SUDO_USER").is_some() { "sudo " } else { "" }
}

/// This program as a shell finds it. After `cargo run`, it is not in the `PATH`.
fn program() -> String {
    let Ok(own) = env::current_exe() else { return "vxmesh".to_owned() };
    let found = env::split_paths(&env::var_os("PATH").unwrap_or_default())
        .find_map(|directory| directory.join("vxmesh").canonicalize().ok());
    if found.as_ref() == Some(&own) { "vxmesh".to_owned() } else { quoted(&own) }
}

/// A path as one word of a shell.
fn quoted(path: &Path) -> String {
    shell_word(&path.to_string_lossy())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_stays_one_word() {
        assert_eq!(quoted(Path::new("/tmp/lab-1/vxmesh.sock")), "/tmp/lab-1/vxmesh.sock");
        assert_eq!(quoted(Path::new("/home/Ann's files/vxmesh")), r"'/home/Ann'\''s files/vxmesh'");
    }
}
