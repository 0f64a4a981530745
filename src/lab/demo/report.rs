//! The demo's output: steps, commands, checks and a summary.
//!
//! The story has the chapters, what is featured in them, and what has failed. The full output adds all other steps,
//! commands and checks. Both run and count the same checks.

use std::cell::Cell;
use std::fmt::Display;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anstyle::{AnsiColor, Style};

const TITLE: Style = Style::new().bold();
const DIM: Style = Style::new().dimmed();
const GOOD: Style = AnsiColor::Green.on_default();
const BAD: Style = AnsiColor::Red.on_default().bold();

/// The width of a terminal that has just been opened.
const DEMO_COLUMNS: usize = 80;
/// Width of the column with the names of checks.
const CHECK_NAME_WIDTH: usize = 40;
/// Where the column with the results of checks begins.
const CHECK_RESULT_COLUMN: usize = CHECK_NAME_WIDTH + 6;

/// How much the demo prints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DemoDetail {
    /// About one screen, for a person who wants to see what vxmesh does.
    Story,
    /// Every command and check.
    Full,
}

/// Prints, and counts what passed and failed. Colours appear on terminals only. A closed stdout does not stop the demo.
#[derive(Debug)]
pub(super) struct DemoReport {
    detail: DemoDetail,
    start: Instant,
    /// The number of chapters so far.
    chapters: usize,
    /// Whether the story shows the next item.
    is_featured: Cell<bool>,
    passed: usize,
    failed: usize,
    silent: Arc<AtomicBool>,
}

impl DemoReport {
    pub(super) fn new(detail: DemoDetail) -> DemoReport {
        DemoReport {
            detail,
            start: Instant::now(),
            chapters: 0,
            is_featured: Cell::new(false),
            passed: 0,
            failed: 0,
            silent: Arc::default(),
        }
    }

    /// A flag that suppresses all output: checks would fail just because the lab is being torn down.
    pub(super) fn silencer(&self) -> Arc<AtomicBool> {
        self.silent.clone()
    }

    /// Prints lines without formatting, also in the story.
    pub(super) fn text(&self, text: impl Display) {
        if !self.silent.load(Ordering::Relaxed) {
            let mut out = anstream::stdout().lock();
            let _: io::Result<()> = writeln!(out, "{text}").and_then(|()| out.flush());
        }
    }

    /// Makes the next command, remark or check part of the story.
    pub(super) fn featured(&mut self) -> &mut DemoReport {
        self.featured_if(true)
    }

    pub(super) fn featured_if(&mut self, condition: bool) -> &mut DemoReport {
        self.is_featured.set(condition);
        self
    }

    /// Prints a command, a remark or a check, unless the story leaves it out.
    fn item(&self, text: impl Display) {
        if self.is_featured.take() || self.detail == DemoDetail::Full {
            self.text(text);
        }
    }

    /// Starts the next chapter of the story.
    pub(super) fn chapter(&mut self, title: &str) {
        self.chapters += 1;
        self.text(format_args!("\n{TITLE}{}. {title}{TITLE:#}", self.chapters));
    }

    /// Starts a step within a chapter. Only the full output has its title.
    pub(super) fn step(&self, title: &str) {
        self.item(format_args!("\n   {TITLE}{title}{TITLE:#}"));
    }

    /// Shows the command that would do the same.
    pub(super) fn command(&self, host: &str, command: impl Display) {
        let indent = host.len() + 5;
        // An option stays on one line with its value.
        let command = command.to_string().replace(" --", "\n--");
        let command = wrap(command.lines(), indent + 4, &format!(" \\\n{:indent$}  ", ""));
        self.item(format_args!("   {DIM}{host}${DIM:#} {command}"));
    }

    /// Shows a command that the user can paste. A line may end after each of its parts.
    pub(super) fn paste(&self, parts: &[&str]) {
        self.text(format_args!("   {}", wrap(parts.iter().copied(), 7, " \\\n     ")));
    }

    pub(super) fn remark(&self, text: impl Display) {
        self.item(format_args!("   {DIM}{}{DIM:#}", wrap(text.to_string().split(' '), 3, "\n   ")));
    }

    /// Shows a row of a table that a command has printed. The last column is wrapped.
    pub(super) fn row(&self, columns: &str, last: &str) {
        let indent = columns.chars().count() + 5;
        self.item(format_args!("     {columns}{}", wrap(last.split(' '), indent, &format!("\n{:indent$}", ""))));
    }

    /// Reports the result of a check.
    pub(super) fn check(&mut self, what: impl Display, saw: anyhow::Result<impl Display>) {
        let what = what.to_string();
        let next_line = format!("\n{:CHECK_RESULT_COLUMN$}", "");
        let gap = if what.chars().count() > CHECK_NAME_WIDTH { &next_line } else { " " };
        let what = format!("{:CHECK_NAME_WIDTH$}{gap}", wrap(what.split(' '), 5, "\n     "));

        match saw {
            Ok(saw) => {
                self.passed += 1;
                let result = wrap(saw.to_string().split(' '), CHECK_RESULT_COLUMN, &next_line);
                self.item(format_args!("   {GOOD}✓{GOOD:#} {what}{result}"));
            }
            Err(error) => {
                self.failed += 1;
                let result = wrap(format!("{error:#}").split(' '), CHECK_RESULT_COLUMN, &next_line);
                self.featured().item(format_args!("   {BAD}✗{BAD:#} {what}{BAD}{result}{BAD:#}"));
            }
        }
    }

    /// Prints how many checks passed.
    pub(super) fn summary(&self) {
        let seconds = self.start.elapsed().as_secs_f64();
        let hint = if self.detail == DemoDetail::Story { " (--verbose lists them)" } else { "" };
        let (style, mark) = if self.failed == 0 { (GOOD, "✓") } else { (BAD, "✗") };
        self.text(format_args!(
            "\n{style}{mark} {} checks passed, {} failed{style:#}, in {seconds:.1} s{hint}",
            self.passed, self.failed
        ));
    }

    /// An error if a check failed.
    pub(super) fn verdict(&self) -> anyhow::Result<()> {
        match self.failed {
            0 => Ok(()),
            1 => anyhow::bail!("one demo check failed"),
            n => anyhow::bail!("{n} demo checks failed"),
        }
    }
}

/// Joins words by spaces, or by `line_break` where a line is full. `taken` columns of each line are not for the words.
/// A word is never cut, since it may be a path.
fn wrap<'a>(words: impl Iterator<Item = &'a str>, taken: usize, line_break: &str) -> String {
    let mut text = String::new();
    let mut column = taken;
    for word in words {
        let width = word.chars().count();
        if column > taken && column + 1 + width > DEMO_COLUMNS {
            text += line_break;
            column = taken;
        } else if column > taken {
            text.push(' ');
            column += 1;
        }
        text += word;
        column += width;
    }
    text
}

/// `41 ms`, or `1.2 s` from a second on.
pub(super) fn time(duration: Duration) -> String {
    match duration.as_millis() {
        ms @ 0..1000 => format!("{ms} ms"),
        _ => format!("{:.1} s", duration.as_secs_f64()),
    }
}

/// `812 B`, `61.4 KiB` or `1.0 GiB`.
pub(super) fn size(bytes: f64) -> String {
    let mut value = bytes;
    for unit in ["B", "KiB", "MiB"] {
        if value < 1024.0 {
            let digits = usize::from(unit != "B");
            return format!("{value:.digits$} {unit}");
        }
        value /= 1024.0;
    }
    format!("{value:.1} GiB")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_read_well() {
        assert_eq!(time(Duration::from_millis(41)), "41 ms");
        assert_eq!(time(Duration::from_millis(1249)), "1.2 s");
        assert_eq!(size(812.0), "812 B");
        assert_eq!(size(62_900.0), "61.4 KiB");
        assert_eq!(size((1u64 << 30) as f64), "1.0 GiB");
    }

    #[test]
    fn lines_end_between_words() {
        let wrapped = |text: &str| wrap(text.split(' '), DEMO_COLUMNS - 10, "|");
        assert_eq!(wrapped("käse ääääå more words"), "käse ääääå|more words");
        assert_eq!(wrapped("at /a/very/long/path it is"), "at|/a/very/long/path|it is");
    }

    #[test]
    fn one_failure_is_a_failure() {
        let mut report = DemoReport::new(DemoDetail::Full);
        report.silencer().store(true, Ordering::Relaxed);
        report.check("good", anyhow::Ok("fine"));
        assert!(report.verdict().is_ok());
        report.check("bad", Err::<&str, _>(anyhow::anyhow!("broken")));
        assert_eq!(report.verdict().unwrap_err().to_string(), "one demo check failed");
        assert_eq!((report.passed, report.failed), (1, 1));
    }
}
