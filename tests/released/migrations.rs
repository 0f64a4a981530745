//! Old forms of stored data are migrated when they are opened. `migrations/` has the states that only these tests need.

use std::path::{Path, PathBuf};
use std::process::Command;

use redb::{ReadableDatabase, ReadableTable, TableDefinition};
use tempfile::TempDir;
use vxmesh::host::storage::store::Store;

use crate::states::{database, records};
use crate::upgrade::change;
use crate::{recorded, released};
use support::fabric::Fabric;
use support::host::{Host, binary};
use support::netns::{Netns, Output};
use support::problems::wait_named;
use support::{root, wait_until};

type Table<'a> = TableDefinition<'a, &'static str, &'static [u8]>;

/// The followed containers of the recorded state. Only the first has an endpoint there.
const CONTAINERS: [&str; 2] = ["job", "away"];
/// The target of a rule that both had got after their attach.
const DENIED: &str = "203.0.113.9";

fn unpack(archive: &Path) -> TempDir {
    let dir = tempfile::Builder::new().prefix("vxmesh-released-").tempdir().unwrap();
    let mut tar = Command::new("tar");
    let output = Output::of(tar.args(["--extract", "--gzip", "--file"]).arg(archive).arg("-C").arg(dir.path()));
    assert!(output.ok(), "{}", output.err);
    dir
}

#[test]
fn a_state_of_format_2_has_format_3_once_it_is_opened() {
    let dir = unpack(&recorded("0.1", "state.tar.gz"));
    let data = dir.path().join("north/data");
    let format = || {
        let database = database(&data);
        let formats = database.begin_read().unwrap().open_table(Table::new("formats")).unwrap();
        formats.get("state").unwrap().unwrap().value().to_vec()
    };
    assert_eq!(format(), [2]);

    drop(Store::open(&data).unwrap());
    assert_eq!(format(), [3]);
}

/// The state in which only the table `followed_policy` has the labels, rules and rates of [`CONTAINERS`].
struct StateWithPolicyCopies {
    data: PathBuf,
    containers: [Netns; 2],
    fabric: Fabric,
    _dir: TempDir,
}

impl StateWithPolicyCopies {
    /// Unpacks the state, and makes it follow new namespaces.
    fn new() -> StateWithPolicyCopies {
        let dir = unpack(&recorded("migrations", "followed-policy.tar.gz"));
        let (data, containers) = (dir.path().join("data"), CONTAINERS.map(Netns::new));
        let state = StateWithPolicyCopies { data, containers, fabric: Fabric::new(), _dir: dir };
        assert!(!state.text_of("followed").contains(DENIED) && state.text_of("followed_policy").contains(DENIED));

        for (name, container) in CONTAINERS.iter().zip(&state.containers) {
            state.replace_in("followed", &format!("rec-{name}"), container.name());
        }
        state
    }

    /// The records of a table, as JSON. No daemon may run.
    fn text_of(&self, table: &str) -> String {
        records(&database(&self.data), table).iter().map(|(_, record)| record.to_string()).collect()
    }

    fn replace_in(&self, table: &str, old: &str, new: &str) {
        let database = database(&self.data);
        let write = database.begin_write().unwrap();
        for (key, record) in records(&database, table) {
            let json = record.to_string().replace(old, new);
            write.open_table(Table::new(table)).unwrap().insert(key.as_str(), json.as_bytes()).unwrap();
        }
        write.commit().unwrap();
    }

    fn start_daemon(&self) -> Host {
        Host::start_on(self.fabric.plug(1), Fabric::vtep(1), &["--name", "h1"], Some(&self.data))
    }

    fn wait_attached(&self) {
        wait_until("the containers have their interfaces", || {
            self.containers.iter().all(|it| it.has_interface("eth0"))
        });
    }

    /// Restarts the containers, so that their endpoints get what the daemon has kept for them.
    fn restart_containers(&self, host: &Host) {
        for (verb, endpoints) in [("del", 0), ("add", CONTAINERS.len())] {
            for container in &self.containers {
                host.ns.ip(&format!("netns {verb} {}", container.name()));
            }
            wait_until("the endpoints follow their containers", || host.endpoints().len() == endpoints);
        }
        self.wait_attached();
    }
}

#[track_caller]
fn assert_recorded_policies(host: &Host) {
    for name in CONTAINERS {
        let (shown, rules) = (host.ok(&format!("endpoint inspect {name}")), host.ok(&format!("policy ls {name}")));
        assert!(shown.contains("agent") && shown.contains("5000000"), "{shown}");
        assert!(rules.contains("private") && rules.contains(DENIED), "{rules}");
    }
}

#[test]
fn followed_containers_get_the_policies_of_their_copies_and_keep_them_after_a_downgrade() {
    need!(root());
    let state = StateWithPolicyCopies::new();
    let mut host = state.start_daemon();
    state.wait_attached();
    assert_recorded_policies(&host);

    host.terminate();
    assert_eq!(state.text_of("followed_policy"), "");

    host.program = released!();
    host.restart();
    state.restart_containers(&host);
    assert_recorded_policies(&host);
}

#[test]
fn no_copy_brings_removed_rules_back() {
    need!(root());
    let released = released!();
    let state = StateWithPolicyCopies::new();
    // Only a record without labels, rules and rate takes those of a copy.
    state.replace_in("followed_policy", r#""labels""#, r#""unknown""#);
    state.replace_in("followed_policy", r#""rate""#, r#""unknown""#);
    let mut host = state.start_daemon();
    state.wait_attached();

    // The last release fills the table again.
    change(&mut host, &released);
    host.terminate();
    assert!(state.text_of("followed_policy").contains(DENIED));
    host.program = binary().into();
    host.restart();

    for name in CONTAINERS {
        host.ok(&format!("policy rm {name} --all"));
    }
    state.restart_containers(&host);

    for program in [released.as_path(), binary().as_ref()] {
        change(&mut host, program);
        state.restart_containers(&host);
        let rules = host.ok("policy ls");
        assert!(!rules.contains("private") && !rules.contains(DENIED), "{}: {rules}", program.display());
    }
}

#[test]
fn a_container_whose_rules_cannot_be_restored_gets_no_interface() {
    need!(root());
    let state = StateWithPolicyCopies::new();
    state.replace_in("followed_policy", DENIED, "no:such:target");
    let indexes_before = state.containers.each_ref().map(use_up_ifindex);
    let host = state.start_daemon();

    for ((name, container), before) in CONTAINERS.iter().zip(&state.containers).zip(indexes_before) {
        wait_named(&host, "reattach_refused", &[name, "no:such:target"]);
        assert!(!container.has_interface("eth0"));
        assert_eq!(use_up_ifindex(container), before + 1, "{name} has had an interface for a moment");
    }
}

/// Creates and deletes an interface, and returns its index. The kernel numbers a namespace's interfaces in turn.
fn use_up_ifindex(container: &Netns) -> u32 {
    container.ip("tuntap add probe mode tap");
    let shown = container.ip("-o link show probe");
    container.ip("link del probe");
    shown.split(':').next().unwrap().parse().unwrap()
}
