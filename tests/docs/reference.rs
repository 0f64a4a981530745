//! Generates the pages in docs/reference/, and compares hand-written tables with the code.
//!
//! With `VXMESH_UPDATE_DOCS` set, the tests write the generated pages. `api::openapi`, a unit test,
//! does the same for the HTTP API.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::path::Path;
use std::{env, fs};

use clap::{Arg, Command, CommandFactory};
use vxmesh::cli::Cli;
use vxmesh_datapath::core::stats::drops::DropReason;

use crate::files;

const ROOT: &str = support::ROOT;
const UPDATE: &str = "VXMESH_UPDATE_DOCS=1 tests/quick --lib --test docs -- reference";

fn read(file: &str) -> String {
    fs::read_to_string(Path::new(ROOT).join(file)).unwrap()
}

fn check_generated(name: &str, source: &str, page: &str) {
    let file = format!("{ROOT}/docs/reference/{name}");
    let page = format!("<!-- Generated from {source} by tests/docs/reference.rs. -->\n\n{page}");
    if env::var_os("VXMESH_UPDATE_DOCS").is_some() {
        fs::write(&file, &page).unwrap();
    }
    let is_current = fs::read_to_string(&file).is_ok_and(|committed| committed == page);
    assert!(is_current, "{file} is out of date: run `{UPDATE}`");
}

/// Text for a cell of a Markdown table.
fn cell(text: &str) -> String {
    text.trim().replace('|', "\\|").replace("\n\n", "<br>").replace('\n', " ")
}

fn command_line() -> Command {
    let mut command = Cli::command().disable_help_subcommand(true);
    command.build();
    command
}

/// The row of an option or a positional argument.
fn argument_row(arg: &Arg) -> String {
    let takes_value = arg.get_action().takes_values();
    let name = arg.get_value_names().map_or(arg.get_id().as_str(), |names| names[0].as_str());
    let short = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    let usage = match arg.get_long() {
        None => name.to_owned(),
        Some(long) if arg.is_require_equals_set() => format!("{short}--{long}[={name}]"),
        Some(long) if takes_value => format!("{short}--{long} {name}"),
        Some(long) => format!("{short}--{long}"),
    };
    let mut help = arg.get_long_help().or(arg.get_help()).unwrap().to_string();
    let values = arg.get_possible_values();
    let values: Vec<&str> = values.iter().filter(|v| !v.is_hide_set()).map(|v| v.get_name()).collect();
    if takes_value && !values.is_empty() && !arg.is_hide_possible_values_set() {
        write!(help, " [values: {}]", values.join(", ")).unwrap();
    }
    if let Some(default) = arg.get_default_values().first().filter(|_| takes_value) {
        write!(help, " [default: {}]", default.display()).unwrap();
    }
    if let Some(variable) = arg.get_env() {
        write!(help, " [environment: {}]", variable.display()).unwrap();
    }
    format!("| `{}` | {} |\n", cell(&usage), cell(&help))
}

/// Adds the sections of a command and of all below it.
fn describe(command: &Command, depth: usize, page: &mut String) {
    let name = command.get_bin_name().unwrap_or("vxmesh");
    let about = command.get_long_about().or(command.get_about()).unwrap();
    let usage = command.clone().render_usage().to_string().replace("Usage: ", "");
    let heading = "#".repeat(depth.max(1) + 1);
    write!(page, "\n{heading} {name}\n\n{about}\n\n```text\n{usage}\n```\n").unwrap();
    for alias in command.get_visible_aliases() {
        write!(page, "\nAlias: `{alias}`\n").unwrap();
    }
    let verbs = || command.get_subcommands().filter(|verb| !verb.is_hide_set());
    if verbs().next().is_some() {
        page.push_str("\n| command | |\n| --- | --- |\n");
    }
    for verb in verbs() {
        let anchor = verb.get_bin_name().unwrap().replace(' ', "-");
        let about = cell(&verb.get_about().unwrap().to_string());
        writeln!(page, "| [`{}`](#{anchor}) | {about} |", verb.get_name()).unwrap();
    }
    let is_own = |arg: &&Arg| depth == 0 || !(arg.is_global_set() || arg.get_id() == "help");
    let arguments = command.get_arguments().filter(|arg| !arg.is_hide_set()).filter(is_own);
    let rows: String = arguments.map(argument_row).collect();
    if !rows.is_empty() {
        write!(page, "\n| argument | |\n| --- | --- |\n{rows}").unwrap();
    }
    if verbs().next().is_none() {
        let examples = command.get_after_help().unwrap().to_string();
        let examples = examples.lines().filter_map(|line| line.strip_prefix("  "));
        write!(page, "\n```sh\n{}\n```\n", examples.collect::<Vec<_>>().join("\n")).unwrap();
    }
    verbs().for_each(|verb| describe(verb, depth + 1, page));
}

#[test]
fn the_command_line_is_up_to_date() {
    let mut page = "# Command-line reference\n\n\
        This page lists all commands and options, with the same text as `--help` and the manual pages. \
        For filters and templates, see [Docker commands](docker-commands.md).\n\n\
        The exit status is 0 on success, 1 on failure, 2 for an invalid command line, and 78 if the daemon rejects \
        its configuration or its stored state.\n"
        .to_owned();
    describe(&command_line(), 0, &mut page);
    check_generated("cli.md", "src/cli", &page);
}

#[test]
fn the_configuration_is_up_to_date_and_has_each_option_of_the_daemon() {
    let mut page = "# Configuration reference: vxmesh.toml\n\n\
        The daemon reads `/etc/vxmesh/vxmesh.toml`, unless you pass `--config`, `--data-dir` or `--socket`. \
        Every key is optional, and unknown keys are rejected. \
        Each key has a [command-line option](cli.md#vxmesh-daemon) with the same name, which \
        overrides the file. Some keys can be [reloaded](../start/guide.md#reload-the-configuration).\n\n\
        The value shown is the default, unless the description says otherwise.\n\n\
        | key | |\n| --- | --- |\n"
        .to_owned();
    let mut keys = BTreeSet::new();
    let example = read("dist/vxmesh.toml");
    // The first paragraph is about the file.
    for paragraph in example.split("\n\n").skip(1) {
        let lines = paragraph.lines().map(|line| &line[1..]);
        let (text, settings): (Vec<_>, Vec<_>) = lines.partition(|line| line.starts_with(' '));
        keys.extend(settings.iter().map(|setting| setting.split_once(" = ").unwrap().0));
        writeln!(page, "| `{}` | {} |", settings.join("`<br>`"), cell(&text.concat())).unwrap();
    }
    let command = command_line();
    let options = command.find_subcommand("daemon").unwrap().get_arguments();
    let is_key = |long: &&str| !["config", "default-user", "for-run", "help", "verbose"].contains(long);
    let options: BTreeSet<&str> = options.filter_map(Arg::get_long).filter(is_key).collect();
    assert_eq!(keys, options, "dist/vxmesh.toml must describe each option of the daemon");
    check_generated("configuration.md", "dist/vxmesh.toml", &page);
}

#[test]
fn the_drop_reasons_are_up_to_date() {
    let mut page = "# Drop reasons\n\n\
        Each dropped packet is counted under one reason. `vxmesh status --all` lists the reasons seen so far, and \
        `vxmesh flows` shows the affected connections. The Prometheus metric is `vxmesh_drops_total`. \
        Many drops are normal. [Problems](problems.md#limits-and-dropped-traffic) explains which ones `status` \
        reports.\n\n\
        | reason | |\n| --- | --- |\n"
        .to_owned();
    let mut reasons = DropReason::ALL.to_vec();
    reasons.sort_by_key(|reason| reason.name());
    for reason in reasons {
        writeln!(page, "| `{}` | {} |", reason.name(), cell(reason.explain())).unwrap();
    }
    check_generated("drop-reasons.md", "src/datapath/core/stats/drops.rs", &page);
}

/// The names in backticks in the first column of a section's table.
fn first_column(page: &str, heading: &str) -> BTreeSet<String> {
    let text = read(page);
    let section = text.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    let cells = section.lines().filter_map(|line| line.strip_prefix("| ")?.split('|').next());
    cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).map(str::to_owned).collect()
}

/// Returns the labels in the source's string constants that have `_LABEL` in their name.
fn label_constants() -> BTreeSet<String> {
    let mut labels = BTreeSet::new();
    for file in files::below("src").iter().filter(|file| file.ends_with(".rs")) {
        for line in read(file).lines() {
            let Some((name, value)) = line.split_once(": &str = \"") else { continue };
            let label = value.trim_end_matches("\";");
            if !name.contains("_LABEL") || !label.starts_with("vxmesh.") {
                continue;
            }

            // The page shows a prefix with a placeholder.
            let placeholder = if label.ends_with('.') { "NAME" } else { "" };
            labels.insert(format!("{label}{placeholder}"));
        }
    }
    labels
}

/// Returns the strings of a constant array in a source file, each with a prefix.
fn prefixed_keys(file: &str, constant: &str, prefix: &str) -> Vec<String> {
    let source = read(file);
    let (_, rest) = source.split_once(&format!("const {constant}:")).unwrap();
    let (array, _) = rest.split_once("];").unwrap();
    array.split('"').skip(1).step_by(2).map(|key| format!("{prefix}{key}")).collect()
}

#[test]
fn the_table_of_labels_has_those_of_the_source() {
    let mut in_source = label_constants();
    in_source.extend(prefixed_keys("src/engine/settings.rs", "SETTING_KEYS", "vxmesh."));
    in_source.extend(prefixed_keys("src/engine/settings.rs", "SETTING_KEYS", "vxmesh/"));
    in_source.extend(prefixed_keys("src/engine/settings.rs", "BALANCING_KEYS", "vxmesh."));
    in_source.extend(prefixed_keys("src/engine/cni/keys.rs", "POD_ANNOTATIONS", "vxmesh/"));

    let in_table = first_column("docs/reference/labels.md", "All labels");
    let differing = Vec::from_iter(in_source.symmetric_difference(&in_table));
    assert!(differing.is_empty(), "not in docs/reference/labels.md, or only there: {differing:?}");
}

#[test]
fn the_capabilities_are_those_of_the_unit() {
    let unit = read("dist/vxmesh.service");
    let sets = unit.lines().filter_map(|line| line.strip_prefix("CapabilityBoundingSet="));
    let granted: BTreeSet<String> = sets.flat_map(str::split_whitespace).map(From::from).collect();
    assert_eq!(first_column("docs/reference/requirements.md", "Capabilities"), granted);
}
