//! Runs the commands of README.md and of all pages in docs/, as a reader pastes them.
//!
//! | fence | what happens to the block |
//! | --- | --- |
//! | `sh` | runs on `host-a` |
//! | `sh host-b` | runs on `host-b` |
//! | `sh engine`, `ini engine` | `tests/engines/pages/` uses the block |
//! | `sh not-run` | does not run; [`NOT_RUN`] counts these blocks |
//! | `ini`, `json` | does not run |
//! | `yaml` | does not run either; `tests/namespaces/metrics.rs` checks those of docs/metrics.md |
//! | `text` | must be in the output of the commands before it |
//!
//! Each page has two hosts of its own. README.md and docs/guide.md start with bare hosts;
//! the other pages continue the first section of the guide.

#![allow(clippy::unwrap_used, reason = "what a test cannot have it should stop at")]

#[path = "../namespaces/common/ability.rs"]
mod ability;
mod host;
mod output;
mod page;

use std::fs;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use host::Hosts;
use page::{Block, Kind, Page};

/// How many blocks of each page cannot run in a test. Count a new one here.
const NOT_RUN: &[(&str, usize)] = &[
    ("README.md", 2),
    ("docs/cluster.md", 3),
    ("docs/docker-compared.md", 1),
    ("docs/fleet.md", 2),
    ("docs/guide.md", 1),
    // Firecracker needs KVM.
    ("docs/machines.md", 1),
    ("docs/metrics.md", 3),
    ("docs/simulation.md", 1),
    ("docs/traffic.md", 1),
    ("docs/upgrades.md", 2),
];

fn can_run() -> Result<(), String> {
    ability::root()?;
    ["unshare", "nsenter", "curl", "dig", "python3"].into_iter().try_for_each(ability::tool)
}

/// Returns README.md and all pages in docs/.
fn pages() -> Vec<Page> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let docs = fs::read_dir(root.join("docs")).unwrap().map(|entry| entry.unwrap().file_name());
    let mut names: Vec<String> =
        docs.map(|name| format!("docs/{}", name.to_str().unwrap())).collect();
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
    let found: Vec<(String, usize)> = pages()
        .iter()
        .map(|page| (page.name.clone(), not_run(page)))
        .filter(|(_, n)| *n > 0)
        .collect();
    let counted: Vec<(String, usize)> =
        NOT_RUN.iter().map(|(name, n)| ((*name).to_owned(), *n)).collect();
    assert_eq!(found, counted, "let the new block run, or count it in NOT_RUN");
}

#[test]
fn the_start_of_the_readme_runs_and_leaves_nothing() {
    if let Err(why) = can_run() {
        return ability::skip(&why);
    }
    let mut hosts = Hosts::new();
    let before = hosts.inventory();
    hosts.follow(&page("README.md"), |_| true);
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
    let runs =
        |page: &Page| page.blocks.iter().any(|block| matches!(block.kind, Kind::Commands(_)));
    for page in pages().iter().filter(|page| runs(page)) {
        if page.name != "README.md" && page.name != guide.name {
            let mut hosts = Hosts::new();
            hosts.follow(&guide, |block: &Block| block.section <= 1);
            hosts.follow(page, |_| true);
        }
    }
}
