//! Runs the completion script in a real bash.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::fake::FakeDaemon;
use crate::{ok, run};

/// Returns bash's completions for the last word of a command line.
fn offered(socket: &Path, line: &str) -> Vec<String> {
    let script = r#"
        source <(vxmesh completion bash)
        [[ $(complete -p vxmesh) =~ -F\ ([^ ]+) ]] && function=${BASH_REMATCH[1]}
        COMP_WORDS=("$@") COMP_CWORD=$(($# - 1)) COMP_TYPE=9
        $function vxmesh "${COMP_WORDS[COMP_CWORD]}" "${COMP_WORDS[COMP_CWORD - 1]}"
        printf '%s\n' "${COMPREPLY[@]}"
    "#;
    let program = Path::new(env!("CARGO_BIN_EXE_vxmesh")).parent().unwrap();
    let path = format!("{}:{}", program.display(), std::env::var("PATH").unwrap());
    let mut bash = Command::new("bash");
    bash.args(["-c", script, "bash"]).args(line.split(' '));
    let output = bash.env("PATH", path).env("VXMESH_SOCKET", socket).output().unwrap();
    ok(&output).lines().filter(|word| !word.is_empty()).map(str::to_owned).collect()
}

#[test]
fn names_that_the_daemon_knows_are_offered() {
    let names = json!([{"name": "box2"}, {"name": "box1"}, {"name": "box1"}, {"name": "db"}]);
    let cases = [
        ("detach b", "endpoints"),
        ("endpoint inspect db b", "endpoints"),
        ("attach web --service b", "services"),
        ("service update b", "services"),
        ("network verify b", "networks"),
        ("node rm b", "nodes"),
    ];
    for (line, kind) in cases {
        let daemon = FakeDaemon::start([(200, names.clone())]);
        assert_eq!(offered(&daemon.socket(), &format!("vxmesh {line}")), ["box1", "box2"], "{line}");
        assert_eq!(daemon.requests().last().unwrap().line, format!("GET /v1/{kind}"));
    }
}

#[test]
fn arguments_that_name_several_kinds_offer_all_of_them() {
    for (line, kinds) in [
        ("ping o", &["nodes", "endpoints"][..]),
        ("policy allow o", &["endpoints", "services", "networks"]),
        ("policy allow web o", &["endpoints", "services"]),
        ("explain o", &["endpoints"]),
        ("explain web o", &["endpoints", "services"]),
        ("flows --from o", &["endpoints", "services", "nodes"]),
        ("flows --to o", &["endpoints", "services", "nodes"]),
    ] {
        let daemon = FakeDaemon::start(kinds.iter().map(|kind| (200, json!([{ "name": format!("one-of-{kind}") }]))));
        let mut expected: Vec<String> = kinds.iter().map(|kind| format!("one-of-{kind}")).collect();
        expected.extend(line.starts_with("flows").then(|| "outside".to_owned()));
        expected.sort();
        let line = format!("vxmesh --socket {} {line}", daemon.socket().display());
        assert_eq!(offered(Path::new("/nonexistent/socket"), &line), expected, "{line}");
        let asked: Vec<String> = daemon.requests().into_iter().map(|request| request.line).collect();
        assert_eq!(asked, kinds.iter().map(|kind| format!("GET /v1/{kind}")).collect::<Vec<_>>());
    }
}

#[test]
fn verbs_and_options_are_offered_without_a_daemon() {
    let nowhere = Path::new("/nonexistent/socket");
    assert_eq!(offered(nowhere, "vxmesh det"), ["detach"]);
    assert_eq!(offered(nowhere, "vxmesh detach --dr"), ["--drain"]);
    let start = Instant::now();
    assert_eq!(offered(nowhere, "vxmesh detach b"), [""; 0]);
    assert!(start.elapsed() < Duration::from_secs(5), "{:?}", start.elapsed());
}

#[test]
fn each_shell_has_a_script() {
    for shell in ["bash", "zsh", "fish"] {
        assert!(ok(&run(&["completion", shell])).contains("vxmesh"), "{shell}");
    }
}
