//! Each command of vxmesh that a page or a message quotes is one that the command line takes.
//!
//! Prose may name a verb without its arguments. A message is advice, so its command must be whole.

use clap::CommandFactory;
use clap::error::{ContextKind, ErrorKind};
use vxmesh::cli::Cli;

use crate::files;

/// Quotations that begin like a command, and are none. The numbered ones are prologues of Noise.
const NOT_COMMANDS: &[&str] =
    &["vxmesh fdb ls", "vxmesh {what} ls", "vxmesh data 1", "vxmesh join 1", "vxmesh member 1"];
/// Messages that speak of a verb, and advise nothing.
const NAMES_IN_MESSAGES: [&str; 2] = ["vxmesh run", "vxmesh apply -f"];
/// Its quotations are the labels of key derivations.
const PROTOCOL_PAGE: &str = "docs/internals/protocol.md";
/// What a placeholder may stand for.
const SAMPLE_VALUES: [&str; 6] = ["81", "192.0.2.9", "10.9.0.0/24", "192.0.2.9:81", "a=b", "a"];

/// Returns the commands between backticks.
fn quoted(text: &str) -> Vec<String> {
    let starts = text.match_indices("`vxmesh ").chain(text.match_indices("`sudo vxmesh "));
    let spans = starts.map(|(at, _)| text[at + 1..].split('`').next().unwrap());
    let lines = spans.map(|span| Vec::from_iter(span.trim_start_matches("sudo ").split_whitespace()).join(" "));
    lines.filter(|line| !NOT_COMMANDS.contains(&line.as_str())).collect()
}

/// Returns the commands that begin a line in a page's `sh` blocks.
fn in_blocks(page: &str) -> Vec<String> {
    let blocks = page.split("```sh").skip(1).map(|rest| rest.split("```").next().unwrap().replace("\\\n", ""));
    let text = Vec::from_iter(blocks).join("\n");
    let lines = text.lines().map(|line| line.trim().trim_start_matches("sudo "));
    lines.filter(|line| line.starts_with("vxmesh ")).map(str::to_owned).collect()
}

/// Returns the comments of a Rust file, which include the help, and its other lines. Unit tests are left out.
fn comments_and_code(source: &str) -> (String, String) {
    let lines = source.split("#[cfg(test)]\nmod tests {").next().unwrap().lines().map(str::trim_start);
    let (comments, code): (Vec<&str>, Vec<&str>) = lines.partition(|line| line.starts_with("//"));
    let comments = Vec::from_iter(comments.iter().map(|line| line.trim_start_matches(['/', '!'])));
    (comments.join("\n"), code.join("\n").replace("\\\n", ""))
}

/// Splits a command as a shell does, up to its first operator. A substitution or a template is one word.
fn words(command: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let mut closing = None;
    for c in command.chars() {
        let word = words.last_mut().unwrap();
        match (closing, c) {
            (Some(end), _) if c == end => closing = None,
            (None, '\'' | '"') => closing = Some(c),
            (None, '(') => closing = Some(')'),
            (None, '{') if word.ends_with('{') => closing = Some('}'),
            (None, ' ') => words.push(String::new()),
            (None, '|' | '<' | '>' | '&' | ';') => break,
            (None, '#' | '\\') if word.is_empty() => break,
            _ => word.push(c),
        }
    }
    words.retain(|word| !word.is_empty());
    words
}

fn is_placeholder(word: &str) -> bool {
    word.contains(['{', '$', '…']) || word.split(':').any(|part| part.len() > 1 && part.chars().all(char::is_uppercase))
}

/// Returns why the command line refuses a command.
fn refusal(program: &mut clap::Command, command: &str, must_be_whole: bool) -> Option<String> {
    let mut words = words(command);
    let error = loop {
        let error = program.try_get_matches_from_mut(&words).err()?;
        // A bad value ends the parse, so a placeholder gives way to the next value that might fit.
        let bad = error.get(ContextKind::InvalidValue).map(ToString::to_string).unwrap_or_default();
        let Some(word) = words.iter_mut().find(|word| **word == bad) else { break error };
        let next = match SAMPLE_VALUES.iter().position(|sample| *sample == bad) {
            Some(tried) => SAMPLE_VALUES.get(tried + 1),
            None => SAMPLE_VALUES.first().filter(|_| is_placeholder(word)),
        };
        let Some(next) = next else { break error };
        *word = (*next).to_owned();
    };

    let is_incomplete = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => return None,
        ErrorKind::MissingRequiredArgument | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => true,
        // An option without its value.
        ErrorKind::InvalidValue => error.get(ContextKind::InvalidValue).unwrap().to_string().is_empty(),
        _ => false,
    };
    (must_be_whole || !is_incomplete).then(|| error.to_string().lines().take(2).collect())
}

#[test]
fn each_quoted_command_parses() {
    // The file, the command, and whether it must be whole.
    let mut found: Vec<(String, String, bool)> = Vec::new();
    let mut add = |file: &str, commands: Vec<String>, must_be_whole: bool| {
        for command in commands {
            let is_name = NAMES_IN_MESSAGES.contains(&command.as_str());
            found.push((file.to_owned(), command, must_be_whole && !is_name));
        }
    };

    let mut pages = files::all_pages();
    pages.retain(|page| page != PROTOCOL_PAGE && !files::is_generated(page));
    pages.extend(["dist/vxmesh.toml", "dist/prometheus-alerts.yml"].map(str::to_owned));
    for page in &pages {
        let text = files::read(page);
        add(page, quoted(&text), false);
        add(page, in_blocks(&text), true);
    }
    for file in files::below("src").iter().filter(|file| file.ends_with(".rs") && !file.contains("/tests")) {
        let (comments, code) = comments_and_code(&files::read(file));
        add(file, quoted(&comments), false);
        add(file, quoted(&code), true);
    }
    assert!(found.len() > 500, "only {} commands were found", found.len());

    let mut program = Cli::command();
    let mut refused = Vec::new();
    for (file, command, must_be_whole) in found {
        refused.extend(refusal(&mut program, &command, must_be_whole).map(|why| format!("{file}: {command}: {why}")));
    }
    assert!(refused.is_empty(), "{refused:#?}");
}

#[test]
fn wrong_commands_are_found() {
    let mut program = Cli::command();
    let mut is_refused = |command: &str, must_be_whole| refusal(&mut program, command, must_be_whole).is_some();
    assert!(is_refused("vxmesh service inspect", true) && !is_refused("vxmesh service inspect", false));
    assert!(is_refused("vxmesh join HOST", false) && is_refused("vxmesh attach web --pid PID --colour", false));
    assert!(is_refused("vxmesh attach web --pid none", false));
    assert!(!is_refused("vxmesh attach {network} --pid PID | cat", true));
}
