//! The output of `iptables -S`, from which the root helper derives the input of `iptables-restore`. A compromised
//! daemon can write rules, and so any line of it.
#![no_main]

#[path = "../../src/host/net/docker_user/copy.rs"]
#[allow(dead_code, reason = "the daemon, which is not compiled here, uses the rest")]
mod copy;
#[path = "../../src/host/net/docker_user/ports.rs"]
#[allow(dead_code, reason = "the daemon, which is not compiled here, uses the rest")]
mod ports;
#[path = "../../src/host/net/docker_user/table.rs"]
#[allow(dead_code, reason = "the daemon, which is not compiled here, uses the rest")]
mod table;

use copy::InputCopy;
use libfuzzer_sys::fuzz_target;
use ports::OpenPort;
use table::FilterTable;

fuzz_target!(|input: &[u8]| {
    let text = format!("-A FORWARD -j DOCKER-USER\n{}", String::from_utf8_lossy(input));
    let table = FilterTable::parse(&text, vec![("docker0".to_owned(), "172.17.0.0/16".parse().unwrap())]);
    let port = OpenPort { protocol: "tcp", published: 8080, target: 80 };
    let Ok(copy) = InputCopy::of(&table, &[([0; 4].into(), port)]) else { return };

    for line in copy.script(&table).unwrap_or_default().lines() {
        let starts = ["*filter", "COMMIT", ":VXMESH-", "-A VXMESH-", "-X VXMESH-", "-I INPUT 1 -j ", "-D INPUT -j "];
        assert!(starts.iter().any(|start| line.starts_with(start)), "{line}");

        // Each second part is a quoted value, which must not pass for an option.
        let parts = Vec::from_iter(line.split('"'));
        assert!(parts.iter().skip(1).step_by(2).all(|quoted| !quoted.starts_with('-')), "{line}");
        for unquoted in parts.iter().step_by(2) {
            assert!(
                !unquoted.contains("-j ACCEPT") && !unquoted.contains(" --mod") && !unquoted.contains(" -M"),
                "{line}"
            );
        }
    }
});
