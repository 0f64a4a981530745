//! Output for people and scripts: tables and JSON on stdout, sentences on stderr.

pub(super) mod cluster_view;
pub(super) mod container_names;
pub(super) mod help;
pub(super) mod log;
pub(super) mod seal;
pub(super) mod template;
pub(super) mod traffic_text;

use std::fmt;
use std::io::{self, Write};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anstyle::{AnsiColor, Style};
use clap::{Args, ValueEnum};
use comfy_table::{ColumnConstraint, ContentArrangement, Table};
use serde::Serialize;

use crate::host::os::progress::ProgressLine;
pub(super) use crate::host::os::stderr::{escape_control, print_error, report};

/// Requests that the daemon gets concurrently, at most.
const MAX_CONCURRENT_API_REQUESTS: usize = 64;

/// How a verb prints: for people, or for scripts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum OutputFormat {
    Table,
    Json,
}

/// The option of every verb that prints a table unless told otherwise.
#[derive(Debug, Args)]
pub(super) struct FormatArg {
    /// Output format
    #[arg(long, value_enum, default_value_t = OutputFormat::Table, value_name = "FORMAT")]
    #[arg(default_value_if("json", "true", "json"))]
    pub(super) format: OutputFormat,
    #[command(flatten)]
    pub(super) _json: JsonFlag,
}

// `--json`, as many other tools spell `--format json`. It only changes the default of `--format`.
#[derive(Debug, Default, Args)]
pub(super) struct JsonFlag {
    /// The same as --format json
    #[arg(id = "json", long = "json", hide = true, conflicts_with = "format")]
    _is_given: bool,
}

impl FormatArg {
    /// Prints `text` for people, or `value` for scripts.
    pub(super) fn show(&self, value: &impl Serialize, text: &str) -> anyhow::Result<()> {
        match self.format {
            OutputFormat::Table => print(text),
            OutputFormat::Json => json(value),
        }
    }

    /// As [`FormatArg::show`], for one line without its newline.
    pub(super) fn line(&self, value: &impl Serialize, line: &str) -> anyhow::Result<()> {
        self.show(value, &format!("{line}\n"))
    }
}

/// Writes to stdout, with styles only where a terminal shows them. EPIPE (`| head`) is not an error.
pub(super) fn print(text: &str) -> anyhow::Result<()> {
    write(text).map(drop)
}

/// As [`print()`]. Returns whether there still is a reader.
pub(super) fn write(text: &str) -> anyhow::Result<bool> {
    let mut stdout = anstream::stdout().lock();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(e) => Err(anyhow::Error::new(e).context("cannot write to stdout")),
    }
}

/// Prints a value as indented JSON.
pub(super) fn json(value: &impl Serialize) -> anyhow::Result<()> {
    print(&lines(serde_json::to_string_pretty(value)?.lines()))
}

/// Values as JSON, one a line.
pub(super) fn json_lines(values: &[impl Serialize]) -> serde_json::Result<String> {
    values.iter().map(|value| Ok(escape_control(&serde_json::to_string(value)?) + "\n")).collect()
}

/// Prints names, one a line, or as a JSON array.
pub(super) fn names(names: &[String], format: OutputFormat) -> anyhow::Result<()> {
    FormatArg { format, _json: JsonFlag::default() }.show(&names, &lines(names))
}

/// Texts made [`escape_control`], one a line.
pub(super) fn lines(texts: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    texts.into_iter().map(|text| escape_control(text.as_ref()) + "\n").collect()
}

/// The cells of a table.
pub(super) type TableRows = Vec<Vec<String>>;

/// Rows below their header, or nothing if there are no rows.
pub(super) fn headed(header: Vec<String>, rows: TableRows) -> TableRows {
    if rows.is_empty() { rows } else { std::iter::once(header).chain(rows).collect() }
}

/// A row of [`columns`].
pub(super) fn row<const N: usize>(cells: [&str; N]) -> Vec<String> {
    cells.map(String::from).into()
}

/// Columns under capitals, without lines, as `docker … ls` draws them.
pub(super) fn table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    columns("", std::iter::once(header.iter().map(|&h| h.to_owned()).collect()).chain(rows))
}

/// Columns without a header, each line after `indent`. On a terminal, cells that are too wide have several lines.
pub(super) fn columns(indent: &str, rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let rows = rows.into_iter().map(|row| row.iter().map(|cell| escape_control(cell)).collect());
    let terminal = terminal_size::terminal_size_of(io::stdout());
    coloured(&fit(rows.collect(), terminal.map(|(width, _)| width.0), indent))
}

/// Replaces the markers of [`highlight`] with ANSI colour.
pub(super) fn coloured(text: &str) -> String {
    text.replace(HIGHLIGHT_START, &format!("{HIGHLIGHT_STYLE}")).replace(HIGHLIGHT_END, &format!("{HIGHLIGHT_STYLE:#}"))
}

/// Draws rows within a width, if no word must be split for that. Lists get a line for each item, then the sentences of
/// the [`wrapped_column`] are wrapped.
fn fit(mut rows: Vec<Vec<String>>, width: Option<u16>, indent: &str) -> String {
    let text = draw(&rows, None, indent);
    let Some(width) = width.filter(|width| widest(text.lines()) > usize::from(*width)) else {
        return text;
    };

    // A cell without spaces may be a list.
    for cell in rows.iter_mut().flatten().filter(|cell| !cell.contains(' ')) {
        *cell = cell.replace(',', ",\n");
    }
    let text = draw(&rows, None, indent);
    let text_width = widest(text.lines());

    let wrapped = wrapped_column(&rows);
    let sentences = rows.iter().filter_map(|row| row.get(wrapped)).flat_map(|cell| cell.lines());
    let other_columns_width = text_width - widest(sentences.clone());
    let wrapped_width = other_columns_width + widest(sentences.flat_map(str::split_whitespace));
    if text_width > width.into() && wrapped_width <= width.into() {
        return draw(&rows, Some(width - indent.len() as u16), indent);
    }
    text
}

/// The column that may have sentences: the last one, or the one before it if the last has ids below its header.
fn wrapped_column(rows: &[Vec<String>]) -> usize {
    let last = rows.iter().map(Vec::len).max().unwrap_or_default().saturating_sub(1);
    let ends_with_ids = rows.len() > 1 && rows[1..].iter().all(|row| row.get(last).is_some_and(|id| is_short_id(id)));
    last.saturating_sub(usize::from(ends_with_ids))
}

fn widest<'a>(lines: impl Iterator<Item = &'a str>) -> usize {
    lines.map(visible_width).max().unwrap_or_default()
}

fn visible_width(line: &str) -> usize {
    line.chars().filter(|c| ![HIGHLIGHT_START, HIGHLIGHT_END].contains(c)).count()
}

/// Draws rows. With a width, the [`wrapped_column`] is wrapped.
fn draw(rows: &[Vec<String>], width: Option<u16>, indent: &str) -> String {
    let mut table = Table::new();
    table.load_style(comfy_table::presets::NOTHING).add_rows(rows);
    if let Some(width) = width {
        table.set_content_arrangement(ContentArrangement::Dynamic).set_width(width);
    }
    let last = table.column_count().saturating_sub(1);
    let wrapped = wrapped_column(rows);
    for (n, column) in table.column_iter_mut().enumerate() {
        column.set_padding((0, if n < last { 3 } else { 0 }));
        if n != wrapped {
            column.set_constraint(ColumnConstraint::ContentWidth);
        }
    }
    table.lines().map(|line| format!("{indent}{}\n", line.trim_end())).collect()
}

const HIGHLIGHT_STYLE: Style = AnsiColor::Red.on_default();
/// Zero-width markers around text to highlight. [`coloured`] replaces them after the layout, because the table would
/// count ANSI escapes as width.
const HIGHLIGHT_START: char = '\u{2061}';
const HIGHLIGHT_END: char = '\u{2062}';

/// Highlights text in red. The words must carry the meaning too, since pipes get no colour.
pub(super) fn highlight(text: impl fmt::Display) -> String {
    format!("{HIGHLIGHT_START}{text}{HIGHLIGHT_END}")
}

/// The first twelve digits of an id, as Docker shows it.
pub(super) fn short(id: &str) -> String {
    id.chars().take(12).collect()
}

/// Whether a word has the form of a [`short`] id.
pub(super) fn is_short_id(word: &str) -> bool {
    word.len() == 12 && word.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Seconds for people.
pub(super) fn duration(seconds: u64) -> String {
    humantime::format_duration(Duration::from_secs(seconds)).to_string()
}

/// A list in one cell; `-` if empty, so that columns stay countable.
pub(super) fn list<T: fmt::Display>(items: impl IntoIterator<Item = T>) -> String {
    let items: Vec<String> = items.into_iter().map(|i| i.to_string()).collect();
    if items.is_empty() { "-".into() } else { items.join(",") }
}

/// Does `work`. Meanwhile, a terminal shows `what` and the elapsed time.
pub(super) fn with_progress<T>(what: &str, work: impl FnOnce() -> T) -> T {
    let progress = ProgressLine::new();
    let (done, over) = mpsc::channel::<()>();
    thread::scope(|scope| {
        scope.spawn(move || {
            let start = Instant::now();
            loop {
                progress.show(&format!("{what} ({} s)", start.elapsed().as_secs()));
                if over.recv_timeout(Duration::from_secs(1)) != Err(RecvTimeoutError::Timeout) {
                    break progress.clear();
                }
            }
        });
        let result = work();
        drop(done);
        result
    })
}

/// The errors of a verb that has failed for some of its objects.
#[derive(Debug)]
pub(super) struct CommandFailures(Vec<anyhow::Error>);

impl CommandFailures {
    /// The error for a failure that was already logged.
    pub(super) fn already_logged() -> CommandFailures {
        CommandFailures(Vec::new())
    }
}

impl fmt::Display for CommandFailures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} failed", self.0.len())
    }
}

impl std::error::Error for CommandFailures {}

/// Does `work` for every name, also after failures. Returns the results, and the failures.
pub(super) fn each<T>(
    names: &[String],
    mut work: impl FnMut(&str) -> anyhow::Result<T>,
) -> (Vec<T>, anyhow::Result<()>) {
    partition_results(names.iter().map(|name| work(name)))
}

/// As [`each`], but concurrently: some may take long.
pub(super) fn each_at_once<I: Sync, T: Send>(
    items: &[I],
    work: impl Fn(&I) -> anyhow::Result<T> + Sync,
) -> (Vec<T>, anyhow::Result<()>) {
    let mut results = Vec::new();
    for items in items.chunks(MAX_CONCURRENT_API_REQUESTS) {
        thread::scope(|scope| {
            let work = &work;
            let threads: Vec<_> = items.iter().map(|i| scope.spawn(move || work(i))).collect();
            results.extend(
                threads
                    .into_iter()
                    .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))),
            );
        });
    }
    partition_results(results.into_iter())
}

fn partition_results<T>(results: impl Iterator<Item = anyhow::Result<T>>) -> (Vec<T>, anyhow::Result<()>) {
    let mut done = Vec::new();
    let mut failed = Vec::new();
    for result in results {
        match result {
            Ok(value) => done.push(value),
            Err(error) => failed.push(error),
        }
    }
    (done, if failed.is_empty() { Ok(()) } else { Err(CommandFailures(failed).into()) })
}

/// One sentence on stderr for each thing that failed.
pub(super) fn report_error(error: anyhow::Error) {
    let errors = match error.downcast::<CommandFailures>() {
        Ok(failures) => failures.0,
        Err(error) => vec![error],
    };
    for error in &errors {
        print_error(&format!("{error:#}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sentences_before_a_column_of_ids_are_wrapped() {
        let rows = [["NAME", "REASON", "ID"], ["web", "its health check has failed", "0123456789ab"]];
        let text = fit(rows.map(|row| row.map(str::to_owned).to_vec()).to_vec(), Some(40), "");
        assert!(widest(text.lines()) <= 40 && text.contains("0123456789ab"), "{text}");
    }

    #[test]
    fn tables_line_up_and_end_where_the_text_ends() {
        let text = table(&["ID", "NAME"], [vec!["1234".into(), "a".into()]]);
        assert_eq!(text, "ID     NAME\n1234   a\n");
        assert_eq!(table(&["ID", "NAME"], []), "ID   NAME\n");
    }

    #[test]
    fn wide_tables_are_folded_for_a_terminal() {
        let cells = ["0123456789ab", "shop", "10.1.0.0/24,fd00:1::/64", "it fails its health check"];
        let rows = vec![cells.map(String::from).to_vec()];
        let lines = |width| fit(rows.clone(), width, "  ").lines().map(String::from).collect::<Vec<_>>();
        assert_eq!(lines(None).len(), 1, "a pipe has one line for each row");
        assert_eq!(lines(Some(80)), lines(None));
        let lists =
            ["  0123456789ab   shop   10.1.0.0/24,   it fails its health check", "                        fd00:1::/64"];
        assert_eq!(lines(Some(70)), lists);
        let sentences = [
            "  0123456789ab   shop   10.1.0.0/24,   it fails its",
            "                        fd00:1::/64    health check",
        ];
        assert_eq!(lines(Some(52)), sentences);
        assert_eq!(lines(Some(40)), lists, "no word is divided");
    }

    #[test]
    fn what_is_bad_is_red_and_lines_up() {
        let text = columns("", [vec![highlight("down"), "x".into()], vec!["up".into(), "y".into()]]);
        assert_eq!(text, format!("{HIGHLIGHT_STYLE}down{HIGHLIGHT_STYLE:#}   x\nup     y\n"));
    }

    #[test]
    fn each_goes_on_past_a_failure() {
        let names: Vec<String> = ["a", "b", "c"].map(String::from).into();
        let (done, result) = each(&names, |name| match name {
            "b" => Err(anyhow::anyhow!("no b")),
            name => Ok(name.to_owned()),
        });
        assert_eq!(done, ["a", "c"]);
        let failures = result.unwrap_err().downcast::<CommandFailures>().unwrap();
        assert_eq!(failures.0.len(), 1);
        assert_eq!(failures.0[0].to_string(), "no b");
    }

    #[test]
    fn an_empty_list_is_visible() {
        assert_eq!(list::<u8>([]), "-");
        assert_eq!(list([1, 2]), "1,2");
    }
}
