//! Today's daemons start on the states of released versions, and nothing is missing.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::net::if_::if_nametoindex;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use serde_json::{Value, json};
use tempfile::TempDir;
use vxmesh::core::cluster::entry::{EntryKey, SignedEntry};
use vxmesh::core::cluster::replica::Replica;
use vxmesh::core::cluster::secret::identity::NodeIdentity;

use crate::tables::{LIVE, compare};
use crate::{RELEASED, recorded};
use support::fabric::Fabric;
use support::host::Host;
use support::lab::wait_members;
use support::netns::{Netns, Output};
use support::{CONVERGENCE_WAIT, holds_within, root, wait_until};

/// The hosts that `tests/released/record` leaves, in the order of their addresses.
const HOSTS: [&str; 2] = ["north", "south"];
/// A followed container that did not run when the state was recorded, and its address.
const AWAY: (&str, &str) = ("away", "10.72.0.99");
type Records<'a> = TableDefinition<'a, &'static str, &'static [u8]>;

/// The unpacked files of a recorded cluster.
struct Files(TempDir);

impl Files {
    fn of(version: &str) -> Files {
        let dir = tempfile::Builder::new().prefix("vxmesh-released-").tempdir().unwrap();
        let mut tar = Command::new("tar");
        tar.args(["--extract", "--gzip", "--no-same-owner", "--file"]);
        tar.arg(recorded(version, "state.tar.gz")).arg("--directory").arg(dir.path());
        let output = Output::of(&mut tar);
        assert!(output.ok(), "{}", output.err);
        Files(dir)
    }

    fn data(&self, host: &str) -> PathBuf {
        self.0.path().join(host).join("data")
    }

    fn text(&self, host: &str, file: &str) -> String {
        fs::read_to_string(self.0.path().join(host).join(file)).unwrap()
    }

    /// Returns what a command of the released program printed on this host.
    fn list(&self, host: &str, what: &str) -> Value {
        serde_json::from_str(&self.text(host, &format!("{what}.json"))).unwrap()
    }
}

fn database(data: &Path) -> Database {
    Database::open(data.join("state.redb")).unwrap()
}

/// Returns a table of JSON records.
fn records(database: &Database, table: &str) -> Vec<(String, Value)> {
    let table = database.begin_read().unwrap().open_table(Records::new(table)).unwrap();
    let record = |(key, value): (redb::AccessGuard<'_, &str>, redb::AccessGuard<'_, &[u8]>)| {
        (key.value().to_owned(), serde_json::from_slice(value.value()).unwrap())
    };
    table.iter().unwrap().map(|row| record(row.unwrap())).collect()
}

/// The entries that no list shows, such as ranges and votes, must be there too.
#[test]
fn no_rule_refuses_a_recorded_entry() {
    for (version, host) in RELEASED.iter().flat_map(|v| HOSTS.map(|host| (v, host))) {
        let database = database(&Files::of(version).data(host));
        let entries = TableDefinition::<&[u8], &[u8]>::new("entries");
        let table = database.begin_read().unwrap().open_table(entries).unwrap();
        let decoded = table.iter().unwrap().map(|row| {
            let (_, value) = row.unwrap();
            let entry: SignedEntry = postcard::from_bytes(value.value()).unwrap();
            (entry.key, entry)
        });
        let entries: BTreeMap<EntryKey, SignedEntry> = decoded.collect();
        assert!(entries.len() > 20, "{version} {host}: only {} entries", entries.len());

        let seed = records(&database, "node")[0].1["seed"].clone();
        let seed: [u8; 32] = serde_json::from_value(seed).unwrap();
        let mut replica = Replica::new(NodeIdentity::from_seed(&seed));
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
    fn restore(files: &Files, host: &str, ns: &Netns) -> Containers {
        let database = database(&files.data(host));
        let mut containers = BTreeMap::new();
        for (_, record) in ["attachments", "followed"].iter().flat_map(|t| records(&database, t)) {
            let sandbox = record.pointer("/1/sandbox").or(record.pointer("/1/request/sandbox"));
            if let Some(name) = sandbox.and_then(|sandbox| sandbox["netns"].as_str()) {
                let label = name.trim_start_matches("rec-");
                containers.entry(name.to_owned()).or_insert_with(|| Netns::new(label));
            }
        }
        let containers = Containers(containers);
        let write = database.begin_write().unwrap();
        for table in ["attachments", "followed", "resolv_confs"] {
            let old = records(&database, table);
            write.delete_table(Records::new(table)).unwrap();
            let mut new = write.open_table(Records::new(table)).unwrap();
            for (key, mut record) in old {
                record = serde_json::from_str(&containers.rename(&record.to_string())).unwrap();
                if table == "attachments" {
                    containers.plug_in(&mut record, ns, &files.list(host, "endpoint"));
                }
                let bytes = serde_json::to_vec(&record).unwrap();
                new.insert(containers.rename(&key).as_str(), bytes.as_slice()).unwrap();
            }
        }
        write.commit().unwrap();
        containers
    }

    /// Writes today's names of namespaces into a text.
    fn rename(&self, text: &str) -> String {
        self.0.iter().fold(text.to_owned(), |text, (old, new)| text.replace(old, new.name()))
    }

    fn get(&self, name: &str) -> &Netns {
        &self.0[&format!("rec-{name}")]
    }

    /// Makes the interface of an attachment, as the daemon left it, and notes its namespace and index.
    fn plug_in(&self, record: &mut Value, host: &Netns, endpoints: &Value) {
        let id = record[0].as_str().unwrap().to_owned();
        let endpoint = endpoints.as_array().unwrap().iter().find(|e| e["id"] == id.as_str());
        let endpoint = endpoint.expect("the host has listed all its endpoints");
        let attachment = &mut record[1];
        let named = attachment["sandbox"]["netns"].as_str();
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

/// Returns the differences between what a host printed then and prints now.
fn differences(files: &Files, containers: &Containers, name: &str, host: &Host) -> Vec<String> {
    let mut differences = Vec::new();
    for what in ["network", "endpoint", "service", "node", "vtep"] {
        let then = containers.rename(&files.list(name, what).to_string());
        let of = if what == "vtep" { "blue" } else { "" };
        let now = host.ok(&format!("{what} ls {of} --format json"));
        let [then, now] = [then, now].map(|text| serde_json::from_str(&text).unwrap());
        compare(&format!("{name}: {what}"), &then, &now, LIVE, &mut differences);
    }
    differences
}

#[test]
fn a_recorded_cluster_goes_on_whole() {
    need!(root());
    for version in RELEASED {
        let files = Files::of(version);
        let fabric = Fabric::new();
        let places = [1, 2].map(|number| fabric.plug(number));
        let [north, south] = [0, 1].map(|i| Containers::restore(&files, HOSTS[i], &places[i]));
        // This container starts later.
        let away = north.get(AWAY.0).name();
        places[0].run(&format!("ip netns del {away}"));

        let start = |(i, ns): (usize, Netns)| {
            let data = files.data(HOSTS[i]);
            Host::start_on(ns, Fabric::vtep(i as u8 + 1), &["--name", HOSTS[i]], Some(&data))
        };
        let hosts: Vec<Host> = std::thread::scope(|scope| {
            let starts = places.into_iter().enumerate().map(|place| scope.spawn(move || start(place)));
            let starts: Vec<_> = starts.collect();
            starts.into_iter().map(|host| host.join().unwrap()).collect()
        });
        wait_members(&[&hosts[0], &hosts[1]]);
        for ((name, host), containers) in HOSTS.iter().zip(&hosts).zip([&north, &south]) {
            let mut found = Vec::new();
            let same = holds_within(CONVERGENCE_WAIT, || {
                found = differences(&files, containers, name, host);
                found.is_empty()
            });
            assert!(same, "{version}: {found:#?}\n{}", host.log());
            assert_eq!(host.token(), files.text(name, "token").trim());
        }

        // On a plain network and on an encrypted one.
        for (from, to) in [("web", "db"), ("cache", "seed")] {
            north.get(from).ping(hosts[1].endpoint(to).addresses[0].addr());
        }
        hosts[0].ns.run(&format!("ip netns add {away}"));
        wait_until("the followed container has its endpoint again", || {
            let back = hosts[0].endpoints().into_iter().find(|e| e.name == AWAY.0);
            back.is_some_and(|e| e.addresses[0].addr().to_string() == AWAY.1)
        });
    }
}
