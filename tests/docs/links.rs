//! Links lead somewhere, also those in the source code, and a reader finds each page.

use std::collections::BTreeSet;
use std::path::Path;

use support::ROOT;

use crate::files;

/// A page without its fenced blocks.
fn prose(page: &str) -> String {
    files::read(page).split("\n```").step_by(2).collect()
}

/// The targets of a page's links within the repository, each as a file's name and an anchor.
fn links(page: &str) -> Vec<(String, String)> {
    let text = prose(page);
    let targets = text.split("](").skip(1).map(|rest| rest.split_once(')').unwrap().0);
    let resolve = |target: &str| {
        let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
        let mut path: Vec<&str> = page.split('/').collect();
        if !file.is_empty() {
            path.pop();
            for part in file.split('/') {
                match part {
                    ".." => assert!(path.pop().is_some(), "{page}: {target} leaves the repository"),
                    _ => path.push(part),
                }
            }
        }
        (path.join("/"), anchor.to_owned())
    };
    targets.filter(|target| !target.contains("://")).map(resolve).collect()
}

/// The anchor that GitHub gives a heading.
fn anchor_of(heading: &str) -> String {
    let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    title.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
}

fn exists(file: &str, anchor: &str) -> bool {
    let is_target = |line: &str| line.starts_with('#') && anchor_of(line) == anchor;
    Path::new(ROOT).join(file).exists() && (anchor.is_empty() || prose(file).lines().any(is_target))
}

#[test]
fn links_lead_to_files_and_headings() {
    let mut broken = Vec::new();
    for page in files::all_pages() {
        let missing = links(&page).into_iter().filter(|(file, anchor)| !exists(file, anchor));
        broken.extend(missing.map(|(file, anchor)| format!("{page}: {file}#{anchor}")));
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn each_page_is_two_links_from_the_readme_at_most() {
    let pages_linked = |page: &str| links(page).into_iter().map(|(file, _)| file).filter(|file| file.ends_with(".md"));
    let first: BTreeSet<String> = pages_linked("README.md").collect();
    let second: BTreeSet<String> = first.iter().flat_map(|page| pages_linked(page)).collect();
    for page in files::all_pages().iter().filter(|page| *page != "README.md") {
        assert!(first.contains(page) || second.contains(page), "add {page} to docs/README.md");
    }
}

#[test]
fn pages_that_the_source_names_exist() {
    let is_path = |c: char| c.is_ascii_alphanumeric() || "/-_.#".contains(c);
    let (mut found, mut broken) = (0, Vec::new());
    for source in ["src", "dist", "examples"].into_iter().flat_map(files::below) {
        // Not every file is text.
        let text = std::fs::read_to_string(Path::new(ROOT).join(&source)).unwrap_or_default();
        for path in text.split(|c| !is_path(c)).filter_map(|word| Some(&word[word.find("docs/")?..])) {
            let path = path.trim_end_matches('.');
            let (file, anchor) = path.split_once('#').unwrap_or((path, ""));
            if file.ends_with(".md") {
                found += 1;
                if !exists(file, anchor) {
                    broken.push(format!("{source}: {path}"));
                }
            }
        }
    }
    assert!(found > 0 && broken.is_empty(), "{broken:#?}");
}
