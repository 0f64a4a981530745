//! Runs the commands of README.md and of all pages in docs/, as a reader pastes them.
//!
//! | fence | what happens to the block |
//! | --- | --- |
//! | `sh` | runs on `host-a` |
//! | `sh host-b` | runs on `host-b` |
//! | `sh retry` | runs on `host-a` again and again, until it succeeds with the `text` after it |
//! | `sh fails` | the same, until it ends with status 1 |
//! | `sh engine`, `ini engine` | `tests/engines/pages/` uses the block |
//! | `sh not-run` | does not run; [`NOT_RUN`] counts these blocks |
//! | `ini`, `json`, `powershell` | does not run |
//! | `yaml` | does not run either; `tests/namespaces/metrics.rs` checks those of docs/metrics.md |
//! | `text` | must be in the output of the commands before it |
//!
//! Each page has two hosts of its own. Those in [`OWN_TEST`] start with bare hosts, or as their
//! test says; the other pages continue the first section of the guide.
//!
//! `reference` generates docs/reference/, and [`links`] follows all links.

#![allow(clippy::unwrap_used, reason = "what a test cannot have it should stop at")]

#[path = "../namespaces/common/ability.rs"]
mod ability;
mod host;
mod links;
mod output;
mod page;
mod reference;

use std::fs;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use host::Hosts;
use page::{Block, Kind, Page};

/// How many blocks of each page cannot run in a test. Count a new one here.
const NOT_RUN: &[(&str, usize)] = &[
    ("README.md", 2),
    ("docs/cluster.md", 4),
    ("docs/docker-compared.md", 1),
    ("docs/fleet.md", 2),
    // tests/packages does the same.
    ("docs/install.md", 4),
    // Firecracker needs KVM.
    ("docs/machines.md", 1),
    ("docs/metrics.md", 2),
    ("docs/nas.md", 1),
    // tests/namespaces/nat has the routers.
    ("docs/nat.md", 4),
    ("docs/simulation.md", 2),
    ("docs/traffic.md", 1),
    ("docs/upgrades.md", 2),
    ("docs/wsl.md", 2),
];

const OWN_TEST: [&str; 4] = ["README.md", "docs/guide.md", "docs/lab.md", "docs/troubleshooting.md"];

fn can_run() -> Result<(), String> {
    ability::root()?;
    ["unshare", "nsenter", "curl", "dig", "python3"].into_iter().try_for_each(ability::tool)
}

/// Returns README.md and all pages in docs/.
fn pages() -> Vec<Page> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let docs = fs::read_dir(root.join("docs")).unwrap().map(|entry| entry.unwrap().file_name());
    let mut names: Vec<String> = docs.map(|name| format!("docs/{}", name.to_str().unwrap())).collect();
    names.retain(|name| name.ends_with(".md"));
    names.push("README.md".to_owned());
    names.sort();
    names.iter().map(|name| Page::read(root, name)).collect()
}

fn page(name: &str) -> Page {
    pages().into_iter().find(|page| page.name == name).unwrap()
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
    if let Err(why) = can_run() {
        return ability::skip(&why);
    }
    let mut hosts = Hosts::new();
    let before = hosts.inventory();
    hosts.follow(&page("docs/lab.md"), |_| true);
    // Killed processes need a moment to end.
    let deadline = Instant::now() + Duration::from_secs(10);
    let mut left = hosts.left(&before);
    while !left.is_empty() && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(50));
        left = hosts.left(&before);
    }
    assert!(left.is_empty(), "the page leaves {left:?}");
}

#[test]
fn the_readme_leads_to_a_service_on_two_hosts() {
    if let Err(why) = can_run() {
        return ability::skip(&why);
    }
    let mut hosts = Hosts::new();
    // The package would start the daemons, and the reader would paste the token.
    for host in [0, 1] {
        hosts.prepare(host, "setsid vxmesh daemon 2>>/var/log/vxmesh.log &");
        hosts.prepare(host, "until vxmesh status; do sleep 0.1; done");
    }
    hosts.prepare(0, "vxmesh cluster token --quiet >token");
    let mut readme = page("README.md");
    for block in &mut readme.blocks {
        block.text = block.text.replace("--token - ", "<token --token - ");
    }
    hosts.follow(&readme, |_| true);
}

#[test]
fn troubleshooting_finds_a_closed_data_port() {
    if let Err(why) = can_run().and_then(|()| ability::tool("nft")) {
        return ability::skip(&why);
    }
    let mut hosts = Hosts::new();
    hosts.follow(&page("docs/guide.md"), |block| block.section <= 1);
    hosts.prepare(0, "vxmesh network create blue --subnet 10.1.0.0/24");
    for (host, name) in [(0, "web"), (1, "db")] {
        hosts.prepare(host, &format!("ip netns add {name}; vxmesh attach blue --netns {name}"));
    }
    let chain = "chain input { type filter hook input priority 0; udp dport 4789 drop; }";
    hosts.prepare(1, &format!("nft 'table ip firewall {{ {chain}; }}'"));
    hosts.follow(&page("docs/troubleshooting.md"), |_| true);
}

#[test]
fn the_guide_runs() {
    if let Err(why) = can_run() {
        return ability::skip(&why);
    }
    Hosts::new().follow(&page("docs/guide.md"), |_| true);
}

#[test]
fn the_other_pages_run() {
    if let Err(why) = can_run() {
        return ability::skip(&why);
    }
    let guide = page("docs/guide.md");
    let runs = |page: &Page| page.blocks.iter().any(|block| matches!(block.kind, Kind::Commands(_)));
    for page in pages().iter().filter(|page| runs(page)) {
        if !OWN_TEST.contains(&page.name.as_str()) {
            let mut hosts = Hosts::new();
            hosts.follow(&guide, |block: &Block| block.section <= 1);
            hosts.follow(page, |_| true);
        }
    }
}
