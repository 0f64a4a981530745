//! The cluster's problems as `status --cluster` and the web UI show them.
//!
//! Each host describes its problems from its own point of view. The reader is elsewhere, so the view says which host
//! "this host" is, and counts a problem against the host that has it, which may not be the one that reports it.

use serde::Serialize;

use crate::api::{ClusterHost, ClusterStatus, ProblemDetails};
use crate::daemon::monitor::problem::codes::{self, ProblemScope};

/// As many digits of an id as `vxmesh node ls` shows.
const SHORT_ID_LEN: usize = 12;

#[derive(Debug, Serialize)]
pub(in crate::cli) struct ClusterView {
    pub(in crate::cli) hosts: Vec<ShownHost>,
    pub(in crate::cli) problems: Vec<ShownProblem>,
    pub(in crate::cli) notes: Vec<String>,
}

#[derive(Debug, Serialize)]
pub(in crate::cli) struct ShownHost {
    #[serde(flatten)]
    host: ClusterHost,
    /// The name, followed by the id if another host has the same name.
    label: String,
    /// Whether the host has reported its own problems.
    pub(in crate::cli) checked: bool,
    /// The number of problems that the host has, whoever reports them.
    problems: usize,
}

#[derive(Debug, Serialize)]
pub(in crate::cli) struct ShownProblem {
    #[serde(flatten)]
    pub(in crate::cli) details: ProblemDetails,
    /// The labels of the hosts that report it.
    pub(in crate::cli) hosts: Vec<String>,
}

impl ClusterView {
    pub(in crate::cli) fn new(status: &ClusterStatus) -> ClusterView {
        let checked = ClusterHost::zip(&status.checked, &status.checked_ids);
        let unchecked = ClusterHost::zip(&status.unchecked, &status.unchecked_ids);
        let all = [&checked[..], &unchecked[..]].concat();

        let mut hosts = Vec::new();
        for (index, host) in all.iter().enumerate() {
            let checked = index < checked.len();
            hosts.push(ShownHost { host: host.clone(), label: label(host, &all), checked, problems: 0 });
        }

        let mut problems = Vec::new();
        for problem in &status.problems {
            let reporters = ClusterHost::zip(&problem.hosts, &problem.host_ids);
            for index in affected_hosts(&problem.details, &reporters, &hosts) {
                hosts[index].problems += 1;
            }

            let labels = Vec::from_iter(reporters.iter().map(|host| label(host, &all)));
            problems.push(ShownProblem { details: with_host_names(&problem.details, &labels), hosts: labels });
        }
        ClusterView { hosts, problems, notes: status.notes.clone() }
    }
}

fn label(host: &ClusterHost, all: &[ClusterHost]) -> String {
    let has_namesake = all.iter().any(|other| other.name == host.name && other.id != host.id);
    match host.id.get(..SHORT_ID_LEN) {
        Some(id) if has_namesake => format!("{} ({id})", host.name),
        _ => host.name.clone(),
    }
}

/// For a code that this version does not know, the problem's kind tells whether its object is a host.
fn scope(details: &ProblemDetails) -> ProblemScope {
    let by_kind = if details.problem.kind == "node" { ProblemScope::Path } else { ProblemScope::Host };
    details.code.as_deref().and_then(codes::scope_of).unwrap_or(by_kind)
}

/// The name of the other host, if the problem is about one or about the path to it.
fn peer_name(details: &ProblemDetails) -> Option<&str> {
    match scope(details) {
        ProblemScope::Peer | ProblemScope::Path => details.problem.object.as_deref(),
        ProblemScope::Host | ProblemScope::Cluster => None,
    }
}

/// The indexes of the hosts that have a problem.
fn affected_hosts(details: &ProblemDetails, reporters: &[ClusterHost], hosts: &[ShownHost]) -> Vec<usize> {
    let scope = scope(details);
    if scope == ProblemScope::Cluster {
        return Vec::new();
    }

    let (reporting, mut affected): (Vec<usize>, Vec<usize>) =
        (0..hosts.len()).partition(|&index| reporters.contains(&hosts[index].host));
    affected.retain(|&index| peer_name(details) == Some(&hosts[index].host.name));

    // A problem has only the peer's name. Of two hosts with that name, it means the one that did not answer.
    if affected.iter().any(|&index| !hosts[index].checked) {
        affected.retain(|&index| !hosts[index].checked);
    }

    // A host can report such a problem about itself, as with `node_namesakes`. It then counts against the reporters.
    if affected.is_empty() || scope != ProblemScope::Peer {
        affected.extend(reporting);
    }
    affected
}

/// Rewrites a problem for a reader on another host, who would take "run this here" to mean their own.
fn with_host_names(details: &ProblemDetails, reporters: &[String]) -> ProblemDetails {
    let (host, possessive) = match reporters {
        [only] => (format!("host {only}"), format!("host {only}'s")),
        _ => ("each of these hosts".to_owned(), "each host's".to_owned()),
    };
    let phrases = [
        ("this host's".to_owned(), possessive),
        ("this host".to_owned(), host.clone()),
        ("this daemon".to_owned(), format!("the daemon on {host}")),
        ("from here".to_owned(), format!("from {host}")),
        ("here".to_owned(), format!("on {host}")),
    ];

    let mut named = details.clone();
    named.edit_texts(|text| replace_phrases(text, &phrases));
    named.problem.object.clone_from(&details.problem.object);
    named
}

/// Replaces whole words only, and leaves commands between backticks alone. The first phrase that matches wins.
fn replace_phrases(text: &str, phrases: &[(String, String)]) -> String {
    let mut result = String::new();
    let mut rest = text;
    let mut is_in_command = false;
    while let Some(next) = rest.chars().next() {
        let may_replace = !is_in_command && (result.is_empty() || result.ends_with([' ', '(']));
        if may_replace && let Some((old, new)) = phrases.iter().find(|(old, _)| starts_with_words(rest, old)) {
            result += new;
            rest = &rest[old.len()..];
        } else {
            is_in_command ^= next == '`';
            result.push(next);
            rest = &rest[next.len_utf8()..];
        }
    }
    result
}

/// Punctuation may follow the words, but not more of a name, as in `here.example.com`.
fn starts_with_words(text: &str, words: &str) -> bool {
    let after = text.strip_prefix(words).map(|after| after.trim_start_matches([',', ';', ':', '.', ')']));
    after.is_some_and(|after| after.is_empty() || after.starts_with(' '))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The hosts a, b and another b have answered, and c has not. Their ids repeat the digits 1 to 4.
    fn view_of(code: &str, kind: &str, object: &str, what: &str, reporters: &[usize]) -> ClusterView {
        let name = |number: &usize| ["a", "b", "b", "c"][number - 1];
        let id = |number: &usize| number.to_string().repeat(64);
        let status = json!({
            "checked": ["a", "b", "b"], "checked_ids": [id(&1), id(&2), id(&3)],
            "unchecked": ["c"], "unchecked_ids": [id(&4)],
            "problems": [{
                "code": code, "kind": kind, "object": object, "what": what, "seconds": 0,
                "hosts": Vec::from_iter(reporters.iter().map(name)),
                "host_ids": Vec::from_iter(reporters.iter().map(id)),
            }],
            "notes": [],
        });
        parse(status)
    }

    fn parse(status: Value) -> ClusterView {
        ClusterView::new(&serde_json::from_value(status).unwrap())
    }

    fn counts(view: &ClusterView) -> Vec<usize> {
        view.hosts.iter().map(|host| host.problems).collect()
    }

    #[test]
    fn a_problem_counts_against_the_host_that_has_it() {
        for (code, kind, object, reporters, expected) in [
            ("silent_public", "node", "c", &[1, 2, 3][..], [0, 0, 0, 1]),
            ("node_unchecked", "node", "c", &[1], [0, 0, 0, 1]),
            ("unreached_not_parked", "underlay", "c", &[1], [0, 0, 0, 1]),
            ("node_cannot_write", "node", "a", &[2, 3], [1, 0, 0, 0]),
            ("node_claims_address", "node", "a", &[1], [1, 0, 0, 0]),
            ("path_lossy", "node", "a", &[3], [1, 0, 1, 0]),
            ("services_idle", "service", "a", &[1, 2, 3], [0, 0, 0, 0]),
            ("several_swarms", "engine", "", &[1, 2, 3], [0, 0, 0, 0]),
            ("of_a_later_version", "node", "a", &[3], [1, 0, 1, 0]),
            ("of_a_later_version", "disk", "a", &[3], [0, 0, 1, 0]),
            ("egress_quota", "outside", "c", &[2], [0, 1, 0, 0]),
        ] {
            assert_eq!(counts(&view_of(code, kind, object, "", reporters)), expected, "{code}");
        }
    }

    #[test]
    fn a_dead_host_is_told_from_its_healthy_namesake() {
        let view = parse(json!({
            "checked": ["a", "b"], "checked_ids": ["1", "2"], "unchecked": ["b"], "unchecked_ids": ["3"], "notes": [],
            "problems": [{
                "code": "silent_public", "kind": "node", "object": "b", "what": "", "seconds": 0,
                "hosts": ["a"], "host_ids": ["1"],
            }],
        }));
        assert_eq!(counts(&view), [0, 0, 1]);
    }

    #[test]
    fn texts_say_which_host_they_mean() {
        for (reporters, text, expected) in [
            (&[1][..], "port 80 is closed on this host", "port 80 is closed on host a"),
            (&[3], "this host cannot keep up", "host b (333333333333) cannot keep up"),
            (&[1, 2], "port 80 is closed on this host", "port 80 is closed on each of these hosts"),
            (&[1, 2], "check this host's link", "check each host's link"),
            (&[1], "run `echo here now` here, not there", "run `echo here now` on host a, not there"),
            (&[1], "restart this daemon (seen from here)", "restart the daemon on host a (seen from host a)"),
            (&[1], "here.example.com is not this hostname…", "here.example.com is not this hostname…"),
        ] {
            let view = view_of("path_slow", "node", "c", text, reporters);
            assert_eq!(view.problems[0].details.summary(), expected);
        }
    }
}
