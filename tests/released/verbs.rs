//! The command line of one version at a daemon of the other, as during an upgrade.

use std::collections::BTreeSet;
use std::path::Path;

use clap::CommandFactory;
use serde_json::Value;

use crate::{host_of, released};
use support::cluster::wait_down;
use support::fabric::Fabric;
use support::host::{Host, binary};
use support::lab::{wait_members, wait_network};
use support::netns::Netns;
use support::wait_until;

/// Verbs that ask no daemon, need a container engine, or run until they are interrupted.
const ELSEWHERE: &[&str] = &[
    "bench",
    "capture",
    "completion",
    "daemon",
    "demo",
    "doctor",
    "install cni",
    "install docker",
    "install podman",
    "install wireshark",
    "uninstall cni",
    "uninstall docker",
    "uninstall podman",
    "uninstall wireshark",
    "run",
    "tap-socket",
    "ui",
];

/// Verbs that the last release lacks.
const UNRELEASED: &[&str] = &["endpoint drain", "endpoint undrain"];

/// A host whose commands come from another version than its daemon, and two more such hosts.
struct Talk {
    host: Host,
    other: Host,
    /// This host is removed at the end.
    lost: Host,
    /// The verbs that were used.
    used: BTreeSet<String>,
    _fabric: Fabric,
}

impl Talk {
    fn new(command_line: &Path, daemon: &Path) -> Talk {
        let fabric = Fabric::new();
        let [host, other, lost] = [1, 2, 3].map(|number| {
            let mut host = host_of(daemon, &fabric, number);
            host.program = command_line.to_owned();
            host
        });
        Talk { host, other, lost, used: BTreeSet::new(), _fabric: fabric }
    }

    /// Runs a command, which must succeed.
    fn run(&mut self, verb: &str, rest: &str) -> String {
        self.used.insert(verb.to_owned());
        // `vxmesh ping` also sends packets itself, from the host.
        self.host.ns.enter(|| self.host.ok(&format!("{verb} {rest}")))
    }

    /// Runs a command for people, and again for JSON.
    fn json(&mut self, verb: &str, rest: &str) -> Value {
        self.run(verb, rest);
        let text = self.run(verb, &format!("{rest} --format json"));
        serde_json::from_str(&text).unwrap_or_else(|e| panic!("{verb} {rest}: {e}: {text}"))
    }

    fn set_up(&mut self) {
        self.run("cluster init", "--default-addr-pool 10.32.0.0/12 --default-addr-pool-mask-length 26");
        for newcomer in [&self.other, &self.lost] {
            newcomer.join(&self.host);
        }
        wait_members(&[&self.host, &self.other, &self.lost]);
        assert!(self.run("cluster token", "").contains("vxmesh-1-"));
        self.run("cluster token", "--rotate");
        self.run("cluster rotate-key", "");
    }

    fn networks(&mut self) {
        self.run("network create", "plain");
        self.run(
            "network create",
            "red --subnet 10.1.0.0/24 --subnet fd01::/64 --gateway 10.1.0.254 --ip-range 10.1.0.64/26 \
             --vni 7000 --mtu 1300 --opt encrypted --opt multicast=true --label team=shop",
        );
        self.run("network create", "inner --internal");
        wait_network("red", &[&self.other]);
        assert_eq!(self.json("network ls", "").as_array().unwrap().len(), 3);
        assert_eq!(self.json("network inspect", "red")[0]["Labels"]["team"], "shop");
        self.run("network update", "plain --label team=shop");
        self.run("vtep add", "plain 10.99.0.77");
        assert_eq!(self.json("vtep ls", "plain")[0], "10.99.0.77");
        self.run("vtep rm", "plain 10.99.0.77");
    }

    fn services(&mut self) {
        self.run(
            "service create",
            "shop --network red --endpoint-mode vip --scheduler maglev --affinity client-ip:60 \
             --health tcp:80,interval=1s,timeout=1s,retries=2 --drain 0 --alias store --publish 8080:80 \
             --publish mode=host,published=8081,target=81 --publish 10.99.0.1:8082:82/udp",
        );
        self.run(
            "service update",
            "shop --network-add plain --scheduler least-conn --affinity none \
             --health none --drain 1 --alias-add more --alias-rm store --publish-add 8083:83 --publish-rm 81",
        );
        self.run("service create", "names --network plain --endpoint-mode dnsrr");
        self.run("service update", "names --endpoint-mode vip");
        let shop = &self.json("service inspect", "shop")[0];
        assert_eq!((&shop["drain"], &shop["aliases"]), (&1.into(), &vec!["more"].into()));
        assert_eq!(self.json("service ls", "").as_array().unwrap().len(), 2);
    }

    /// Returns the containers, which must exist until the end.
    fn endpoints(&mut self) -> [Netns; 2] {
        let boxes = ["one", "two"].map(Netns::new);
        let [one, two] = boxes.each_ref().map(|ns| ns.name().to_owned());
        self.run(
            "attach",
            &format!(
                "red --netns {one} --name one --ifname net0 --ip 10.1.0.99 --mac 02:42:00:00:00:01 \
                 --alias www --service shop --weight 2 --publish 8090:90 --follow"
            ),
        );
        self.run("attach", "plain --tap vm0 --guest-ip 10.0.0.9 --guest-mac 02:42:00:00:00:02");
        self.run("service update", "shop --weight one=5");
        wait_until("the other host knows the network", || {
            self.other.try_line(&format!("attach red --netns {two} --name two")).ok()
        });
        boxes[0].ping(self.other.endpoint("two").addresses[0].addr());
        let one = &self.json("endpoint inspect", "one")[0];
        assert_eq!((&one["service"]["weight"], &one["mac"]), (&5.into(), &"02:42:00:00:00:01".into()));
        let second_network = format!("inner {}", boxes[0].name());
        self.run("network connect", &second_network);
        self.run("network disconnect", &second_network);
        self.run("service ps", "shop");
        self.run("policy allow", "one any");
        self.run("policy deny", "one any:25");
        self.run("policy ls", "");
        self.run("policy check", "one two:80");
        self.run("policy suggest", "one");
        self.run("policy presets", "");
        self.run("policy rm", "one --all");
        assert_eq!(self.json("endpoint ls", "").as_array().unwrap().len(), 3);
        boxes
    }

    fn look(&mut self) {
        let other = self.other.ns.name().to_owned();
        assert_eq!(self.json("node ls", "").as_array().unwrap().len(), 3);
        assert_eq!(self.json("node inspect", &other)[0]["name"], other.as_str());
        assert_eq!(self.json("cluster inspect", "")["nodes"].as_array().unwrap().len(), 3);
        assert_eq!(self.json("status", "")["networks"], 3);
        self.run("status", "--all");
        self.run("version", "");
        self.run("cluster invite", &self.other.vtep.to_string());
        self.run("export", "");
        let manifest = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&manifest, "[networks.plain]").unwrap();
        self.run("apply", &format!("-f {}", manifest.path().display()));
        self.run("report", "--output /dev/null");
        self.run("node drain", "--drain 0");
        self.run("node update", "--availability active");
        assert!(self.run("events", "").contains("two"), "an event of the other host");
        self.run("flows", "");
        self.run("top", "");
        self.run("explain", "one two");
        self.run("ping", &other);
        self.run("ping", "two");
        self.run("network verify", "red");
    }

    fn clean_up(&mut self) {
        // The other host's endpoint, too.
        self.run("detach", "two --drain 0");
        self.run("detach", "--all --drain 0");
        self.run("service rm", "shop names");
        self.run("network rm", "red");
        self.run("network prune", "");
        assert_eq!(self.host.networks(), []);
    }

    fn members(&mut self) {
        self.lost.kill_9();
        let remove = format!("node rm {}", self.lost.ns.name());
        wait_until("the lost host can be removed", || self.host.try_line(&remove).ok());
        self.other.ok("cluster leave");
        self.other.join(&self.host);
        wait_members(&[&self.host, &self.other]);
        self.other.kill_9();
        wait_down(&self.host, &self.other);
        self.run("cluster recover", "");
        wait_members(&[&self.host]);
        self.used.extend(["cluster join", "cluster leave", "node rm"].map(str::to_owned));
    }
}

/// Returns all verbs that users see.
fn verbs(command: &clap::Command, above: &str, all: &mut BTreeSet<String>) {
    for verb in command.get_subcommands().filter(|verb| !verb.is_hide_set()) {
        let name = format!("{above} {}", verb.get_name());
        match verb.has_subcommands() {
            true => verbs(verb, &name, all),
            false => drop(all.insert(name.trim().to_owned())),
        }
    }
}

fn every_verb_works(command_line: &Path, daemon: &Path) {
    let mut talk = Talk::new(command_line, daemon);
    talk.set_up();
    talk.networks();
    talk.services();
    let boxes = talk.endpoints();
    talk.look();
    talk.clean_up();
    drop(boxes);
    talk.members();
    let mut all = BTreeSet::new();
    verbs(&vxmesh::cli::Cli::command(), "", &mut all);
    let unused = all.iter().filter(|verb| !talk.used.contains(*verb) && !UNRELEASED.contains(&verb.as_str()));
    let unused: Vec<_> = unused.filter(|verb| !ELSEWHERE.contains(&verb.as_str())).collect();
    assert!(unused.is_empty(), "use these here, too: {unused:?}");
}

#[test]
fn a_released_command_line_works_at_a_daemon_of_today() {
    let released = released!();
    every_verb_works(&released, binary().as_ref());
}

#[test]
fn todays_command_line_works_at_a_released_daemon() {
    let released = released!();
    every_verb_works(binary().as_ref(), &released);
}
