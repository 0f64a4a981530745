use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use std::{env, fs};

use super::codes::{self, ActiveProblem};
use super::examples;
use super::registry::{LoggedProblem, ProblemChanges, ProblemRegistry, ProblemSource};
use crate::host::config::DaemonSettings;

/// A registry whose clock counts seconds.
struct RegistryLab {
    registry: ProblemRegistry,
    start: Instant,
}

impl RegistryLab {
    fn new() -> RegistryLab {
        RegistryLab { registry: ProblemRegistry::default(), start: Instant::now() }
    }

    fn at(&self, second: u64) -> Instant {
        self.start + Duration::from_secs(second)
    }

    /// The numbers of problems that the log says have begun, and ended.
    fn scan(&mut self, second: u64, found: &[ActiveProblem]) -> (usize, usize) {
        let ProblemChanges { begun, ended } = self.registry.on_scan(found.to_vec(), self.at(second));
        (begun.len(), ended.len())
    }

    fn list(&self, second: u64, found: &[ActiveProblem]) -> Vec<(String, u64)> {
        self.registry
            .list(found.to_vec(), self.at(second))
            .into_iter()
            .map(|p| (p.problem.what, p.problem.seconds))
            .collect()
    }
}

#[test]
fn the_log_tells_what_lasts_and_when_it_is_over() {
    let mut lab = RegistryLab::new();
    let all = [codes::interface_refuses("long"), codes::interface_refuses("short"), codes::cluster_sought()];
    assert_eq!([lab.scan(0, &all), lab.scan(1, &all)], [(0, 0); 2]);
    let long = [all[0].clone(), all[2].clone()];
    assert_eq!([lab.scan(2, &long), lab.scan(6, &long)], [(1, 0), (0, 0)]);
    assert_eq!(lab.list(7, &all).iter().map(|(_, age)| *age).collect::<Vec<_>>(), [7, 0, 7]);
    let ended =
        vec![LoggedProblem { code: "interface_refuses", object: Some("long".into()), what: all[0].what.clone() }];
    assert_eq!(lab.registry.on_scan(Vec::new(), lab.at(9)), ProblemChanges { begun: Vec::new(), ended });
}

#[test]
fn a_changed_number_is_the_same_problem() {
    let mut lab = RegistryLab::new();
    let caught = |count: u64| [codes::plaintext_caught("red", count, 0)];
    assert_eq!([0, 2, 4].map(|second| lab.scan(second, &caught(second))), [(0, 0), (1, 0), (0, 0)]);
    assert_eq!(lab.list(5, &caught(5)), [(caught(5)[0].what.clone(), 5)]);
}

#[test]
fn a_problem_with_a_delay_must_last() {
    let mut lab = RegistryLab::new();
    let found = [codes::relay_keeps_no_connection("a", "reset", 7946)];
    assert_eq!([lab.scan(0, &found), lab.scan(4, &found), lab.scan(5, &[]), lab.scan(6, &found)], [(0, 0); 4]);
    assert_eq!((lab.list(10, &found).len(), lab.list(11, &found).len()), (0, 1));
    assert_eq!(lab.scan(11, &found), (1, 0));
}

#[test]
fn a_cause_is_shown_in_place_of_its_symptoms() {
    let mut lab = RegistryLab::new();
    let symptoms = [codes::silent_untested("a"), codes::frames_without_session(), codes::send_refused()];
    assert_eq!(lab.list(0, &symptoms).len(), 2);
    assert_eq!([lab.scan(0, &symptoms), lab.scan(2, &symptoms)], [(0, 0), (2, 0)]);
    let cause = codes::address_missing("192.0.2.1", "no carrier");
    lab.registry.report(ProblemSource::Address, vec![cause.clone()]);
    assert_eq!(lab.list(2, &symptoms), [(cause.what, 0)]);
    assert_eq!(lab.scan(3, &symptoms), (0, 0), "the symptoms are not over");
    assert_eq!(lab.list(0, &[codes::disk_unwritable("/a"), codes::disk_full("/a")]).len(), 2);
    assert_eq!(lab.list(0, &[codes::disk_unwritable("/a"), codes::disk_full("/b")]).len(), 3);
}

#[test]
fn status_names_a_few_of_many_and_the_log_all() {
    let mut lab = RegistryLab::new();
    let found: Vec<ActiveProblem> = (0..150).chain(0..9).map(codes::no_session).collect();
    assert_eq!([0, 2, 3, 4].map(|second| lab.scan(second, &found).0), [0, 100, 50, 0]);
    let listed = lab.list(4, &found);
    assert!(listed.len() == 11 && listed[10].0.starts_with("140 more "), "{listed:?}");
    assert_eq!(lab.list(4, &found[..11])[10].0, found[10].what);
}

#[test]
fn an_incident_is_logged_once_and_ends_by_itself() {
    let mut lab = RegistryLab::new();
    let mut happens = |second| lab.registry.record_incident(codes::egress_quota("web"), lab.at(second));
    assert_eq!([happens(0), happens(5)], [true, false]);
    assert_eq!((lab.scan(14, &[]), lab.list(14, &[])[0].1), ((0, 0), 14));
    assert_eq!((lab.scan(15, &[]), lab.list(15, &[])), ((0, 1), Vec::new()));
}

/// Two problems that explain each other would hide each other.
#[test]
fn each_cause_exists_and_none_leads_back() {
    let all: Vec<_> = codes::all(&examples::value).into_iter().map(|(problem, _)| problem.code).collect();
    let named = |cause: &'static str| all.iter().filter(move |code| code.name.starts_with(cause));
    for code in &all {
        let mut causes: Vec<&str> = code.causes.to_vec();
        for _ in 0..all.len() {
            assert!(causes.iter().all(|cause| named(cause).next().is_some()), "{}: {causes:?}", code.name);
            let further = causes.iter().flat_map(|cause| named(cause)).flat_map(|cause| cause.causes);
            causes = Vec::from_iter(further.copied().collect::<BTreeSet<_>>());
        }
        assert!(causes.is_empty(), "{} is among its own causes", code.name);
    }
}

#[test]
fn each_example_belongs_to_a_problem() {
    let all = codes::all(&examples::value);
    for (code, argument, value) in examples::BY_CODE {
        let is_used = all.iter().any(|(problem, _)| problem.code.name == *code && problem.what.contains(*value));
        assert!(is_used, "remove the example of {argument} in {code}");
    }
}

#[test]
fn each_summary_is_read_at_a_glance() {
    for (ActiveProblem { code, parts, .. }, _) in codes::all(&examples::value) {
        let first_line = format!("  {} (for 59s)", parts.summary);
        assert!(first_line.len() <= 100, "move a part of the summary of {} into a clause: {first_line}", code.name);
    }
}

#[test]
fn a_row_gives_one_line_and_its_parts() {
    let ActiveProblem { what, parts, .. } = codes::silent_public("b", "", 7946, "`vxmesh node rm b`");
    assert_eq!(
        what,
        "host b does not answer, and its containers are unreachable: start its daemon, and open TCP and UDP port 7946; \
         only if the host is permanently lost, remove it with `vxmesh node rm b`"
    );
    assert_eq!(parts.summary, "host b does not answer");
    let lines = [
        "Its containers are unreachable.",
        "To do: start its daemon, and open TCP and UDP port 7946",
        "Only if the host is permanently lost: remove it with `vxmesh node rm b`",
    ];
    assert_eq!(parts.lines(), lines);

    let quoted = codes::host_removed("it was removed: leave");
    assert_eq!(quoted.what, "it was removed: leave");
    assert_eq!(quoted.parts.lines(), ["Cause: it was removed", "To do: leave"]);
}

#[test]
fn a_hosts_name_is_one_word_in_each_advised_command() {
    let value =
        |code: &str, argument: &str| if argument == "node" { "my nas" } else { examples::value(code, argument) };
    for (ActiveProblem { what, .. }, _) in codes::all(&value) {
        let mut commands = what.split('`').skip(1).step_by(2);
        assert!(!commands.any(|command| command.contains(" my nas")), "{what}");
    }
}

#[test]
fn no_part_shows_a_pasted_token() {
    let token = format!("vxmesh-1-{}", "a".repeat(40));
    let details = codes::plugin_socket_missing(&token, &token, &token).into_details(Duration::ZERO);
    assert!(!serde_json::to_string(&details).unwrap().contains(&token));
}

#[test]
fn a_problem_that_advises_a_setting_says_restart_or_reload() {
    // These name a setting as their cause.
    let exempt = ["egress_short_of_privileged_ports", "seccomp_missing"];
    let keys = DaemonSettings::default().resolve().unwrap().by_key();
    for (ActiveProblem { code, what, .. }, _) in codes::all(&examples::value) {
        let is_named = |key: &String| what.contains(&format!(" --{key}")) || what.contains(&format!("key `{key}`"));
        if keys.keys().any(is_named) && !exempt.contains(&code.name) {
            assert!(what.contains("restart") || what.contains("reload"), "{}: {what}", code.name);
        }
    }
}

#[test]
fn the_reference_is_up_to_date() {
    let mut page = String::from(
        "<!-- Generated from src/daemon/monitor/problem/codes/ by its tests. -->\n\n# All problems\n\n\
         These are the problems that [`vxmesh status`](problems.md) can report, grouped by kind. `vxmesh status --all` \
         shows each problem's code, which is `code` in the JSON output. The names, numbers and causes are examples. \
         Later versions may reword messages and add or split codes, but a problem's `kind` never changes.\n",
    );
    let mut kind = "";
    for (ActiveProblem { code, parts, .. }, note) in codes::all(&examples::value) {
        if std::mem::replace(&mut kind, code.kind) != code.kind {
            page += &format!("\n## {kind}\n\n| code | object | example | shown |\n| --- | --- | --- | --- |\n");
        }
        let delay = (!code.delay.is_zero()).then(|| format!("after {} s", code.delay.as_secs()));
        let causes = (!code.causes.is_empty()).then(|| format!("unless {}", code.causes.join(", ")));
        let shown = Vec::from_iter(delay.into_iter().chain(causes)).join(", ");
        let note = if note.is_empty() { "" } else { &format!("<br>*{}*", note.trim()) };
        let lines = [vec![format!("**{}**", parts.summary)], parts.lines()].concat().join("<br>");
        page += &format!("| {} | {} | {lines}{note} | {shown} |\n", code.name, code.object);
    }
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/problem-codes.md");
    if env::var_os("VXMESH_UPDATE_DOCS").is_some() {
        fs::write(file, &page).unwrap();
    }
    assert!(
        fs::read_to_string(file).is_ok_and(|committed| committed == page),
        "{file} is out of date: run `VXMESH_UPDATE_DOCS=1 tests/quick --lib --test docs -- reference`"
    );
}
