//! Verbs, flags and arguments. Defaults and help may change.

use std::collections::BTreeSet;

use clap::{Arg, ArgAction, Command, CommandFactory};
use vxmesh::cli::Cli;

use super::{lost, record};

#[test]
fn command_lines_of_the_last_release_still_work() {
    let mut lines = BTreeSet::new();
    describe(&mut Cli::command(), "vxmesh", &mut lines);
    record("command-line", &lines);
    // Today's help may have other examples, but the old ones must be accepted.
    let is_lost = |line: &String| match line.strip_prefix("$ ") {
        Some(example) => !is_accepted(example),
        None => true,
    };
    let lost: Vec<_> = lost("command-line", &lines).into_iter().filter(is_lost).collect();
    assert!(lost.is_empty(), "{lost:#?}");
}

/// Adds lines for a verb and all below it. Hidden verbs are called by vxmesh itself only.
fn describe(command: &mut Command, name: &str, lines: &mut BTreeSet<String>) {
    lines.insert(name.to_owned());
    command.build();
    let is_here = |arg: &&Arg| !arg.is_hide_set() && (name == "vxmesh" || !arg.is_global_set());
    for arg in command.get_arguments().filter(is_here) {
        lines.extend(forms(arg).iter().map(|form| format!("{name} {form}")));
    }
    let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let examples = help.lines().map(str::trim).filter(|line| line.starts_with("vxmesh "));
    let examples = examples.filter(|example| is_accepted(example));
    lines.extend(examples.map(|example| format!("$ {example}")));
    for verb in command.get_subcommands_mut().filter(|verb| !verb.is_hide_set()) {
        let name = format!("{name} {}", verb.get_name());
        describe(verb, &name, lines);
    }
}

/// Returns all ways in which users write an argument, each with its choices.
fn forms(arg: &Arg) -> Vec<String> {
    let many = matches!(arg.get_action(), ArgAction::Append | ArgAction::Count);
    let many = if many || arg.get_num_args().is_some_and(|n| n.max_values() > 1) { "..." } else { "" };
    let takes = if arg.get_action().takes_values() { " VALUE" } else { "" };
    let long = arg.get_long_and_visible_aliases().unwrap_or_default();
    let short = arg.get_short_and_visible_aliases().unwrap_or_default();
    let mut forms: Vec<String> = long.iter().map(|long| format!("--{long}{takes}{many}")).collect();
    forms.extend(short.iter().map(|short| format!("-{short}{takes}{many}")));
    if let Some(place) = arg.get_index() {
        forms.push(format!("ARGUMENT {place}{many}"));
    }
    forms.extend(arg.get_env().map(|name| format!("{}=VALUE", name.to_string_lossy())));
    let choices = arg.get_possible_values().into_iter().map(|choice| choice.get_name().to_owned());
    let with: Vec<String> = choices.map(|choice| format!("{}={choice}", arg.get_id())).collect();
    forms.extend(with);
    forms
}

/// Whether the command line is understood, up to the first character that only a shell knows.
fn is_accepted(example: &str) -> bool {
    let end = example.find(['|', '$', '>', '\'']).unwrap_or(example.len());
    let words = example[..end].trim_end_matches(" 2").split_whitespace();
    end == example.len() && Cli::command().try_get_matches_from(words).is_ok()
}
