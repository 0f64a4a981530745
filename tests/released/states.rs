//! Today's daemons start on the states of released versions, and nothing is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use nix::net::if_::if_nametoindex;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use serde_json::{Value, json};
use tempfile::TempDir;
use vxmesh_controlplane::cluster::entry::{EntryBody, EntryKey, SignedEntry};
use vxmesh_controlplane::cluster::extensions::{ExtensionContent, OtherClusterReport};
use vxmesh_controlplane::cluster::replica::Replica;
use vxmesh_controlplane::cluster::secret::identity::NodeIdentity;

use crate::tables::{LIVE, compare};
use crate::{RELEASED, plugins, recorded, release};
use support::fabric::Fabric;
use support::host::{AUTOMATIC, Host, binary, with_mount};
use support::lab::{UNDERLAY, wait_members};
use support::netns::{Netns, Output};
use support::problems::wait_named;
use support::{CONVERGENCE_WAIT, LAST_RELEASE, SHORT_WAIT, holds_within, root, tool, wait_until};

/// A followed container that did not run when the state was recorded, and its address.
const AWAY: (&str, &str) = ("away", "10.72.0.99");
/// Members of the clusters from 0.3 on whose latest states were not recorded.
const ABSENT_HOSTS: [&str; 2] = ["h2", "h3"];
/// The releases whose states have what was new in them, and tests of their own. The others are as
/// `tests/released/record` leaves them.
const WITH_OWN_TESTS: [&str; 8] = ["0.3", "0.4", "0.5", "0.6", "0.7", "0.8", "0.9", "0.10"];
type Records<'a> = TableDefinition<'a, &'static str, &'static [u8]>;
const ENTRIES: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("entries");

/// The unpacked files of a recorded host.
pub(crate) struct Files {
    name: &'static str,
    /// The data directory.
    data: PathBuf,
    /// What the commands of the released program printed on this host. `None` for a backup.
    printed: Option<PathBuf>,
    _archive: Arc<TempDir>,
}

impl Files {
    /// Returns the recorded hosts of a cluster.
    pub(crate) fn of(version: &str) -> Vec<Files> {
        let dir = Arc::new(tempfile::Builder::new().prefix("vxmesh-released-").tempdir().unwrap());
        let mut tar = Command::new("tar");
        // Root gets the recorded owners and modes, which a daemon with `--user` has set.
        tar.args(["--extract", "--gzip", "--numeric-owner", "--file"]);
        tar.arg(recorded(version, "state.tar.gz")).arg("--directory").arg(dir.path());
        let output = Output::of(&mut tar);
        assert!(output.ok(), "{}", output.err);

        let mut top = dir.path().to_owned();
        if WITH_OWN_TESTS.contains(&version) {
            top.push(format!("state-{version}"));
        }
        let files = |name, data: &str, printed: Option<&str>| Files {
            name,
            data: top.join(data),
            printed: printed.map(|printed| top.join(printed)),
            _archive: dir.clone(),
        };
        match version {
            "0.3" | "0.4" => {
                vec![files("h1", "data", Some("expected")), files("h4", "hidden", Some("expected-hidden"))]
            }
            "0.5" => vec![files("h1", "data", Some("expected")), files("h3", "backup", None)],
            "0.6" | "0.7" | "0.8" => vec![files("h2", "data", Some("expected"))],
            "0.9" | "0.10" => vec![files("h1", "data", Some("expected"))],
            _ => vec![files("north", "north/data", Some("north")), files("south", "south/data", Some("south"))],
        }
    }

    fn text(&self, file: &str) -> String {
        fs::read_to_string(self.printed.as_ref().unwrap().join(file)).unwrap()
    }

    fn list(&self, what: &str) -> Value {
        serde_json::from_str(&self.text(&format!("{what}.json"))).unwrap()
    }

    /// Waits until the host prints what it printed then, but for the `ignored` fields. `lists` has the name of each
    /// recorded list, and its command. `vxmesh` runs a command on the host, and `rename` writes today's names of
    /// namespaces into a recorded list.
    fn wait_same_lists(
        &self,
        lists: &[(&str, &str)],
        ignored: &[&str],
        vxmesh: impl Fn(&str) -> String,
        rename: impl Fn(&str) -> String,
    ) {
        let mut differences = Vec::new();
        let same = holds_within(CONVERGENCE_WAIT, || {
            differences.clear();
            for (what, command) in lists {
                let then = rename(&self.list(what).to_string());
                let now = vxmesh(&format!("{command} --format json"));
                let [then, now] = [then, now].map(|text| without_absent(serde_json::from_str(&text).unwrap()));
                compare(&format!("{}: {what}", self.name), &then, &now, ignored, &mut differences);
            }
            differences.is_empty()
        });
        assert!(same, "{differences:#?}");
    }

    /// As [`Files::wait_same_lists`], for the lists, the export and the token of each state in [`WITH_OWN_TESTS`].
    pub(crate) fn wait_same_output(&self, vxmesh: impl Fn(&str) -> String, rename: impl Fn(&str) -> String) {
        let inspect = |what: &str, list: &str, key: &str| {
            let rows = self.list(list);
            let ids: Vec<&str> = rows.as_array().unwrap().iter().map(|it| it[key].as_str().unwrap()).collect();
            format!("{what} inspect {}", ids.join(" "))
        };
        let inspect_networks = inspect("network", "inspect", "Id");
        let mut lists = vec![
            ("inspect", inspect_networks.as_str()),
            ("node", "node ls"),
            ("policy", "policy ls"),
            ("cluster", "cluster inspect"),
        ];

        // The state of 0.9 has no services, and that of 0.10 no endpoints.
        let has = |list: &str| self.printed.as_ref().unwrap().join(format!("{list}.json")).exists();
        let inspect_endpoints = has("endpoint").then(|| inspect("endpoint", "endpoint", "id"));
        lists.extend(inspect_endpoints.as_deref().map(|command| ("endpoint", command)));
        if has("service") {
            lists.push(("service", "service ls"));
        }

        // The level rises to today's with a cluster's only member. Absent members hold it at the oldest supported one.
        let cluster = self.list("cluster");
        let is_alone = cluster["nodes"].as_array().unwrap().len() == 1;
        let level = if is_alone { release().to_owned() } else { LAST_RELEASE.to_string() };
        let [then, now] = [cluster["level"].as_str().unwrap(), &level].map(|level| format!(r#""level":"{level}""#));
        let rename = |list: &str| rename(list).replace(&then, &now);

        // Peers, backends and paths follow the absent hosts' state, and a hidden host's control port is new at each
        // start.
        let ignored = [LIVE, &["Containers", "Peers", "backends", "path", "control"]].concat();
        self.wait_same_lists(&lists, &ignored, &vxmesh, rename);

        assert_eq!(vxmesh("export"), self.text("export.toml"));
        assert_eq!(sha256(&vxmesh("cluster token -q")), self.text("token.sha256")[..64]);
    }
}

pub(crate) fn database(data: &Path) -> Database {
    Database::open(data.join("state.redb")).unwrap()
}

/// Returns a table of JSON records.
pub(crate) fn records(database: &Database, table: &str) -> Vec<(String, Value)> {
    let table = database.begin_read().unwrap().open_table(Records::new(table)).unwrap();
    let record = |(key, value): (redb::AccessGuard<'_, &str>, redb::AccessGuard<'_, &[u8]>)| {
        (key.value().to_owned(), serde_json::from_slice(value.value()).unwrap())
    };
    table.iter().unwrap().map(|row| record(row.unwrap())).collect()
}

fn replace_records(database: &Database, table: &str, records: Vec<(String, Value)>) {
    let write = database.begin_write().unwrap();
    write.delete_table(Records::new(table)).unwrap();
    let mut table = write.open_table(Records::new(table)).unwrap();
    for (key, record) in records {
        table.insert(key.as_str(), serde_json::to_vec(&record).unwrap().as_slice()).unwrap();
    }
    drop(table);
    write.commit().unwrap();
}

fn identity(database: &Database) -> NodeIdentity {
    let seed = records(database, "node")[0].1["seed"].clone();
    NodeIdentity::from_seed(&serde_json::from_value(seed).unwrap())
}

fn entries(database: &Database) -> BTreeMap<EntryKey, SignedEntry> {
    let table = database.begin_read().unwrap().open_table(ENTRIES).unwrap();
    let decoded = table.iter().unwrap().map(|row| {
        let (_, value) = row.unwrap();
        let entry: SignedEntry = postcard::from_bytes(value.value()).unwrap();
        (entry.key, entry)
    });
    decoded.collect()
}

/// The entries that no list shows, such as ranges and votes, must be there too.
#[test]
fn no_rule_refuses_a_recorded_entry() {
    for (version, files) in
        RELEASED.iter().flat_map(|version| Files::of(version).into_iter().map(move |files| (version, files)))
    {
        let (host, database) = (files.name, database(&files.data));
        let entries = entries(&database);
        assert!(entries.len() > 20, "{version} {host}: only {} entries", entries.len());

        let mut replica = Replica::new(identity(&database));
        replica.restore(entries.values().cloned());
        for (key, entry) in &entries {
            assert_eq!(replica.entry(key), Some(entry), "{version} {host}: {key:?} is lost");
        }
    }
}

/// The containers of a recorded host, by the names of their namespaces then.
struct Containers(BTreeMap<String, Netns>);

impl Containers {
    /// Makes the containers that were on a host, as they were after the daemon's end, and tells the state where they
    /// are now.
    fn restore(files: &Files, ns: &Netns) -> Containers {
        let database = database(&files.data);
        let mut containers = BTreeMap::new();
        for (_, record) in ["attachments", "followed"].iter().flat_map(|t| records(&database, t)) {
            let sandbox = record.pointer("/1/sandbox").or(record.pointer("/1/request/sandbox"));
            if let Some(name) = sandbox.and_then(|sandbox| sandbox["netns"].as_str()) {
                let name = without_directory(name);
                containers.entry(name.to_owned()).or_insert_with(|| Netns::new(without_prefix(name)));
            }
        }
        let containers = Containers(containers);
        for table in ["attachments", "followed", "resolv_confs"] {
            let mut rows = records(&database, table);
            for (key, record) in &mut rows {
                *key = containers.rename(key);
                *record = serde_json::from_str(&containers.rename(&record.to_string())).unwrap();
                if table == "attachments" {
                    containers.plug_in(record, ns, &files.list("endpoint"));
                }
            }
            replace_records(&database, table, rows);
        }
        containers
    }

    /// Writes today's names of namespaces into a text.
    fn rename(&self, text: &str) -> String {
        // An endpoint can have the name of its namespace, and keeps it.
        let places = |name: &str| [format!(r#""netns":"{name}""#), format!("/netns/{name}")];
        let changes = self.0.iter().flat_map(|(old, new)| places(old).into_iter().zip(places(new.name())));
        changes.fold(text.to_owned(), |text, (old, new)| text.replace(&old, &new))
    }

    fn find(&self, name: &str) -> Option<&Netns> {
        self.0.iter().find(|(old, _)| without_prefix(old) == name).map(|(_, ns)| ns)
    }

    fn get(&self, name: &str) -> &Netns {
        self.find(name).unwrap()
    }

    /// Makes the interface of an attachment, as the daemon left it, and notes its namespace and index.
    fn plug_in(&self, record: &mut Value, host: &Netns, endpoints: &Value) {
        let id = record[0].as_str().unwrap().to_owned();
        let endpoint = endpoints.as_array().unwrap().iter().find(|e| e["id"] == id.as_str());
        let endpoint = endpoint.expect("the host has listed all its endpoints");
        let attachment = &mut record[1];
        let named = attachment["sandbox"]["netns"].as_str().map(without_directory);
        let ns = named.map_or(host, |name| self.0.values().find(|ns| ns.name() == name).unwrap());
        let ifname = attachment["ifname"].as_str().unwrap().to_owned();
        let mac = match attachment["kind"].as_str() {
            // The interface of a virtual machine has a MAC from the endpoint's id.
            Some("machine") => {
                let bytes = data_encoding::HEXLOWER.decode(id.as_bytes()).unwrap();
                let [first, a, b, c, d, e] = *bytes.first_chunk().unwrap();
                let first = first & 0xfc | 0x02;
                format!("{first:02x}:{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}")
            }
            _ => endpoint["mac"].as_str().unwrap().to_owned(),
        };
        ns.ip(&format!("tuntap add dev {ifname} mode tap vnet_hdr"));
        ns.ip(&format!("link set {ifname} address {mac} up"));
        if named.is_some() {
            for address in endpoint["addresses"].as_array().unwrap() {
                ns.address(address.as_str().unwrap(), &ifname);
            }
        }
        let place = fs::metadata(ns.path()).unwrap();
        let index = ns.enter(|| if_nametoindex(ifname.as_str())).unwrap();
        attachment["namespace"] = json!({ "dev": place.dev(), "ino": place.ino() });
        attachment["index"] = index.into();
    }
}

fn without_directory(netns: &str) -> &str {
    netns.trim_start_matches("/run/netns/")
}

/// Returns the name of the container in a recorded namespace.
fn without_prefix(netns: &str) -> &str {
    netns.trim_start_matches("rec-").trim_start_matches("bar-")
}

/// Removes the endpoints of [`ABSENT_HOSTS`] from a list. While a host is down, others show less of its endpoints.
fn without_absent(mut list: Value) -> Value {
    if let Some(rows) = list.as_array_mut() {
        rows.retain(|row| ABSENT_HOSTS.iter().all(|host| row["holder"]["remote"]["node"] != *host));
    }
    list
}

/// Returns the hash in hexadecimal.
fn sha256(text: &str) -> String {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, text).unwrap();
    Output::of(Command::new("sha256sum").arg(file.path())).out[..64].to_owned()
}

/// Today's daemons on the recorded states of a release.
struct Restored<const N: usize> {
    hosts: [Host; N],
    containers: [Containers; N],
    files: Vec<Files>,
}

impl<const N: usize> Restored<N> {
    /// Starts each host in its namespace, with its address to advertise and more arguments.
    fn start(files: Vec<Files>, program: &Path, places: [(Netns, IpAddr, &[&str]); N]) -> Self {
        let containers: [_; N] = std::array::from_fn(|i| Containers::restore(&files[i], &places[i].0));
        // This container starts later.
        if let Some(away) = containers[0].find(AWAY.0) {
            places[0].0.run(&format!("ip netns del {}", away.name()));
        }
        let hosts = std::thread::scope(|scope| {
            let mut files = files.iter();
            let starts = places.map(|(ns, vtep, more)| {
                let Files { name, data, .. } = files.next().unwrap();
                let arguments = [&["--name", name], more].concat();
                scope.spawn(move || Host::start_program(program, ns, vtep, &arguments, Some(data)))
            });
            starts.map(|host| host.join().unwrap())
        });
        Restored { hosts, containers, files }
    }

    /// The hosts whose output was recorded.
    fn hosts_with_output(&self) -> impl Iterator<Item = (&Host, &Containers, &Files)> {
        let hosts = (0..N).map(|i| (&self.hosts[i], &self.containers[i], &self.files[i]));
        hosts.filter(|(_, _, files)| files.printed.is_some())
    }

    fn wait_same_lists(&self, lists: &[(&str, &str)], ignored: &[&str]) {
        for (host, containers, files) in self.hosts_with_output() {
            files.wait_same_lists(lists, ignored, |line| host.ok(line), |text| containers.rename(text));
        }
    }

    fn wait_same_output(&self) {
        for (host, containers, files) in self.hosts_with_output() {
            files.wait_same_output(|line| host.ok(line), |text| containers.rename(text));
        }
    }

    fn ping(&self, from: &str, to: &str) {
        self.containers[0].get(from).ping(self.hosts[1].endpoint(to).addresses[0].addr());
    }

    fn start_the_followed_container(&self) {
        self.hosts[0].ns.run(&format!("ip netns add {}", self.containers[0].get(AWAY.0).name()));
        wait_until("the followed container has its endpoint again", || {
            let back = self.hosts[0].endpoints().into_iter().find(|e| e.name == AWAY.0);
            back.is_some_and(|e| e.addresses[0].addr().to_string() == AWAY.1)
        });
    }
}

const LISTS: [(&str, &str); 4] =
    [("network", "network ls"), ("service", "service ls"), ("node", "node ls"), ("vtep", "vtep ls blue")];

#[test]
fn a_recorded_cluster_goes_on_whole() {
    need!(root());
    for version in RELEASED.iter().filter(|version| !WITH_OWN_TESTS.contains(version)) {
        println!("the state of {version}");
        let fabric = Fabric::new();
        let places = [1, 2].map(|number| (fabric.plug(number), Fabric::vtep(number), &[][..]));
        let cluster = Restored::start(Files::of(version), binary().as_ref(), places);
        wait_members(&cluster.hosts.each_ref());
        cluster.wait_same_lists(&[&LISTS[..], &[("endpoint", "endpoint ls")]].concat(), LIVE);
        for (host, files) in cluster.hosts.iter().zip(&cluster.files) {
            assert_eq!(host.token(), files.text("token").trim());
        }
        // On a plain network and on an encrypted one.
        cluster.ping("web", "db");
        cluster.ping("cache", "seed");
        cluster.start_the_followed_container();
    }
}

/// The address of a host of a release in [`WITH_OWN_TESTS`].
fn recorded_vtep(number: u8) -> IpAddr {
    [192, 0, 2, number].into()
}

fn plug_as_recorded(fabric: &Fabric, number: u8) -> Netns {
    let ns = fabric.plug(number);
    ns.ip(&format!("address flush dev {UNDERLAY}"));
    ns.address(&format!("{}/24", recorded_vtep(number)), UNDERLAY);
    ns
}

/// Starts the public and the hidden host of 0.3 or 0.4, each with more arguments, and waits until both print what they
/// printed then.
fn restore_public_and_hidden(version: &str, fabric: &Fabric, program: &Path, arguments: [&[&str]; 2]) -> Restored<2> {
    let [public, hidden] = [1, 4].map(|number| plug_as_recorded(fabric, number));
    hidden.ip("route add default via 192.0.2.250");
    let places = [(public, recorded_vtep(1), arguments[0]), (hidden, AUTOMATIC, arguments[1])];
    let cluster = Restored::start(Files::of(version), program, places);

    cluster.wait_same_output();
    cluster.wait_same_lists(&[("vtep", "vtep ls blue")], LIVE);
    cluster
}

fn can_change_machine_id() -> Result<(), String> {
    root()?;
    fs::metadata("/etc/machine-id").map(drop).map_err(|e| format!("/etc/machine-id: {e}"))
}

/// Writes a program that runs vxmesh on the machine of a recording. On another one, h1 would wait for a public member
/// to tell it that it is no copy, and there is none.
fn with_machine_id(id: u128) -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("machine-id");
    fs::write(&file, format!("{id:032x}\n")).unwrap();
    with_mount(dir, &format!("--bind {} /etc/machine-id", file.display()))
}

/// The state of 0.3 has a public host and a hidden one, with rules, labels, rates, edits from both sides of a
/// partition, a history floor and lists of keys.
#[test]
fn a_public_and_a_hidden_host_of_0_3_go_on_whole() {
    need!(can_change_machine_id());
    let fabric = Fabric::new();
    let (_dir, program) = with_machine_id(3);
    let cluster = restore_public_and_hidden("0.3", &fabric, &program, [&[], &["--behind-nat"]]);
    cluster.wait_same_lists(&[("network", "network ls")], &[LIVE, &["Peers"]].concat());

    cluster.ping("depot", "vault");
    cluster.start_the_followed_container();
}

/// The state of 0.4 has a public host that ran with `--user nobody`, and a laptop that has joined it by a name. They
/// have rules about hosts and subnets, `prefer-local`, and a swarm's network and service. An empty `user` means root.
fn hosts_of_0_4_go_on_whole(user: &str) {
    need!(can_change_machine_id());
    let fabric = Fabric::new();
    let (_dir, program) = with_machine_id(4);
    let user = format!("VXMESH_USER={user}");
    let arguments: [&[&str]; 2] = [&[&user], &[&user, "--behind-nat", "--intermittent"]];
    let mut cluster = restore_public_and_hidden("0.4", &fabric, &program, arguments);

    cluster.ping("client", "home");
    for host in &cluster.hosts {
        assert_eq!(host.helper().is_some(), user != "VXMESH_USER=");
        // The files `flows` and `connections` belong to nobody, and their loss would only be logged.
        assert!(!host.log().contains("cannot re"), "{}", host.log());
        for line in ["service rm stack_web", "network rm stack_net"] {
            let refused = host.try_line(line);
            assert!(refused.err.contains("Swarm"), "{line}: {refused:?}");
        }
    }

    cluster.start_the_followed_container();
    let shown: Value = serde_json::from_str(&cluster.hosts[0].ok("endpoint inspect away")).unwrap();
    assert_eq!(shown[0]["labels"], json!({ "kind": "away" }));
    assert_eq!(shown[0]["rate"], json!({ "out": 2_000_000 }));
    let rules = cluster.hosts[0].ok("policy ls away");
    for target in ["host:self:5432", "git.corp@10.0.5.0/24:22", "*.ads.example"] {
        assert!(rules.contains(target), "{target}: {rules}");
    }

    // No command shows the names by which a host has joined.
    cluster.hosts[1].terminate();
    let join_hosts = records(&database(&cluster.files[1].data), "join_hosts");
    assert_eq!(join_hosts[0].1[1], json!(["hub.example"]));
}

#[test]
fn hosts_of_0_4_go_on_whole_as_root() {
    hosts_of_0_4_go_on_whole("");
}

#[test]
fn hosts_of_0_4_go_on_whole_as_the_recorded_user() {
    hosts_of_0_4_go_on_whole("nobody");
}

#[test]
fn hosts_of_0_4_go_on_whole_as_another_user() {
    hosts_of_0_4_go_on_whole("daemon");
}

/// Makes the saved flows as young as at an upgrade. The file begins with its time, in seconds since the epoch.
fn redate_flows(data: &Path) {
    let file = fs::File::options().write(true).open(data.join("flows")).unwrap();
    file.write_all_at(&UNIX_EPOCH.elapsed().unwrap().as_secs().to_be_bytes(), 0).unwrap();
}

/// The state of 0.5 has a host that ran with `--user nobody`, with clients of a service with affinity, and a swarm's
/// service in the middle of an update. The other host starts from a backup, which lacks its container `kept`.
#[test]
fn a_host_and_a_backup_of_0_5_go_on_whole() {
    need!(can_change_machine_id());
    let fabric = Fabric::new();
    let (_dir, program) = with_machine_id(5);
    let files = Files::of("0.5");
    redate_flows(&files[0].data);
    let places = [1, 3].map(|number| (plug_as_recorded(&fabric, number), recorded_vtep(number), &[][..]));
    let mut cluster = Restored::start(files, &program, places);

    cluster.wait_same_output();
    let [first, from_backup] = &mut cluster.hosts;
    let containers = &cluster.containers[0];
    assert!(!first.log().contains("cannot re"), "{}", first.log());

    // All clients have met the backend `old`. Their hashes alone would send some to `new`, which refuses.
    let _servers = ["old", "task"].map(|name| containers.get(name).bind(|| TcpListener::bind("0.0.0.0:80")));
    let connect = |from: &Netns, to: &str| from.enter(|| TcpStream::connect_timeout(&to.parse().unwrap(), SHORT_WAIT));
    for client in (1..=8).map(|number| format!("c{number}")) {
        connect(containers.get(&client), "10.70.0.2:80").expect(&client);
    }

    // The service's target port is 81 by now.
    wait_until("the task is reached at its former target port", || connect(&from_backup.ns, "192.0.2.1:8081").is_ok());

    // Only the first host's entries have the settings of `kept`.
    wait_named(from_backup, "endpoint_orphaned", &["endpoint kept "]);
    let kept = Netns::new("kept");
    from_backup.ok(&format!("attach blue --netns {} --name kept", kept.name()));
    let shown: Value = serde_json::from_str(&from_backup.ok("endpoint inspect kept")).unwrap();
    assert_eq!(shown[0]["addresses"], json!(["10.70.0.30/24"]));
    assert_eq!(shown[0]["aliases"], json!(["held"]));
    assert_eq!(shown[0]["labels"], json!({ "tier": "data" }));
    assert_eq!(shown[0]["rate"], json!({ "out": 2_000_000, "in": 3_000_000 }));
    assert!(from_backup.ok("policy ls kept").contains("pypi.example:443"));

    // Without the first host, only the spare VNIs and subnets are left.
    first.terminate();
    from_backup.ok("network create spare");
}

/// Without daemons, because the report's author withdraws it as soon as it runs again.
#[test]
fn a_report_of_0_5_about_another_cluster_is_read() {
    let first = Files::of("0.5").remove(0);
    let report = entries(&database(&first.data)).into_values().find_map(|entry| match (entry.key, entry.body) {
        (EntryKey::Extension(key), Some(EntryBody::Extension(bytes))) if key.kind == OtherClusterReport::KIND => {
            Some(bytes)
        }
        _ => None,
    });

    let report: OtherClusterReport = postcard::from_bytes(&report.unwrap()).unwrap();
    assert_eq!(report.control, (recorded_vtep(4), 7946).into());
}

/// Starts a stopped container again, as containerd does. `id` is the engine's id for it.
fn start_with_cni(host: &Host, name: &str, id: &str, network: &str) -> Netns {
    let container = Netns::new(name);
    let netns = container.path().display().to_string();
    let arguments = format!("K8S_POD_NAME={name}");
    let variables = [
        ("CNI_COMMAND", "ADD"),
        ("CNI_CONTAINERID", id),
        ("CNI_NETNS", &netns),
        ("CNI_IFNAME", "eth0"),
        ("CNI_ARGS", &arguments),
    ];
    let config = json!({
        "cniVersion": "1.0.0", "name": network, "type": "vxmesh-cni", "network": network, "socket": host.socket(),
    });
    plugins::call("vxmesh-cni", &[], &variables, &config);
    container
}

/// The state of 0.6 has a host that is root again after `--user nobody`. It has equal edits of one rule, an IPv6 subnet
/// from a range that it does not own, and the rules of a stopped container on both networks that this has left.
#[test]
fn a_host_of_0_6_goes_on_whole() {
    need!(can_change_machine_id());
    let fabric = Fabric::new();
    let (_dir, program) = with_machine_id(6);
    let place = (plug_as_recorded(&fabric, 2), recorded_vtep(2), &[][..]);
    let cluster = Restored::start(Files::of("0.6"), &program, [place]);

    cluster.wait_same_output();
    let [host] = &cluster.hosts;
    assert!(!host.log().contains("cannot re"), "{}", host.log());

    // The container had already left `green` when one of its rules was removed.
    let _job = start_with_cni(host, "job", &"d0".repeat(32), "green");
    let rules = host.ok("policy ls container:job");
    assert!(rules.contains("parked.example:443") && !rules.contains("dropped.example"), "{rules}");
}

/// The file has a preset, a wildcard and comments, and the two targets that 0.6 has learned.
#[test]
fn an_allow_file_of_0_6_opens_what_it_has_learned() {
    need!(root());
    need!(tool("bash"));
    let files = Files::of("0.6").remove(0);
    let allow_file = files.data.with_file_name("allow.txt");
    let fabric = Fabric::new();
    let [host, outside] = [2, 250].map(|number| plug_as_recorded(&fabric, number));
    let listen = |(ns, port): (&Netns, u16)| ns.bind(|| TcpListener::bind(("0.0.0.0", port)));
    let _servers = [(&host, 8000), (&outside, 8000), (&outside, 8001)].map(listen);

    let script = "for to in 127.0.0.1/8000 192.0.2.250/800{0,1}; do true </dev/tcp/$to && echo $to; done";
    let mut run = Command::new(binary());
    run.args(["run", "--allow-file"]).arg(allow_file).args(["--", "bash", "-c", script]);
    let output = host.enter(|| Output::of(&mut run));

    assert_eq!(output.out.trim(), "127.0.0.1/8000\n192.0.2.250/8000", "{output:?}");
}

/// The state of 0.7 has a host that ran with `--user nobody` and a `vxmesh.toml`. It has the tables `served_services`
/// and `parked_rules`, and a network that dockerd is still creating.
#[test]
fn a_host_of_0_7_goes_on_whole() {
    need!(can_change_machine_id());
    let fabric = Fabric::new();
    let (_dir, program) = with_machine_id(7);
    let files = Files::of("0.7");
    let config = files[0].data.with_file_name("vxmesh.toml");
    let arguments = ["--config", config.to_str().unwrap()];
    let cluster = Restored::start(files, &program, [(plug_as_recorded(&fabric, 2), recorded_vtep(2), &arguments)]);

    cluster.wait_same_output();
    let [host] = &cluster.hosts;
    assert!(!host.log().contains("cannot re"), "{}", host.log());
    assert!(host.ns.run("ss -Hltn").contains("192.0.2.2:7947"), "the file sets the gossip port");

    // Neither service has a backend, but `lost` has had one.
    let metrics = host.metrics();
    for (name, down) in [("lost", 1), ("fresh", 0)] {
        assert!(metrics.contains(&format!("service_down{{service=\"{name}\"}} {down}")), "{name}: {metrics}");
    }

    // The rules of `job` are only in the table, and those of `both` on another network. Those of `back` were removed.
    for name in ["job", "both", "back"] {
        let _container = start_with_cni(host, name, &sha256(name), "blue");
        let rules = host.ok(&format!("policy ls container:{name} --format json"));
        let recorded_rules = cluster.files[0].text(&format!("rules-{name}.json"));
        assert_eq!(rules_without_ids(&rules), rules_without_ids(&recorded_rules), "{name}");
    }
}

/// Parses the JSON of `policy ls`. Each endpoint of a container has a copy of its rules, with other ids.
fn rules_without_ids(list: &str) -> BTreeSet<String> {
    let rules: Vec<Value> = serde_json::from_str(list).unwrap();
    let fields = ["subject", "action", "direction", "target", "dry_run"];
    rules.iter().map(|rule| fields.map(|field| rule[field].to_string()).join(" ")).collect()
}

/// The file has an `ignore` line with port 8001, and below it port 8000, which 0.7 has learned.
#[test]
fn an_allow_file_of_0_7_ignores_a_refusal_without_opening_its_target() {
    need!(root());
    need!(tool("bash"));
    let files = Files::of("0.7").remove(0);
    let allow_file = files.data.with_file_name("allow.txt");
    let fabric = Fabric::new();
    let [host, outside] = [2, 250].map(|number| plug_as_recorded(&fabric, number));
    let _servers = [8000, 8001].map(|port| outside.bind(|| TcpListener::bind(("0.0.0.0", port))));

    let script = "for port in 8001 8000; do true </dev/tcp/192.0.2.250/$port && echo $port; done";
    let mut run = Command::new(binary());
    run.args(["run", "--fail-on-refusal", "--allow-file"]).arg(allow_file).args(["--", "bash", "-c", script]);
    let output = host.enter(|| Output::of(&mut run));

    assert!(output.ok(), "{output:?}");
    assert_eq!(output.out.trim(), "8000", "{output:?}");
}

/// States that today's daemon does not write itself. Each test edits the state of a stopped host.
mod long {
    use support::cluster::container;

    use super::*;

    /// A state of 0.1 can have such names.
    #[test]
    #[ignore = "tests/long runs it"]
    fn names_that_differ_only_in_case_stay_and_are_a_problem() {
        need!(root());
        let fabric = Fabric::new();
        let mut host = fabric.host(1);
        host.ok("network create red --subnet 10.1.0.0/24");
        let _containers = ["cap", "other"].map(|name| {
            let container = Netns::new("box");
            host.ok(&format!("attach red --netns {} --name {name}", container.name()));
            container
        });

        host.terminate();
        rename_endpoint(&database(&host.data_dir()), "other", "CAP");
        host.restart();

        wait_named(&host, "endpoint_namesakes", &["network red "]);
        assert_eq!(host.endpoints().len(), 2);
    }

    fn rename_endpoint(database: &Database, from: &str, to: &str) {
        let author = identity(database);
        let write = database.begin_write().unwrap();
        let mut table = write.open_table(ENTRIES).unwrap();

        let renamed = table.iter().unwrap().find_map(|row| {
            let (key, value) = row.unwrap();
            let mut entry: SignedEntry = postcard::from_bytes(value.value()).unwrap();
            match &mut entry.body {
                Some(EntryBody::Endpoint(endpoint)) if endpoint.name == from => endpoint.name = to.to_owned(),
                _ => return None,
            }
            Some((key.value().to_vec(), author.sign_entry(entry.key, entry.version, entry.body)))
        });
        let (key, entry) = renamed.unwrap();
        table.insert(key.as_slice(), postcard::to_vec(&entry).unwrap().as_slice()).unwrap();

        drop(table);
        write.commit().unwrap();
    }

    /// Versions up to 0.6 leave the table `served_services` as they find it, so their states may have an outdated one.
    #[test]
    #[ignore = "tests/long runs it"]
    fn an_outdated_list_of_served_services_is_corrected() {
        need!(root());
        let fabric = Fabric::new();
        let mut host = fabric.host(1);
        host.ok("network create red --subnet 10.1.0.0/24");
        let create_with_backend = |host: &Host, name: &str| {
            host.ok(&format!("service create {name} --network red"));
            container(host, "red", &format!("--service {name}"))
        };
        for name in ["emptied", "recreated"] {
            let backend = create_with_backend(&host, name);
            // A scrape makes the daemon look at its services at once.
            host.metrics();
            host.ok(&format!("detach {}", backend.name()));
        }
        host.terminate();
        let outdated = records(&database(&host.data_dir()), "served_services");

        host.restart();
        host.ok("service rm recreated");
        host.ok("service create recreated --network red");
        let lost_in_reboot = create_with_backend(&host, "rebooted");
        host.kill_9_with_holder();
        drop(lost_in_reboot);
        replace_records(&database(&host.data_dir()), "served_services", outdated);
        host.restart();

        wait_until("the endpoint is released", || host.endpoints().is_empty());
        let metrics = host.metrics();
        for (name, down) in [("emptied", 1), ("rebooted", 1), ("recreated", 0)] {
            assert!(metrics.contains(&format!("service_down{{service=\"{name}\"}} {down}")), "{name}: {metrics}");
        }

        host.ok("service rm emptied");
        host.metrics();
        host.terminate();
        let rows = records(&database(&host.data_dir()), "served_services");
        assert_eq!(rows.len(), 1, "removed services leave no rows: {rows:?}");
    }
}
