//! The result as an SVG bar chart: a bar for each lane of each row, as long as its ratio to the kernel, with marks at
//! floor and goal.

use std::fmt::Write;

use super::lanes::BenchLaneKind;
use super::report::{BenchLaneResult, BenchReport, BenchRowResult};
use super::rows::BenchTarget;
use super::stats::three_digits;
use crate::host::os::build_profile::{UNOPTIMIZED_NOTE, is_unoptimized};

/// All in pixels.
const PLOT_WIDTH: f64 = 960.0;
const PLOT_LEFT: f64 = 190.0;
const PLOT_RIGHT: f64 = 220.0;
const PLOT_TOP: f64 = 104.0;
const PLOT_BAR_HEIGHT: f64 = 15.0;
const ROW_TITLE: f64 = 24.0;
const ROW_GAP: f64 = 16.0;
const PLOT_MARGIN: f64 = 20.0;

/// The longest ratio that is drawn to scale; anything above is cut off there.
const PLOT_MAX_RATIO: f64 = 5.0;

/// Draws the benchmark's results as a bar chart, and returns the SVG text. Each row (a measurement) gets a bar for each
/// lane (a setup under test), as long as its ratio to the row's reference lane, such as the kernel's VXLAN.
pub fn svg(report: &BenchReport) -> String {
    let rows: Vec<&BenchRowResult> = report.rows.iter().filter(|row| is_plottable(row)).collect();
    let axis = PlotAxis::fitting(&rows);
    let height = PLOT_TOP + rows.iter().map(|row| height_of(row)).sum::<f64>() + PLOT_MARGIN * 2.0;

    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {PLOT_WIDTH} {height}\" width=\"{PLOT_WIDTH}\" \
         height=\"{height}\" font-family=\"system-ui, 'DejaVu Sans', sans-serif\" font-size=\"12\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"#ffffff\"/>\n"
    );
    heading(&mut out, report);
    axis.grid(&mut out, height);
    let mut y = PLOT_TOP;
    for row in rows {
        draw(&mut out, &axis, row, y);
        y += height_of(row);
    }
    out += "</svg>\n";
    out
}

/// Bars need a reference, and a longer one must mean better. With the target `AtMostMore`, less is better.
fn is_plottable(row: &BenchRowResult) -> bool {
    row.reference.is_some() && !matches!(row.target, BenchTarget::AtMostMore { .. })
}

/// From ratios to horizontal positions.
struct PlotAxis {
    /// The ratio at the right end.
    end: f64,
}

impl PlotAxis {
    /// An axis that ends 5 % after the longest bar, and always well after the reference's ratio of 1.
    fn fitting(rows: &[&BenchRowResult]) -> PlotAxis {
        let ratios = rows.iter().flat_map(|row| &row.lanes).filter_map(|lane| lane.ratio);
        let largest = ratios.map(|ratio| ratio.median).fold(1.0, f64::max);
        PlotAxis { end: (largest * 1.05).clamp(1.5, PLOT_MAX_RATIO) }
    }

    fn x(&self, ratio: f64) -> f64 {
        PLOT_LEFT + ratio.clamp(0.0, self.end) / self.end * (PLOT_WIDTH - PLOT_LEFT - PLOT_RIGHT)
    }

    /// Draws lines at halves, or at whole numbers if there would be too many, and a strong one at
    /// the kernel's ratio.
    fn grid(&self, out: &mut String, height: f64) {
        let step = if self.end > 3.0 { 1.0 } else { 0.5 };
        let top = PLOT_TOP - 8.0;
        let bottom = height - PLOT_MARGIN;
        let mut ratio = 0.0;
        while ratio <= self.end {
            let colour = if ratio == 1.0 { "#666666" } else { "#e4e4e4" };
            line(out, self.x(ratio), (top, bottom), colour);
            let label = if ratio == 1.0 { "1 = kernel".into() } else { format!("{ratio}") };
            text(out, (self.x(ratio), top - 4.0), "middle", "#666666", &label);
            ratio += step;
        }
    }
}

fn height_of(row: &BenchRowResult) -> f64 {
    ROW_TITLE + row.lanes.len() as f64 * PLOT_BAR_HEIGHT + ROW_GAP
}

fn heading(out: &mut String, report: &BenchReport) {
    let machine = &report.machine;
    let title = format!("vxmesh {} relative to the kernel: higher is better", report.version);
    let place = format!(
        "{}, {} cores, Linux {}, {}, {} build, {} rounds of {} s",
        machine.cpu, machine.cores, machine.kernel, report.date, report.build, report.rounds, report.seconds
    );
    let _ = writeln!(
        out,
        "<text x=\"{PLOT_MARGIN}\" y=\"28\" font-size=\"18\" font-weight=\"600\" fill=\"#1a1a1a\">{}</text>",
        escaped(&title)
    );
    text(out, (PLOT_MARGIN, 46.0), "start", "#666666", &place);
    let legend = "bar: median of the rounds; thin line: lowest to highest round; red: modest target, green: goal";
    text(out, (PLOT_MARGIN, 62.0), "start", "#666666", legend);
    if is_unoptimized() {
        text(out, (PLOT_MARGIN, 78.0), "start", "#1a1a1a", UNOPTIMIZED_NOTE);
    }
}

/// Draws a row with its title, its bars and its target.
fn draw(out: &mut String, axis: &PlotAxis, row: &BenchRowResult, top: f64) {
    let _ = writeln!(
        out,
        "<text x=\"{PLOT_MARGIN}\" y=\"{}\" font-size=\"13\" font-weight=\"600\" fill=\"#1a1a1a\" stroke=\"#ffffff\" \
         stroke-width=\"4\" paint-order=\"stroke\">{}</text>",
        top + 16.0,
        escaped(row.title)
    );
    for (n, lane) in row.lanes.iter().enumerate() {
        bar(out, axis, row, lane, top + ROW_TITLE + n as f64 * PLOT_BAR_HEIGHT);
    }

    // Mark the floor and the goal on the bar of the lane that the target is about.
    let BenchTarget::Ratio { floor, goal } = row.target else { return };
    let subject_index = row.lanes.iter().position(|lane| Some(lane.lane) == row.subject);
    let y = top + ROW_TITLE + subject_index.unwrap_or(0) as f64 * PLOT_BAR_HEIGHT;
    for (ratio, colour) in [(floor, "#c0392b"), (goal, "#1e8449")] {
        let x = axis.x(ratio);
        let bottom = y + PLOT_BAR_HEIGHT;
        let _ = writeln!(
            out,
            "<line x1=\"{x:.1}\" x2=\"{x:.1}\" y1=\"{}\" y2=\"{bottom}\" stroke=\"{colour}\" stroke-width=\"2.5\"/>",
            y - 2.0
        );
    }
}

fn bar(out: &mut String, axis: &PlotAxis, row: &BenchRowResult, lane: &BenchLaneResult, y: f64) {
    let baseline = y + PLOT_BAR_HEIGHT - 4.0;
    text(out, (PLOT_LEFT - 8.0, baseline), "end", "#333333", &lane.lane.to_string());
    let Some(ratio) = lane.ratio else { return };
    let start = axis.x(0.0);
    let end = axis.x(ratio.median);
    let _ = writeln!(
        out,
        "<rect x=\"{start}\" y=\"{}\" width=\"{:.1}\" height=\"{}\" fill=\"{}\"/>",
        y + 1.0,
        (end - start).max(1.0),
        PLOT_BAR_HEIGHT - 3.0,
        colour(lane.lane)
    );
    // Whiskers from the slowest round to the fastest.
    let low = axis.x(ratio.min);
    let high = axis.x(ratio.max);
    let middle = y + PLOT_BAR_HEIGHT / 2.0 - 0.5;
    let _ =
        writeln!(out, "<line x1=\"{low:.1}\" x2=\"{high:.1}\" y1=\"{middle}\" y2=\"{middle}\" stroke=\"#333333\"/>");
    let label = format!("{:.2}  ({} {})", ratio.median, three_digits(lane.value.median), row.unit);
    text(out, (axis.x(axis.end) + 10.0, baseline), "start", "#333333", &label);
}

fn colour(kind: BenchLaneKind) -> &'static str {
    match kind {
        BenchLaneKind::Veth => "#d5d8dc",
        BenchLaneKind::VxmeshVip => "#7d3c98",
        BenchLaneKind::VxmeshPlain => "#aed6f1",
        BenchLaneKind::VxmeshAes
        | BenchLaneKind::VxmeshChacha
        | BenchLaneKind::VxmeshEncrypted
        | BenchLaneKind::VxmeshRelayed
        | BenchLaneKind::OneWorkerAes
        | BenchLaneKind::TwoWorkersAes => "#1e8449",
        _ if kind.is_ours() => "#2e86c1",
        _ => "#85929e",
    }
}

fn line(out: &mut String, x: f64, (top, bottom): (f64, f64), colour: &str) {
    let _ = writeln!(out, "<line x1=\"{x:.1}\" x2=\"{x:.1}\" y1=\"{top}\" y2=\"{bottom}\" stroke=\"{colour}\"/>");
}

fn text(out: &mut String, (x, y): (f64, f64), anchor: &str, colour: &str, text: &str) {
    let _ = writeln!(
        out,
        "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\" fill=\"{colour}\">{}</text>",
        escaped(text)
    );
}

/// Escapes text for an XML element.
fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::super::report::tests::example;
    use super::*;

    /// Whether every element is closed, in the right order; returns their names.
    fn elements(xml: &str) -> Vec<String> {
        let (mut open, mut seen) = (Vec::new(), Vec::new());
        for tag in xml.split('<').skip(1) {
            let (tag, text) = tag.split_once('>').unwrap();
            assert!(!text.contains(['>']), "{text}");
            assert_eq!(tag.matches('"').count() % 2, 0, "{tag}");
            if let Some(name) = tag.strip_prefix('/') {
                assert_eq!(open.pop().as_deref(), Some(name));
                continue;
            }
            let name = tag.split([' ', '/']).next().unwrap().to_owned();
            if !tag.ends_with('/') {
                open.push(name.clone());
            }
            seen.push(name);
        }
        assert!(open.is_empty(), "{open:?}");
        seen
    }

    #[test]
    fn is_well_formed_and_has_a_bar_for_each_ratio() {
        let report = example();
        let svg = svg(&report);
        let seen = elements(&svg);
        let bars = report.rows.iter().flat_map(|r| &r.lanes).filter(|l| l.ratio.is_some()).count();
        assert_eq!(seen.iter().filter(|name| *name == "rect").count(), bars + 1, "{svg}");
        assert!(svg.contains("A &amp; B &lt;CPU&gt;"), "{svg}");
        assert!(!svg.contains("NaN") && !svg.contains("inf"), "{svg}");
    }

    #[test]
    fn nothing_to_draw_is_still_a_picture() {
        let mut report = example();
        report.rows.clear();
        elements(&svg(&report));
    }
}
