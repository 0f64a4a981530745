//! Runs each fuzz target on its seeds in `fuzz/seeds/`. `fuzz/run` looks for new inputs.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use vxmesh_fuzz_seeds::targets;

const FUZZ_DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../fuzz");

/// Lists a directory below `fuzz/`, sorted.
fn files_in(directory: &str) -> BTreeSet<PathBuf> {
    let entries = fs::read_dir(Path::new(FUZZ_DIRECTORY).join(directory));
    let entries = entries.unwrap_or_else(|error| panic!("cannot list fuzz/{directory}: {error}"));
    entries.map(|entry| entry.unwrap().path()).collect()
}

fn replay(target: &str, run: fn(&[u8])) {
    let seeds = files_in(&format!("seeds/{target}"));
    assert!(!seeds.is_empty(), "the target {target} has no seeds");

    for seed in seeds {
        // After a panic, the last of these lines names its input.
        println!("{}", seed.display());
        run(&fs::read(seed).unwrap());
    }
}

macro_rules! replay_targets {
    ($($target:ident),* $(,)?) => {
        const REPLAYED_TARGETS: &[&str] = &[$(stringify!($target)),*];

        mod fuzz_target {
            $(
                #[test]
                fn $target() {
                    super::replay(stringify!($target), super::targets::$target::test_one_input);
                }
            )*
        }
    };
}

replay_targets! {
    adopt, allow_file, balance, coalesce, connections, docker_context, docker_reader, docker_user, ecn, edge, entry,
    envelope, extension, frame, handover, handshake, helper, http_proxy, inspector, link_message, machine, mss, names,
    outside_icmp, peer_query, proc_tables, seal_pair, sealed, split, stream, switch, tls, token, vnet, vxlan,
}

#[test]
fn each_fuzz_target_is_replayed() {
    for file in files_in("targets") {
        let target = file.file_stem().unwrap().to_str().unwrap();
        assert!(REPLAYED_TARGETS.contains(&target), "add {target} to both lists in tests/fuzz_seeds/");
    }
}
