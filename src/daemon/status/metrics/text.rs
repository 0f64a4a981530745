//! The Prometheus text exposition format.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Display, Write};

#[derive(Default)]
pub(super) struct MetricsPage(String);

impl MetricsPage {
    /// Writes a gauge without labels.
    pub(super) fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.gauges(name, help, [("", value)]);
    }

    /// Writes a gauge. Each sample is its [`labels`] and its value.
    pub(super) fn gauges<L: Display, V: Display>(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (L, V)>,
    ) {
        self.metric(&format!("vxmesh_{name}"), "gauge", help, samples);
    }

    /// Writes a counter, and appends `_total` to its name.
    pub(super) fn counter<L: Display, V: Display>(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (L, V)>,
    ) {
        self.metric(&format!("vxmesh_{name}_total"), "counter", help, samples);
    }

    fn metric<L: Display, V: Display>(
        &mut self,
        name: &str,
        kind: &str,
        help: &str,
        samples: impl IntoIterator<Item = (L, V)>,
    ) {
        // Writing to a string cannot fail.
        let _ = writeln!(self.0, "# HELP {name} {}\n# TYPE {name} {kind}", help.trim());
        // Prometheus rejects the whole scrape if a series appears twice.
        let mut seen = BTreeSet::new();
        for (labels, value) in samples {
            let labels = labels.to_string();
            if !seen.contains(&labels) {
                let _ = writeln!(self.0, "{name}{labels} {value}");
                seen.insert(labels);
            }
        }
    }

    pub(super) fn into_text(self) -> String {
        self.0
    }
}

/// Formats a label set, and escapes its values.
pub(super) fn labels(labels: &[(&str, &str)]) -> String {
    let mut pairs = Vec::new();
    for (name, value) in labels {
        let value = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        pairs.push(format!("{name}=\"{value}\""));
    }
    format!("{{{}}}", pairs.join(","))
}

/// Makes a label value for each `(id, name)`. A name that is not unique gets the id's prefix appended.
pub(super) fn distinct(objects: impl IntoIterator<Item = (String, String)>) -> Vec<String> {
    let objects: Vec<(String, String)> = objects.into_iter().collect();
    let mut count: BTreeMap<&str, usize> = BTreeMap::new();
    for (_, name) in &objects {
        *count.entry(name).or_default() += 1;
    }

    let values = objects.iter().map(|(id, name)| match count[name.as_str()] {
        1 => name.clone(),
        _ => format!("{name} {id:.12}"),
    });
    values.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_breaks_the_page() {
        let objects = [("1f", "a"), ("2f", "b"), ("3f", "a"), ("4f", "a 1f"), ("5f", "\"\n\\")];
        let names = distinct(objects.map(|(id, name)| (id.to_owned(), name.to_owned())));
        let mut page = MetricsPage::default();
        page.gauges("up", "Up.", names.iter().map(|name| (labels(&[("peer", name)]), 1)));
        let expected = "# HELP vxmesh_up Up.\n\
            # TYPE vxmesh_up gauge\n\
            vxmesh_up{peer=\"a 1f\"} 1\n\
            vxmesh_up{peer=\"b\"} 1\n\
            vxmesh_up{peer=\"a 3f\"} 1\n\
            vxmesh_up{peer=\"\\\"\\n\\\\\"} 1\n";
        assert_eq!(page.into_text(), expected);
    }
}
