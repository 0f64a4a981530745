//! Checks the imports between the top-level modules, as ARCHITECTURE.md draws them. Also checks
//! that `wire`, `core` and `controlplane` do no I/O, and which files contain `unsafe`.

#![allow(clippy::unwrap_used)] // a helper's failed unwrap fails the test, as it should

mod cycles;
mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use source::Source;

/// The top-level modules, and the modules that each may import.
const ALLOWED_IMPORTS: &[(&str, &[&str])] = &[
    ("wire", &[]),
    ("core", &["wire"]),
    ("sys", &[]),
    ("workers", &["core", "sys", "wire"]),
    ("edge", &["core", "sys"]),
    ("controlplane", &["core", "wire"]),
    ("api", &["controlplane", "core", "wire"]),
    ("client", &["api", "host"]),
    ("host", &["api", "controlplane", "core", "sys", "wire", "workers"]),
    ("daemon", &["api", "controlplane", "core", "host", "sys", "wire", "workers"]),
    ("engine", &["api", "client", "controlplane", "core", "daemon", "host", "wire"]),
    ("lab", &["api", "client", "controlplane", "core", "host", "wire"]),
    ("root_helper", &["controlplane", "core", "engine", "host", "workers"]),
    ("run", &["api", "client", "controlplane", "core", "host", "sys", "wire"]),
    (
        "cli",
        &[
            "api",
            "client",
            "controlplane",
            "core",
            "daemon",
            "edge",
            "engine",
            "host",
            "lab",
            "root_helper",
            "run",
            "wire",
            "workers",
        ],
    ),
];

/// The only files outside `lab` that use it.
const LAB_USERS: &[&str] = &["src/cli/commands/bench.rs", "src/cli/commands/demo.rs"];

/// Modules that a simulator must be able to run: without I/O, clock, threads or randomness of their
/// own, except in tests.
const PURE: &[&str] = &["wire", "core", "controlplane"];

/// Names that the pure modules must not use.
const IMPURE: &[&str] = &[
    "std::env",
    "std::fs",
    "std::net::TcpListener",
    "std::net::TcpStream",
    "std::net::ToSocketAddrs",
    "std::net::UdpSocket",
    "std::os",
    "std::process",
    "std::thread",
    "std::time::Instant",
    "std::time::SystemTime::now", // times are passed in as values
    "Instant::now",
    "SystemTime::now",
    // The operating system seeds these, so the order differs in every run.
    "std::hash::RandomState",
    "std::collections::hash_map::RandomState",
    "HashMap::new",
    "HashSet::new",
    "getrandom",
    "libc",
    "mio",
    "nix",
    "socket2",
    "tokio",
];

/// The only files with `unsafe`. `wiped.rs` overwrites the keys of library types, and must read a
/// value from memory that may be filled with zeros. The other files call the operating system.
const UNSAFE: &[&str] = &[
    "src/run/init.rs",
    "src/run/seccomp.rs",
    "src/host/os/malloc.rs",
    "src/host/sandbox/netns.rs",
    "src/host/os/static_glibc.rs",
    "src/datapath/core/seal/cipher/wiped.rs",
    "src/datapath/sys/priority.rs",
    "src/datapath/sys/tcp_state.rs",
    "src/datapath/workers/bpf.rs",
    "src/datapath/workers/queue_limit.rs",
    "src/datapath/workers/mmsg.rs",
    "src/datapath/workers/packet_socket.rs",
    "src/datapath/workers/read_ahead.rs",
    "src/datapath/workers/tap.rs",
    "src/datapath/workers/udp.rs",
    "src/datapath/edge/relay.rs",
    "src/datapath/edge/udp_drops.rs",
    "src/lab/cleanup.rs",
    "src/lab/ethtool.rs",
];

/// Returns a sentence for each broken rule in a file. `file` is the path from the package's root.
/// `test`: only tests see the file.
fn offences(file: &str, text: &str, test: bool) -> Vec<String> {
    let module = module_of(file);
    let source = Source::parse(text);
    let mut offences = Vec::new();
    if !UNSAFE.contains(&file) {
        let lines = source.lines_with("unsafe");
        offences.extend(lines.iter().map(|line| format!("{file}:{line} holds unsafe")));
    }
    let Some(top) = module.first() else { return offences };
    let allowed = ALLOWED_IMPORTS.iter().find(|(name, _)| name == top).map_or(&[][..], |(_, may)| may);
    let pure = PURE.contains(&top.as_str()) && !test;
    for path in source.paths(&module) {
        let at = format!("{file}:{}", path.line);
        if let [root, other, ..] = &path.segments[..]
            && root == "crate"
            && other != top
            && (!allowed.contains(&other.as_str()) || other == "lab" && !LAB_USERS.contains(&file))
        {
            offences.push(format!("{at} imports {other} into {top}"));
        }
        let name = path.segments.join("::");
        let named = |bad: &&&str| name == **bad || name.starts_with(&format!("{bad}::"));
        if let Some(bad) = IMPURE.iter().find(named)
            && pure
            && !path.test
        {
            offences.push(format!("{at} names {bad} in {top}"));
        }
    }
    offences.dedup();
    offences
}

/// Returns the module of a file: `src/datapath/core/switch/mod.rs` is `core::switch`. The crates count as one.
fn module_of(file: &str) -> Vec<String> {
    let path = file.trim_start_matches("src/").trim_start_matches("datapath/");
    let path = path.trim_end_matches(".rs").trim_end_matches("/mod");
    path.split('/').filter(|s| !["lib", "main"].contains(s)).map(String::from).collect()
}

/// Collects all source files: the path from the package's root, and the text.
fn sources(directory: &Path, found: &mut Vec<(String, String)>) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            sources(&path, found);
        } else if path.extension().is_some_and(|e| e == "rs") {
            let file = path.strip_prefix(support::ROOT).unwrap();
            found.push((file.to_str().unwrap().into(), fs::read_to_string(&path).unwrap()));
        }
    }
}

fn all_sources() -> Vec<(String, String)> {
    let mut found = Vec::new();
    sources(&Path::new(support::ROOT).join("src"), &mut found);
    found.sort();
    assert!(found.iter().any(|(file, _)| file == "src/lib.rs"));
    found
}

#[test]
fn imports_io_and_unsafe_are_where_they_may_be() {
    let files = all_sources();
    let mut for_tests = BTreeSet::new();
    for (file, text) in &files {
        let module = module_of(file);
        let children = Source::parse(text).test_modules();
        for_tests.extend(children.into_iter().map(|child| [&module[..], &[child]].concat()));
    }
    let offences: Vec<String> =
        files.iter().flat_map(|(file, text)| offences(file, text, for_tests.contains(&module_of(file)))).collect();
    assert!(offences.is_empty(), "\n{}", offences.join("\n"));
}

/// Modules whose children do not import each other in a cycle.
const LAYERED: &[&str] = &[
    "core",
    "core::plan",
    "controlplane",
    "controlplane::tables",
    "cli",
    "daemon",
    "daemon::commands",
    "daemon::components",
    "daemon::diagnostics",
    "daemon::endpoints",
    "daemon::monitor",
    "daemon::shared",
    "daemon::status",
    "host",
    "host::inspect",
    "host::net",
    "host::os",
    "host::privsep",
    "host::process",
    "host::sandbox",
    "host::storage",
];

/// Returns the imports between the children of a module, without tests.
fn imports_within(scope: &str, files: &[(String, String)]) -> BTreeMap<String, BTreeSet<String>> {
    let scope: Vec<&str> = scope.split("::").collect();
    let child = |path: &[String]| {
        let inside = path.len() > scope.len() && path.iter().zip(&scope).all(|(a, b)| a == b);
        inside.then(|| path[scope.len()].clone())
    };
    let mut imports: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let children: BTreeSet<String> = files.iter().filter_map(|(file, _)| child(&module_of(file))).collect();
    let for_tests = ["tests", "testing"];
    for (file, text) in files {
        let module = module_of(file);
        let Some(from) = child(&module) else { continue };
        if module.iter().any(|part| for_tests.contains(&part.as_str())) {
            continue;
        }
        let paths = Source::parse(text).paths(&module).into_iter().filter(|path| !path.test);
        let others = paths.filter_map(|path| child(path.segments.strip_prefix(&["crate".into()])?));
        let others = others.filter(|other| *other != from && children.contains(other));
        imports.entry(from.clone()).or_default().extend(others);
    }
    imports
}

/// Removes modules that import no remaining one, until none is left, or a cycle.
fn cycle(mut imports: BTreeMap<String, BTreeSet<String>>) -> Vec<String> {
    loop {
        let left: BTreeSet<String> = imports.keys().cloned().collect();
        let before = left.len();
        imports.retain(|_, others| others.iter().any(|other| left.contains(other)));
        if imports.len() == before {
            return left.into_iter().collect();
        }
    }
}

#[test]
fn no_modules_import_each_other_in_a_cycle() {
    let files = all_sources();
    for scope in LAYERED {
        assert_eq!(cycle(imports_within(scope, &files)), [""; 0], "in {scope}");
    }
    let file = |name: &str, text: &str| (format!("src/host/{name}.rs"), text.to_owned());
    let files = [file("a", "use super::b;"), file("b", "use crate::host::a::A;"), file("c", "use super::a;")];
    assert_eq!(cycle(imports_within("host", &files)), ["a", "b", "c"]);
}

#[test]
fn no_files_use_each_other_in_a_cycle() {
    let cycles = cycles::cycles(&all_sources());
    assert!(cycles.is_empty(), "\n{}", cycles.join("\n"));
}

/// rustfmt leaves comments and strings as they are, and with a long string the whole expression around it.
#[test]
fn no_line_is_wider_than_rustfmt_allows() {
    for (file, text) in all_sources() {
        let wide = text.lines().position(|line| line.chars().count() > 120);
        assert_eq!(wide.map(|index| index + 1), None, "this line of {file} has over 120 columns");
    }
}

#[test]
fn every_top_level_module_has_a_rule() {
    let top_level: BTreeSet<String> =
        all_sources().iter().filter_map(|(file, _)| module_of(file).into_iter().next()).collect();
    let planned: BTreeSet<String> = ALLOWED_IMPORTS.iter().map(|(top, _)| (*top).into()).collect();
    assert_eq!(top_level, planned);
}

#[test]
fn imports_against_the_direction_are_found() {
    let cases = [
        ("src/wire/mac.rs", "use crate::core::plan;", "core"),
        ("src/datapath/core/plan.rs", "use crate::{wire::mac, workers::tap::{self, Tap}};", "workers"),
        ("src/datapath/core/switch/mod.rs", "fn f() { super::super::daemon::g() }", "daemon"),
        ("src/datapath/core/plan.rs", "use super::super::{wire, api as other};", "api"),
        ("src/datapath/core/plan.rs", "mod inner { use super::super::super::cli; }", "cli"),
        ("src/datapath/core/plan.rs", "use super::{super::lab, ipam};", "lab"),
        ("src/datapath/core/mod.rs", "use super::*;", "*"),
        ("src/datapath/core/mod.rs", "#[cfg(test)] mod tests { use crate::daemon; }", "daemon"),
        ("src/workers/udp.rs", "macro_rules! m { () => { $crate::daemon::x } }", "daemon"),
        ("src/api.rs", "/* crate::cli */ fn f(a: crate::daemon::A) {}", "daemon"),
        ("src/controlplane/node/mod.rs", "use vxmesh_datapath::edge::run;", "edge"),
        ("src/daemon/mod.rs", "use crate::lab;", "lab"),
        ("src/cli/commands/ping.rs", "use crate::lab::ping;", "lab"),
    ];
    for (file, text, other) in cases {
        let top = module_of(file).remove(0);
        let expected = format!("{file}:1 imports {other} into {top}");
        assert_eq!(offences(file, text, false), [expected], "{text}");
    }
}

#[test]
fn imports_along_the_direction_are_not() {
    let text = r##"
        //! See [`crate::cli`] and [`super::super::daemon`].
        /// Like [`crate::daemon::daemon`], /* crate::cli */ not.
        use crate::wire::{mac::Mac, vxlan};
        use crate::core::plan::{self, Plan};
        use super::counters;
        pub(crate) fn f<'a>(x: &'a str) -> char {
            let _ = ("crate::cli", r#"use "crate::lab";"#, b"crate::api", '"', '\'', '{');
            'c'
        }
        mod inner { use super::super::tap; use super::f; }
        /* /* crate::cli */ crate::lab */
    "##;
    assert_eq!(offences("src/workers/udp.rs", text, false), [""; 0]);
}

#[test]
fn impurity_is_found_outside_tests_only() {
    let impure = [
        ("use std::net::{IpAddr, UdpSocket};", "std::net::UdpSocket"),
        ("use std::{fmt, fs::File};", "std::fs"),
        ("fn f() { ::std::thread::spawn(g); }", "std::thread"),
        ("fn f() -> u64 { std::time::Instant::now() }", "std::time::Instant"),
        ("fn f() { std::time::SystemTime::now(); }", "std::time::SystemTime::now"),
        ("use std::time::SystemTime; fn f() { SystemTime::now(); }", "SystemTime::now"),
        ("fn f() { getrandom::fill(&mut x); }", "getrandom"),
        ("#[cfg(not(test))] fn f() { libc::close(1); }", "libc"),
        ("#[cfg(test)] use std::fs; fn f() { tokio::spawn(g); }", "tokio"),
        ("#[cfg(test)] fn g() -> [u8; 2] { [1; 2] } fn f() { mio::Poll::new(); }", "mio"),
    ];
    for (text, bad) in impure {
        let expected = format!("src/datapath/core/plan.rs:1 names {bad} in core");
        assert_eq!(offences("src/datapath/core/plan.rs", text, false), [expected], "{text}");
        assert_eq!(offences("src/daemon/mod.rs", text, false), [""; 0], "{text}");
        assert_eq!(offences("src/datapath/core/plan/tests.rs", text, true), [""; 0], "{text}");
    }
    let tested = "#[cfg(test)] #[allow(unused)] mod tests { use std::fs; fn f() { libc::close(1); } }";
    assert_eq!(offences("src/datapath/core/plan.rs", tested, false), [""; 0]);
    let allowed = "use std::net::IpAddr; use std::time::Duration; let libc_free = 1;";
    assert_eq!(offences("src/wire/mac.rs", allowed, false), [""; 0]);
}

#[test]
fn unsafe_is_found_outside_its_files() {
    let text = "// unsafe\n#![deny(unsafe_code)]\nfn f() { unsafe { g() } }";
    assert_eq!(offences("src/datapath/core/plan.rs", text, false), ["src/datapath/core/plan.rs:3 holds unsafe"]);
    assert_eq!(offences("src/main.rs", text, false), ["src/main.rs:3 holds unsafe"]);
    assert_eq!(offences("src/datapath/workers/tap.rs", text, false), [""; 0]);
}

#[test]
fn files_under_cfg_test_are_known() {
    let source = Source::parse("mod a; #[cfg(test)] mod tests; #[cfg(test)] mod b { mod c; }");
    assert!(source.test_modules().contains("tests"));
    assert!(!source.test_modules().contains("a"));
}

/// The gate builds the unit tests only with the feature `testing`, and a plain `cargo test` must compile too.
#[test]
fn no_unit_test_of_another_crate_needs_the_data_paths_feature_testing() {
    const BEHIND_FEATURE: [&str; 3] = ["wire::testing", "balance::testing", "EndpointPolicy::of("];
    let (data_path, others): (Vec<_>, Vec<_>) =
        all_sources().into_iter().partition(|(file, _)| file.starts_with("src/datapath/"));

    let gates = data_path.iter().flat_map(|(_, text)| text.matches(r#"#[cfg(any(test, feature = "testing"))]"#));
    assert_eq!(gates.count(), BEHIND_FEATURE.len(), "list each item behind the feature");
    for (file, text) in others {
        assert!(!BEHIND_FEATURE.iter().any(|item| text.contains(item)), "{file} uses one of {BEHIND_FEATURE:?}");
    }
}

/// Cargo finds no test program by itself here.
#[test]
fn each_test_program_is_in_a_manifest() {
    let root = Path::new(support::ROOT);
    let manifests =
        ["Cargo.toml", "tests/Cargo.toml"].map(|file| fs::read_to_string(root.join(file)).unwrap()).concat();
    for entry in fs::read_dir(root.join("tests")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|it| it == "rs") || path.join("main.rs").exists() {
            let name = path.file_stem().unwrap().display();
            assert!(manifests.contains(&format!("[[test]]\nname = \"{name}\"")), "nothing runs {}", path.display());
        }
    }
}
