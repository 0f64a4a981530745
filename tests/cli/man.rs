//! The manual pages of all verbs.

use std::fs;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use crate::usage::VERBS;
use crate::{err, ok, run};
use support::{skip, tool};

fn pages() -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    ok(&run(&["man", directory.path().to_str().unwrap()]));
    directory
}

/// All verbs that are not hidden, with the names of their pages.
fn verbs() -> impl Iterator<Item = (&'static [&'static str], String)> {
    let shown = VERBS.iter().filter(|verb| **verb != ["man"]);
    shown.map(|verb| (*verb, [&["vxmesh"], *verb].concat().join("-") + ".1"))
}

#[test]
fn every_verb_has_a_manual_page_with_all_sections() {
    let pages = pages();
    for (_, name) in verbs() {
        let page = fs::read_to_string(pages.path().join(&name)).unwrap();
        for section in ["NAME", "SYNOPSIS", "EXAMPLES", "ENVIRONMENT", "FILES", "\"EXIT STATUS\""] {
            assert!(page.contains(&format!("\n.SH {section}\n")), "{name}: {section}");
        }
    }
    let output = run(&["man", "/dev/null/man1"]);
    assert!(err(&output, 1).starts_with("vxmesh: cannot write manual pages to /dev/null/man1: "));
}

#[test]
fn examples_in_manual_pages_can_be_copied() {
    if let Err(why) = tool("mandoc") {
        return skip(&why);
    }
    let pages = pages();
    let mandoc = |arguments: &[&str], page: &Path| {
        let output = Command::new("mandoc").args(arguments).arg(page).output().unwrap();
        ok(&output).to_owned()
    };
    for (verb, name) in verbs() {
        let page = pages.path().join(&name);
        assert_eq!(mandoc(&["-T", "lint", "-W", "error"], &page), "");
        let shown = mandoc(&["-T", "utf8"], &page);
        let help = run(&[verb, &["--help"]].concat());
        let examples = ok(&help).split("\nExamples:\n").nth(1).unwrap();
        for line in examples.lines().map(str::trim) {
            assert!(shown.lines().any(|shown| shown.trim() == line), "{name}: {line}");
        }
    }
}
