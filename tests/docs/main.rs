//! Runs the commands of README.md and of all pages in docs/, as a reader pastes them.
//!
//! | fence | what happens to the block |
//! | --- | --- |
//! | `sh` | runs on `host-a` |
//! | `sh host-b` | runs on `host-b` |
//! | `sh retry` | runs on `host-a` again and again, until it succeeds with the `text` after it |
//! | `sh fails`, `sh fails 6` | the same, until it ends with status 1, or with curl's 6 for an unknown name |
//! | `sh engine`, `ini engine` | `tests/engines/pages/` uses the block |
//! | `sh not-run` | does not run; [`NOT_RUN`] counts these blocks |
//! | `ini`, `json`, `plain`, `powershell` | does not run |
//! | `yaml` | `tests/namespaces/monitoring/metrics.rs` checks the one for Prometheus, and [`joining`] that for cloud-init |
//! | `text` | must be in the output of the commands before it |
//!
//! Each page has two hosts of its own. Those in [`OWN_TEST`] start with bare hosts, or as their
//! test says; the other pages continue the first section of the guide. A shell function stands in for `systemctl`.
//!
//! [`profiles`] runs the guide's service once more, on hosts with the traits of real ones.
//! `reference` generates pages of docs/reference/, and [`links`] follows all links.
//! [`commands`] parses the commands that pages and messages quote.

#![allow(clippy::unwrap_used, reason = "what a test cannot have it should stop at")]

#[macro_use]
extern crate support;

mod backup;
mod commands;
mod files;
mod joining;
mod links;
mod output;
mod profiles;
mod reference;

use std::path::Path;

use clap::CommandFactory;
use support::docs::host::Hosts;
use support::docs::page::{Block, Kind, Page};
use support::{SHORT_WAIT, daemons, holds_within};
use vxmesh::cli::Cli;

support::ignore_without_root!();

/// How many blocks of each page cannot run in a test. Count a new one here.
const NOT_RUN: &[(&str, usize)] = &[
    // The build and the installation, and an excerpt that tests/demo.rs checks.
    ("README.md", 3),
    // The comparison with Docker's overlay, which `tests/machine/run compare` checks.
    ("docs/engines/docker-migration.md", 1),
    // A part of a stack file. tests/engines/ports deploys one like it.
    ("docs/engines/docker.md", 1),
    // Docker's settings as a file, and a label. tests/engines has both.
    ("docs/engines/microvm.md", 2),
    // Firecracker needs KVM.
    ("docs/engines/vms.md", 1),
    // A line of `--log`, an allow file, and a job for GitHub Actions.
    ("docs/features/run.md", 3),
    ("docs/internals/simulation.md", 2),
    // A unit, and cloud-init's user data.
    ("docs/operate/automatic-joining.md", 2),
    ("docs/operate/cluster.md", 1),
    ("docs/operate/monitoring.md", 1),
    ("docs/operate/platforms.md", 3),
    ("docs/operate/upgrades.md", 2),
    ("docs/reference/api.md", 2),
    // The diagram.
    ("docs/start/concepts.md", 1),
    // The build of the packages, ufw and firewalld.
    ("docs/start/install.md", 5),
];

const OWN_TEST: [&str; 9] = [
    "README.md",
    "docs/start/guide.md",
    // In tests/packages.
    "docs/start/install.md",
    "docs/start/lab.md",
    "docs/features/nat-traversal.md",
    "docs/features/run.md",
    "docs/operate/automatic-joining.md",
    "docs/operate/cluster.md",
    "docs/operate/troubleshooting.md",
];

fn can_run() -> Result<(), String> {
    support::root()?;
    ["unshare", "nsenter", "curl", "dig", "python3"].into_iter().try_for_each(support::tool)
}

/// Returns README.md and the hand-written pages in docs/.
fn pages() -> Vec<Page> {
    let mut names = files::manual();
    names.retain(|name| !files::is_generated(name));
    names.insert(0, "README.md".to_owned());
    names.iter().map(|name| page(name)).collect()
}

fn page(name: &str) -> Page {
    Page::read(Path::new(support::ROOT), name)
}

/// Where the reader pastes the token, the test reads it from the file `token`.
fn with_pasted_token(name: &str) -> Page {
    let mut page = page(name);
    for block in &mut page.blocks {
        block.text = block.text.replace("--token - ", "<token --token - ");
    }
    page
}

fn block_with<'a>(page: &'a Page, words: &str) -> &'a Block {
    page.blocks.iter().find(|block| block.text.contains(words)).unwrap()
}

#[test]
fn blocks_that_do_not_run_are_counted() {
    let not_run = |page: &Page| page.blocks.iter().filter(|b| b.kind == Kind::NotRun).count();
    let found: Vec<(String, usize)> =
        pages().iter().map(|page| (page.name.clone(), not_run(page))).filter(|(_, n)| *n > 0).collect();
    let counted: Vec<(String, usize)> = NOT_RUN.iter().map(|(name, n)| ((*name).to_owned(), *n)).collect();
    assert_eq!(found, counted, "let the new block run, or count it in NOT_RUN");
}

#[test]
fn the_lab_runs_and_leaves_nothing() {
    need!(can_run());
    daemons::record_root();
    let mut hosts = Hosts::new();
    let before = hosts.inventory();
    hosts.follow(&page("docs/start/lab.md"), |_| true);
    // Killed processes need a moment to end.
    let is_clean = holds_within(SHORT_WAIT, || hosts.left(&before).is_empty());
    assert!(is_clean, "the page leaves {:?}", hosts.left(&before));
}

#[test]
fn the_guides_service_runs_in_the_lab() {
    need!(can_run());
    let mut hosts = Hosts::new();
    hosts.follow(&page("docs/start/lab.md"), |block| block.section <= 2);
    // As in a terminal, `kill` ends a whole job. Retried blocks run in a shell of their own.
    hosts.prepare(0, "set -m; export -f on-a");

    let mut guide = page("docs/start/guide.md");
    for block in guide.blocks.iter_mut().filter(|block| block.kind != Kind::Output) {
        let on_host = if block.kind == Kind::Commands(1) { "on-b " } else { "on-a " };
        block.text = block.text.replace("vxmesh ", on_host).replace("\ncurl", "\nip netns exec host-a curl");
        if block.kind == Kind::Commands(1) {
            block.kind = Kind::Commands(0);
        }
    }
    let service = block_with(&guide, "service create").section;
    hosts.follow(&guide, |block| block.section >= service);
}

/// The later sections need Docker, so `tests/engines/pages` follows them.
#[test]
fn the_readmes_allowlist_works_without_a_daemon() {
    need!(can_run());
    Hosts::new().follow(&page("README.md"), |block| block.section <= 1);
}

#[test]
fn the_readmes_speeds_are_those_of_the_reference() {
    let reference = files::read("docs/reference/performance.md");
    let readme = files::read("README.md");
    let (_, section) = readme.split_once("## Performance\n\n").unwrap();
    let rows: Vec<&str> = section.lines().take_while(|line| line.starts_with('|')).skip(2).collect();
    assert!((1..=5).contains(&rows.len()), "{rows:#?}");

    for row in rows {
        let cells: Vec<&str> = row.split('|').map(|cell| cell.split(',').next().unwrap().trim()).collect();
        let [_, _, own, other, ratio, _] = cells[..] else { panic!("{row}") };
        for figure in [own, other] {
            assert!(reference.contains(&format!("| {figure} |")), "performance.md does not have {figure}");
        }
        let quotient = own.parse::<f64>().unwrap() / other.parse::<f64>().unwrap();
        assert_eq!(format!("{quotient:.2}"), ratio, "{row}");
    }
}

#[test]
fn the_readme_and_the_help_give_the_demo_the_same_time() {
    let readme = files::read("README.md");
    let (before, _) = readme.split_once(" seconds to run").unwrap();
    let seconds = before.rsplit(' ').next().unwrap();

    let help = Cli::command().find_subcommand("demo").unwrap().get_about().unwrap().to_string();
    assert!(help.contains(&format!(" {seconds}-second ")), "{help}");
}

/// Makes `host-a` a server at 203.0.113.7, and puts `host-b` at 192.168.1.2 behind a router at 203.0.113.8.
fn server_and_home(router_rules: &str) -> Hosts {
    let mut hosts = Hosts::new();
    let server = "ip address flush dev eth0
        ip address add 203.0.113.7/24 dev eth0
        ip route add default via 203.0.113.8
        systemctl start vxmesh";
    hosts.prepare(0, server);
    let home = "ip netns add router
        ip link set eth0 netns router
        ip link add eth0 type veth peer name lan netns router
        ip -n router address add 203.0.113.8/24 dev eth0
        ip -n router address add 192.168.1.1/24 dev lan
        ip -n router link set eth0 up
        ip -n router link set lan up
        ip netns exec router sh -c 'echo 1 >/proc/sys/net/ipv4/ip_forward'
        ip address add 192.168.1.2/24 dev eth0
        ip link set eth0 up
        ip route add default via 192.168.1.1";
    hosts.prepare(1, home);
    let masquerade = "chain outwards { type nat hook postrouting priority 100; oifname eth0 masquerade; }";
    hosts.prepare(1, &format!("ip netns exec router nft 'table ip nat {{\n{masquerade}\n{router_rules}\n}}'"));
    hosts
}

#[test]
fn hosts_behind_nat_join_the_server() {
    need!(can_run().and_then(|()| support::tool("nft")));
    let page = with_pasted_token("docs/features/nat-traversal.md");
    let mut hosts = server_and_home("");
    hosts.prepare(0, "vxmesh cluster token --quiet >token");
    hosts.follow(&page, |block| block.section <= 1);
}

#[test]
fn a_laptop_behind_nat_is_away_while_it_sleeps() {
    need!(can_run().and_then(|()| support::tool("nft")));
    let page = with_pasted_token("docs/features/nat-traversal.md");
    let laptop = block_with(&page, "intermittent");
    let mut hosts = server_and_home("");
    hosts.prepare(0, "vxmesh cluster token --quiet >token");
    hosts.follow(&page, |block| block.line == laptop.line);

    // No command shows that the server has heard of the key, so the test awaits a later change of the laptop.
    hosts.prepare(1, "until vxmesh ping host-a; do sleep 0.1; done; vxmesh network create later");
    hosts.prepare(0, "until vxmesh network inspect later; do sleep 0.1; done");
    hosts.prepare(1, "systemctl stop vxmesh");
    hosts.follow(&page, |block| block.section == laptop.section && block.line > laptop.line);
}

#[test]
fn a_host_behind_nat_invites_a_server() {
    need!(can_run().and_then(|()| support::tool("nft")));
    let page = page("docs/features/nat-traversal.md");
    let invitation = block_with(&page, "cluster invite").section;
    let mut hosts = server_and_home("");
    hosts.prepare(1, "echo 'behind-nat = true' >>/etc/vxmesh/vxmesh.toml; systemctl start vxmesh");
    hosts.follow(&page, |block| block.section == invitation);
    hosts.prepare(0, "until vxmesh ping host-b; do sleep 0.1; done");
}

#[test]
fn a_host_with_forwarded_ports_joins_the_server() {
    need!(can_run().and_then(|()| support::tool("nft")));
    let page = with_pasted_token("docs/features/nat-traversal.md");
    let last = page.blocks.last().unwrap().section;

    let forward = "chain inwards { type nat hook prerouting priority -100; iifname eth0 dnat to 192.168.1.2; }";
    let mut hosts = server_and_home(forward);
    hosts.prepare(0, "vxmesh cluster token --quiet >token");
    hosts.follow(&page, |block| block.section == last);
    hosts.prepare(0, "until vxmesh ping host-b; do sleep 0.1; done");
}

mod long {
    use super::*;

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_host_with_only_tcp_443_joins_over_openvpn() {
        need!(can_run().and_then(|()| ["nft", "openssl", "openvpn"].into_iter().try_for_each(support::tool)));
        let mut page = with_pasted_token("docs/features/nat-traversal.md");
        let section = block_with(&page, "openssl req").section;
        page.blocks.retain(|block| block.section == section);
        let [key, server, client, join] = &page.blocks[..] else { panic!("{:?}", page.blocks) };
        let only_443 = "chain out { type filter hook forward priority 0; policy drop; \
            tcp dport 443 accept; tcp sport 443 accept; }";
        let mut hosts = server_and_home(only_443);

        for (host, role) in [(0, "server"), (1, "client")] {
            hosts.prepare(host, &format!("{} | cut -d = -f 2 >{role}.fingerprint", key.text.trim()));
        }
        for (host, block, role, peer) in [(0, server, "server", "client"), (1, client, "client", "server")] {
            // What the reader pastes, and what OpenVPN's unit does.
            let start = format!(
                "sed -i s/{}_FINGERPRINT/$(cat {peer}.fingerprint)/ /etc/openvpn/{role}/vxmesh.conf
                openvpn --daemon --log /var/log/openvpn --cd /etc/openvpn/{role} --config vxmesh.conf",
                peer.to_uppercase()
            );
            hosts.prepare(host, &block.text.replace(&format!("systemctl enable --now openvpn-{role}@vxmesh"), &start));
        }
        hosts.prepare(0, "vxmesh cluster token --quiet >token");
        hosts.prepare(1, "until ping -c 1 -w 1 10.8.0.1; do sleep 0.1; done");
        hosts.prepare(1, &join.text);

        hosts.prepare(0, "vxmesh network create app; ip netns add web; vxmesh attach app --netns web");
        hosts.prepare(1, "until vxmesh network inspect app; do sleep 0.1; done");
        hosts.prepare(1, "ip netns add client; vxmesh attach app --netns client");
        hosts.prepare(1, "until ip netns exec client ping -c 1 -w 1 -s 4000 web; do sleep 0.1; done");
        hosts.prepare(0, "until vxmesh status --cluster --check; do sleep 0.1; done");
    }
}

#[test]
fn a_dead_host_is_replaced_and_a_lost_quorum_recovered() {
    need!(can_run());
    let mut hosts = Hosts::new();
    hosts.follow(&page("docs/start/guide.md"), |block| block.section <= 1);
    // A removal needs a third voter.
    let third = "ip netns add host-c
        ip link add to-c type veth peer name eth0 netns host-c
        ip address add 198.51.100.1/24 dev to-c
        ip link set to-c up
        echo 1 >/proc/sys/net/ipv4/ip_forward
        ip -n host-c address add 198.51.100.3/24 dev eth0
        ip -n host-c link set eth0 up
        ip -n host-c route add default via 198.51.100.1
        setsid ip netns exec host-c vxmesh daemon --name host-c --data-dir /run/c --socket /run/c.sock &>/var/log/c &
        until vxmesh --socket /run/c.sock status; do sleep 0.1; done
        vxmesh cluster token --quiet | vxmesh --socket /run/c.sock cluster join --token - 192.0.2.1
        until [ $(vxmesh node ls --quiet --filter role=manager | wc -l) = 3 ]; do sleep 0.1; done";
    hosts.prepare(0, third);
    let page = with_pasted_token("docs/operate/cluster.md");
    let line_of = |words: &str| block_with(&page, words).line;
    let [removal, join, recovery] = ["node rm", "cluster join", "cluster recover"].map(line_of);
    // The host has its own PID namespace, so this finds only its own daemon.
    let die = "kill -9 $(pidof vxmesh)";

    hosts.follow(&page, |block| block.line < removal);
    hosts.prepare(1, die);
    hosts.follow(&page, |block| (removal..join).contains(&block.line));
    hosts.prepare(0, "vxmesh cluster token --quiet >token");
    hosts.prepare(1, "rm -r /var/lib/vxmesh\nsetsid vxmesh daemon 2>>/var/log/vxmesh.log &");
    hosts.prepare(1, "until vxmesh status; do sleep 0.1; done");
    hosts.follow(&page, |block| (join..recovery).contains(&block.line));
    hosts.prepare(0, "until vxmesh ping host-b; do sleep 0.1; done");

    hosts.prepare(1, die);
    hosts.prepare(0, "kill -9 $(ip netns pids host-c)");
    hosts.prepare(0, "until [ $(vxmesh node ls --quiet --filter state=up | wc -l) = 1 ]; do sleep 0.1; done");
    hosts.follow(&page, |block| block.line >= recovery);
}

#[test]
fn troubleshooting_finds_a_closed_data_port() {
    need!(can_run().and_then(|()| support::tool("nft")));
    let mut hosts = Hosts::new();
    hosts.follow(&page("docs/start/guide.md"), |block| block.section <= 1);
    hosts.prepare(0, "vxmesh network create blue --subnet 10.1.0.0/24");
    for (host, name) in [(0, "web"), (1, "db")] {
        hosts.prepare(host, &format!("ip netns add {name}; vxmesh attach blue --netns {name}"));
    }
    let chain = "chain input { type filter hook input priority 0; udp dport 4789 drop; }";
    hosts.prepare(1, &format!("nft 'table ip firewall {{ {chain}; }}'"));
    hosts.follow(&page("docs/operate/troubleshooting.md"), |_| true);
}

#[test]
fn the_guide_runs() {
    need!(can_run());
    Hosts::new().follow(&page("docs/start/guide.md"), |_| true);
}

#[test]
fn commands_and_a_ci_job_run_without_a_daemon() {
    need!(can_run());
    let page = page("docs/features/run.md");
    let mut hosts = Hosts::new();
    hosts.prepare(0, "install /bin/true test.sh");
    hosts.follow(&page, |_| true);

    // The job fails for a refusal that its script ignores.
    hosts.prepare(0, r"printf '#!/bin/sh\ndig example.com || true\n' >test.sh");
    let job = &block_with(&page, "--fail-on-refusal").text;
    hosts.prepare(0, &format!("status=0; bash -ec '{job}' </dev/null || status=$?; test $status = 123"));
}

fn run_after_the_guide(name: &str) {
    need!(can_run());
    let mut hosts = Hosts::new();
    hosts.follow(&page("docs/start/guide.md"), |block: &Block| block.section <= 1);
    hosts.follow(&page(name), |_| true);
}

/// Makes a test for each page, so that the pages run side by side.
macro_rules! pages_after_the_guide {
    ($($test:ident: $name:literal,)*) => {
        const AFTER_THE_GUIDE: &[&str] = &[$($name),*];

        mod the_page_runs {
            $(#[test]
            fn $test() {
                super::run_after_the_guide($name);
            })*
        }
    };
}

pages_after_the_guide! {
    lxc: "docs/engines/lxc.md",
    vms: "docs/engines/vms.md",
    bandwidth: "docs/features/bandwidth.md",
    dns: "docs/features/dns.md",
    egress: "docs/features/egress.md",
    encryption: "docs/features/encryption.md",
    floating_ips: "docs/features/floating-ips.md",
    load_balancing: "docs/features/load-balancing.md",
    observability: "docs/features/observability.md",
    policy: "docs/features/policy.md",
    published_ports: "docs/features/published-ports.md",
    apply: "docs/operate/apply.md",
    monitoring: "docs/operate/monitoring.md",
    upgrades: "docs/operate/upgrades.md",
    api: "docs/reference/api.md",
    docker_commands: "docs/reference/docker-commands.md",
    performance: "docs/reference/performance.md",
}

#[test]
fn each_page_with_commands_has_a_test() {
    let runs = |block: &Block| matches!(block.kind, Kind::Commands(_) | Kind::Retried | Kind::Failing(_));
    for page in pages().iter().filter(|page| page.blocks.iter().any(runs)) {
        let name = page.name.as_str();
        assert!(OWN_TEST.contains(&name) || AFTER_THE_GUIDE.contains(&name), "add {name} to pages_after_the_guide!");
    }
}
