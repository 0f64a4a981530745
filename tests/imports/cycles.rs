//! Finds files that use each other in a cycle.
//!
//! File A uses file B if A names an item or calls a method from B. `pub use` only
//! passes an item on. There is no compiler here, so a call counts if the receiver tells its type:
//! `self`, or a variable or field with the type's name, such as `control`.

use std::collections::{BTreeMap, BTreeSet};

use crate::module_of;
use crate::source::Source;

type Module = Vec<String>;

/// For each file, the files that it uses, and the names that it takes from them.
type Uses<'a> = BTreeMap<&'a Module, BTreeMap<&'a Module, BTreeSet<String>>>;

struct Files {
    sources: BTreeMap<Module, Source>,
    /// The whole path of each name that a file imports.
    imports: BTreeMap<(Module, String), Module>,
}

impl Files {
    fn read(files: &[(String, String)]) -> Files {
        let is_test = |module: &Module| module.iter().any(|m| m == "tests" || m == "testing");
        let all = files.iter().map(|(file, text)| (module_of(file), Source::parse(text)));
        let sources = all.filter(|(module, _)| !is_test(module)).collect();
        let mut files = Files { sources, imports: BTreeMap::new() };
        for (module, source) in &files.sources {
            for path in source.paths(module).into_iter().filter(|path| !path.test && path.import) {
                if let Some(whole) = files.whole(module, &path.segments) {
                    files.imports.insert((module.clone(), whole.last().unwrap().clone()), whole);
                }
            }
        }
        files
    }

    /// The path from the crate's root, if `path` begins there, at a child, or at an imported module.
    fn whole(&self, module: &Module, path: &[String]) -> Option<Module> {
        match path {
            [root, rest @ ..] if root == "crate" && !rest.is_empty() => Some(rest.to_vec()),
            [_, _, ..] if self.sources.contains_key(&[module, &path[..1]].concat()) => Some([module, path].concat()),
            [first, _, ..] => Some([self.imports.get(&(module.clone(), first.clone()))?, &path[1..]].concat()),
            _ => None,
        }
    }

    /// The file that defines an item, and the item's name. `None` for a module.
    fn home(&self, path: &[String]) -> Option<(&Module, String)> {
        let (module, _) = (0..=path.len()).rev().find_map(|n| self.sources.get_key_value(&path[..n]))?;
        let name = path.get(module.len())?;
        match self.imports.get(&(module.clone(), name.clone())) {
            Some(further) if !path.starts_with(further) => self.home(further),
            _ => Some((module, name.clone())),
        }
    }

    fn uses(&self) -> Uses<'_> {
        // Two types may have one name, so a type is known by its file, too.
        let file_of = |module: &Module, name: &String| {
            self.home(&[module.clone(), vec![name.clone()]].concat()).map(|(file, _)| file)
        };
        let mut methods = BTreeMap::new();
        for (module, source) in &self.sources {
            for (of, name) in source.methods().defined {
                methods.insert((file_of(module, &of), of, name), module);
            }
        }
        let mut uses = Uses::new();
        for (module, source) in &self.sources {
            let paths = source.paths(module).into_iter().filter(|path| !path.test && !path.import);
            let named = paths.filter_map(|path| {
                let own = || [module, &path.segments[..1]].concat();
                self.home(&self.whole(module, &path.segments).unwrap_or_else(own))
            });
            let called = source.methods().called.into_iter().filter_map(|(of, name)| {
                let shown = format!("{name}()");
                Some((*methods.get(&(file_of(module, &of), of, name))?, shown))
            });
            for (other, name) in named.chain(called).filter(|(other, _)| *other != module) {
                uses.entry(module).or_default().entry(other).or_default().insert(name);
            }
        }
        uses
    }
}

/// All files that a file uses, also through others.
fn reached<'a>(uses: &Uses<'a>, from: &'a Module) -> BTreeSet<&'a Module> {
    let (mut reached, mut open) = (BTreeSet::new(), vec![from]);
    while let Some(file) = open.pop() {
        let others = uses.get(file).into_iter().flat_map(BTreeMap::keys).copied();
        open.extend(others.filter(|other| reached.insert(*other)));
    }
    reached
}

/// Returns a line for each use that is a part of a cycle.
pub(crate) fn cycles(files: &[(String, String)]) -> Vec<String> {
    let files = Files::read(files);
    let uses = files.uses();
    let reach: BTreeMap<_, _> = uses.keys().map(|file| (*file, reached(&uses, file))).collect();
    let mut lines = Vec::new();
    for (file, others) in &uses {
        for (other, names) in others {
            if reach.get(other).is_some_and(|reached| reached.contains(file)) {
                let names = names.iter().cloned().collect::<Vec<_>>().join(", ");
                lines.push(format!("{} uses {}: {names}", file.join("::"), other.join("::")));
            }
        }
    }
    lines
}

#[test]
fn a_cycle_is_found_by_imports_and_by_methods() {
    let with = |b: &str| {
        let files = [
            ("mod", "mod a; mod b; pub use a::LIMIT; pub struct Control;"),
            ("a", "use super::Control; const LIMIT: u8 = 1; impl Control { fn f(&self) { self.g() } }"),
            ("b", &format!("use super::{{Control, LIMIT}}; impl Control {{ fn g(&self) {{ {b} }} }}")),
        ];
        cycles(&files.map(|(name, text)| (format!("src/daemon/{name}.rs"), text.to_owned())))
    };
    assert_eq!(with("other.f()"), [""; 0]);
    for (code, name) in [
        ("self.f()", "f()"),
        ("x.control.f()", "f()"),
        ("all.map(Self::f)", "f()"),
        ("Control::f(x)", "f()"),
        ("LIMIT", "LIMIT"),
        ("crate::daemon::a::LIMIT", "LIMIT"),
    ] {
        let back = format!("daemon::b uses daemon::a: {name}");
        assert_eq!(with(code), ["daemon::a uses daemon::b: g()", &back], "{code}");
    }
}
