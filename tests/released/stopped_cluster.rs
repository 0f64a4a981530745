//! All hosts of a cluster of 0.3 are stopped, and start again with today's version.
//!
//! `0.3/record-swarm` has recorded them, with what each host's dockerd answered. `0.3/dockerd.py` repeats that.
//!
//! | host | its Docker |
//! | --- | --- |
//! | `host-1` | manages a swarm, with networks `front`, `back` and `spare`, and services `web`, `db` and `idle` |
//! | `host-2` | is a worker |
//! | `host-3` | is in no swarm, so its daemon removes the unused records of swarms that have ended |

use std::fs;
use std::time::Duration;

use serde_json::Value;

use crate::recorded;
use crate::tables::{LIVE, compare};
use support::engines::{Host, Underlay};
use support::{CONVERGENCE_WAIT, holds_within, root, tool, wait_until};

/// A host outside all swarms removes an ended swarm's records after 60 s, and asks its dockerd every 5 s.
const LONGER_THAN_CLEAN_UP: Duration = Duration::from_secs(80);

/// The name of each recorded list, and the command that prints it.
const LISTS: [(&str, &str); 3] = [
    ("network", "vxmesh network ls --quiet | xargs vxmesh network inspect"),
    ("service", "vxmesh service ls --format json"),
    ("policy", "vxmesh policy ls --format json"),
];

/// Unpacks host `$NUMBER` from `$ARCHIVE`, and starts `$STAND_IN` as its dockerd.
const RESTORE: &str = r#"
cd /var/lib
tar --extract --gzip --strip-components 1 --file "$ARCHIVE" "host-$NUMBER"
cat machine-id >/etc/machine-id
mv data vxmesh
mkdir -p /run/docker/plugins
/usr/bin/python3 "$STAND_IN" dockerd.json >/var/log/stand-in.log 2>&1 &
"#;

fn can_run() -> Result<(), String> {
    root()?;
    ["/usr/bin/python3", "busybox", "curl"].into_iter().try_for_each(tool)
}

/// Starts today's daemon on the state of a recorded host.
fn start(underlay: &Underlay, number: u8) -> Host {
    let host = Host::without_engine(underlay, number);
    let [archive, stand_in] = ["swarm.tar.gz", "dockerd.py"].map(|name| recorded("0.3", name));
    host.run(&format!("NUMBER={number} ARCHIVE='{}' STAND_IN='{}'{RESTORE}", archive.display(), stand_in.display()));

    let ping = "curl --silent --fail --unix-socket /run/docker.sock http://docker/_ping";
    wait_until("the stand-in answers", || host.try_run(ping).status.success());
    host.start_vxmesh();
    host
}

/// How the hosts' networks, services and rules differ from the recorded ones. That includes virtual IPs and ports.
fn differences(hosts: &[&Host]) -> Vec<String> {
    // Whether a port is `closed` follows its backends, and is not stored.
    let ignored = [LIVE, &["Peers", "closed"]].concat();
    let mut differences = Vec::new();
    for host in hosts {
        for (name, command) in LISTS {
            let then = fs::read_to_string(host.file(&format!("/var/lib/{name}.json"))).unwrap();
            let [then, now] = [then, host.run(command)].map(|text| serde_json::from_str::<Value>(&text).unwrap());
            compare(&format!("{}: {name}", host.address()), &then, &now, &ignored, &mut differences);
        }
    }
    differences
}

/// Fails if the hosts differ from the recording at any time within `period`.
#[track_caller]
fn assert_stay_as_recorded(hosts: &[&Host], period: Duration) {
    let mut found = Vec::new();
    let has_changed = holds_within(period, || {
        found = differences(hosts);
        !found.is_empty()
    });
    assert!(!has_changed, "{found:#?}");
}

mod long {
    use super::*;

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_cluster_of_0_3_loses_nothing_if_its_swarm_manager_comes_last() {
        need!(can_run());
        let underlay = Underlay::new();
        let (worker, outsider) = (&start(&underlay, 2), &start(&underlay, 3));

        assert_stay_as_recorded(&[worker, outsider], LONGER_THAN_CLEAN_UP);
        for host in [worker, outsider] {
            assert!(host.has_problem("node_too_old", &["host-1", "0.3"]));
        }

        let hosts = [&start(&underlay, 1), worker, outsider];
        for host in hosts {
            let is_upgraded = holds_within(CONVERGENCE_WAIT, || !host.has_problem("node_too_old", &[]));
            assert!(is_upgraded, "{} still reports node_too_old", host.address());
        }
        // The leader removes what it does not list after 10 s. It adopts the rest, which users then cannot remove.
        assert_stay_as_recorded(&hosts, Duration::from_secs(20));
        for host in hosts {
            host.refuses("vxmesh service rm idle", "belongs to Docker's Swarm");
            host.refuses("vxmesh network rm spare", "belongs to Docker's Swarm");
        }
    }
}
