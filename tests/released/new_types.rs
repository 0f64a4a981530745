//! Each struct or enum that is new in the documented library is `#[non_exhaustive]`. Otherwise, a later field or
//! variant would break users' programs, and need an upgrade step: see [`crate::library`].
//!
//! rustdoc's JSON is unstable and takes a minute, so this reads the sources, as rustfmt has laid them out.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::last_recorded;

const DOCUMENTED_MODULES: [&str; 3] = ["api", "client", "wire"];

/// Returns the Rust files below a directory.
fn sources(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let files = paths.flat_map(|path| if path.is_dir() { sources(&path) } else { vec![path] });
    files.filter(|path| path.extension().is_some_and(|extension| extension == "rs")).collect()
}

/// Whether a file below `src` belongs to a documented module, and not only to its tests.
fn is_documented(file: &Path) -> bool {
    let path = file.with_extension("");
    // The packet path may lie in a crate of its own.
    let mut modules = path.iter().skip_while(|part| *part == "datapath" || *part == "src");
    modules.next().is_some_and(|top| DOCUMENTED_MODULES.iter().any(|module| top == *module))
        && modules.all(|module| module != "tests" && module != "testing")
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// Returns the public types of a source that are neither `#[non_exhaustive]` nor `#[doc(hidden)]`.
fn exhaustive_types(source: &str) -> Vec<&str> {
    let (mut types, mut may_grow) = (Vec::new(), false);
    for line in source.lines().map(str::trim) {
        let definition = line.strip_prefix("pub struct ").or(line.strip_prefix("pub enum "));
        types.extend(definition.filter(|_| !may_grow).and_then(|rest| words(rest).next()));
        may_grow = matches!(line, "#[non_exhaustive]" | "#[doc(hidden)]") || may_grow && line.starts_with('#');
    }
    types
}

/// Returns the names that a source exports by `pub use`. Of `A as B`, that is `A`, unless `is_released(B)`.
fn exported_names(source: &str, is_released: impl Fn(&str) -> bool) -> Vec<&str> {
    let exports = source.split("\npub use ").skip(1).flat_map(|rest| rest.split(';').next().unwrap().split(','));
    let new = exports.filter(|export| words(export).last().is_some_and(|name| !is_released(name)));
    new.filter_map(|export| words(export.split(" as ").next().unwrap()).last()).collect()
}

/// Returns the last part of each path that the last release has in a documented module.
fn released_names() -> BTreeSet<String> {
    let record = fs::read_to_string(last_recorded("library")).unwrap();
    let paths = record.lines().filter_map(|line| line.strip_circumfix("use vxmesh::", " as _;"));
    let names = paths.map(|path| words(path).last().unwrap());
    names.map(str::to_owned).collect()
}

#[test]
fn new_public_types_are_non_exhaustive() {
    let src = Path::new(support::ROOT).join("src");
    let read = |file: PathBuf| (is_documented(file.strip_prefix(&src).unwrap()), fs::read_to_string(file).unwrap());
    let (documented, internal): (Vec<_>, Vec<_>) = sources(&src).into_iter().map(read).partition(|(is, _)| *is);
    let released = released_names();

    let defined: Vec<&str> = documented.iter().flat_map(|(_, source)| exhaustive_types(source)).collect();
    assert!(defined.contains(&"Network") && defined.contains(&"Vni"), "the sources are not understood: {defined:?}");
    let exported = documented.iter().flat_map(|(_, source)| exported_names(source, |name| released.contains(name)));
    let exported: BTreeSet<&str> = exported.collect();
    let internal = internal.iter().flat_map(|(_, source)| exhaustive_types(source));
    let new = defined.into_iter().filter(|name| !released.contains(*name));
    let frozen: Vec<&str> = new.chain(internal.filter(|name| exported.contains(name))).collect();
    assert!(frozen.is_empty(), "mark these types #[non_exhaustive]: {frozen:?}");
}

#[test]
fn definitions_and_exports_are_found() {
    let source =
        "#[non_exhaustive]\n#[derive(Debug)]\npub struct Grows;\npub enum Frozen<T> {}\npub(crate) struct Own;";
    assert_eq!(exhaustive_types(source), ["Frozen"]);
    let source = "\npub use crate::core::{\n    New, Inner as Old, Other as Renamed,\n};\npub use a::Last;";
    assert_eq!(exported_names(source, |name| name == "Old"), ["New", "Other", "Last"]);
}
