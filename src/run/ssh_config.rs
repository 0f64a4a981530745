//! ssh refuses an included file, and ~/.ssh/config, unless it belongs to the user or to root. In a user's namespace,
//! root's files belong to `nobody`. So the command gets copies.

use std::collections::BTreeSet;
use std::env;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::geteuid;

const SYSTEM_DIRECTORY: &str = "/etc/ssh";
/// openSUSE keeps the distribution's file below /usr.
const SYSTEM_FILES: [&str; 2] = ["/etc/ssh/ssh_config", "/usr/etc/ssh/ssh_config"];

/// The files that ssh accepts on the host only. Call this outside of the user namespace.
pub(super) fn files_of_root() -> Vec<PathBuf> {
    if geteuid().is_root() {
        return Vec::new();
    }

    let home = env::home_dir().unwrap_or_default();
    let mut files = BTreeSet::new();
    for file in SYSTEM_FILES {
        add_includes(file.as_ref(), SYSTEM_DIRECTORY.as_ref(), &home, &mut files);
    }
    // With Nix's Home Manager, this is a link to a file of root.
    let user_directory = home.join(".ssh");
    add_file(&user_directory.join("config"), &user_directory, &home, &mut files);

    files.into_iter().filter(|path| fs::metadata(path).is_ok_and(|file| is_writable_by_root_only(&file))).collect()
}

fn is_writable_by_root_only(file: &fs::Metadata) -> bool {
    file.uid() == 0 && file.mode() & 0o022 == 0
}

/// Relative includes start at `base`.
fn add_file(path: &Path, base: &Path, home: &Path, files: &mut BTreeSet<PathBuf>) {
    if let Ok(path) = path.canonicalize()
        && path.is_file()
        && files.insert(path.clone())
    {
        add_includes(&path, base, home, files);
    }
}

fn add_includes(config: &Path, base: &Path, home: &Path, files: &mut BTreeSet<PathBuf>) {
    // What this user cannot read, ssh cannot read either.
    let Ok(text) = fs::read(config) else { return };
    for pattern in String::from_utf8_lossy(&text).lines().flat_map(included_patterns) {
        let pattern = pattern.strip_prefix("~/").map_or_else(|| base.join(pattern), |rest| home.join(rest));
        for path in expand(&pattern) {
            add_file(&path, base, home, files);
        }
    }
}

/// The arguments of a line with the keyword `Include`; see ssh_config(5).
fn included_patterns(line: &str) -> Vec<&str> {
    let Some((keyword, arguments)) = line.trim_start().split_once(is_separator) else { return Vec::new() };
    if !keyword.eq_ignore_ascii_case("include") {
        return Vec::new();
    }

    let mut patterns = Vec::new();
    for (index, part) in arguments.trim_start_matches(is_separator).split('"').enumerate() {
        let is_quoted = index % 2 == 1;
        if is_quoted {
            patterns.push(part);
        } else {
            patterns.extend(part.split_whitespace());
        }
    }
    patterns
}

fn is_separator(letter: char) -> bool {
    letter.is_whitespace() || letter == '='
}

/// Takes a component with a wildcard to match all names. A needless copy does no harm.
fn expand(pattern: &Path) -> Vec<PathBuf> {
    let mut paths = vec![PathBuf::new()];
    for component in pattern {
        if component.to_string_lossy().contains(['*', '?', '[']) {
            let entries = paths.iter().flat_map(fs::read_dir).flatten().flatten();
            paths = entries.map(|entry| entry.path()).collect();
        } else {
            for path in &mut paths {
                path.push(component);
            }
        }
    }
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn include_is_read_in_all_its_forms() {
        assert_eq!(included_patterns("Include /etc/ssh/ssh_config.d/*.conf"), ["/etc/ssh/ssh_config.d/*.conf"]);
        assert_eq!(included_patterns("\tinclude = a \"b c\"\t~/d"), ["a", "b c", "~/d"]);
        for other in ["# Include a", "Included a", "Include", ""] {
            assert!(included_patterns(other).is_empty(), "{other}");
        }
    }
}
