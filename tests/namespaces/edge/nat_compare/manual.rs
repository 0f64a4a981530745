//! Compares the observations of both labs with the manual's table of differences.

use super::scene::{Path, Variant};

const TABLE_HEADER: &str = "| situation | kernel NAT | vxmesh | reason |";

/// What one run has observed in each lab. `None` if it has not come to an end.
pub(super) struct Comparison {
    pub(super) situation: &'static str,
    pub(super) variant: Variant,
    pub(super) kernel: Option<String>,
    pub(super) vxmesh: Option<String>,
}

/// `| situation (egress, IPv4) | kernel's observation | vxmesh's | reason |`. Without brackets, a row holds for all
/// variants of its situation.
struct Row<'a> {
    situation: &'a str,
    only: Vec<&'a str>,
    observed: [String; 2],
}

impl<'a> Row<'a> {
    fn parse(line: &'a str) -> Row<'a> {
        let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
        let [first, kernel, vxmesh, reason] = cells[..] else { panic!("not four cells: {line}") };
        assert!(!reason.is_empty(), "no reason: {line}");
        let (situation, only) = match first.strip_suffix(')').and_then(|first| first.rsplit_once(" (")) {
            Some((situation, only)) => (situation, only.split(", ").collect()),
            None => (first, Vec::new()),
        };
        Row { situation, only, observed: [kernel, vxmesh].map(|cell| cell.replace('`', "")) }
    }

    fn covers(&self, run: &Comparison) -> bool {
        let words = [if run.variant.path == Path::Egress { "egress" } else { "ingress" }, run.variant.family()];
        self.situation == run.situation && self.only.iter().all(|word| words.contains(word))
    }
}

/// What the page says wrongly, or does not say.
pub(super) fn faults(page: &str, runs: &[Comparison]) -> Vec<String> {
    let (_, table) = page.split_once(TABLE_HEADER).expect("the page has the table");
    let rows: Vec<Row<'_>> = table.lines().skip(2).take_while(|line| line.starts_with('|')).map(Row::parse).collect();
    let unobserved = rows.iter().filter(|row| !runs.iter().any(|run| row.covers(run)));
    let unobserved = unobserved.map(|row| format!("{} {:?}: no test observes this row", row.situation, row.only));
    let wrong = runs.iter().filter_map(|run| {
        let name = format!("{} ({})", run.situation, run.variant);
        let (Some(kernel), Some(vxmesh)) = (&run.kernel, &run.vxmesh) else {
            return Some(format!("{name}: has not come to an end: {:?} | {:?}", run.kernel, run.vxmesh));
        };
        let mut rows = rows.iter().filter(|row| row.covers(run)).peekable();
        let fault = match (rows.peek().is_some(), kernel == vxmesh) {
            (false, true) => return None,
            (false, false) => "the table lacks this difference",
            (true, true) => "this is no difference any more",
            (true, false) if rows.all(|row| row.observed.each_ref() == [kernel, vxmesh]) => return None,
            (true, false) => "the table has other observations",
        };
        Some(format!("{name}: {fault}: {kernel} | {vxmesh}"))
    });
    wrong.chain(unobserved).collect()
}

#[test]
fn a_table_that_is_incomplete_or_outdated_is_found_out() {
    let faults = |rows: &str, vxmesh: Option<&str>| {
        let (variant, kernel) = (Variant { path: Path::Egress, v6: false }, Some("kept".to_owned()));
        let run = Comparison { situation: "port", variant, kernel, vxmesh: vxmesh.map(str::to_owned) };
        faults(&format!("{TABLE_HEADER}\n| --- |\n{rows}"), &[run]).join("\n")
    };
    let row = "| port (egress, IPv4) | kept | `changed` | why |";
    assert_eq!(faults("", Some("kept")) + &faults(row, Some("changed")), "");
    assert!(faults("", Some("changed")).contains("lacks this difference"));
    assert!(faults(row, Some("kept")).contains("no difference any more"));
    assert!(faults(row, Some("lost")).contains("other observations"));
    assert!(faults(row, None).contains("not come to an end"));
    let other_family = faults(&row.replace("IPv4", "IPv6"), Some("changed"));
    assert!(other_family.contains("lacks this difference") && other_family.contains("no test observes"));
}
