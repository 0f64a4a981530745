//! Diagnostics for the configuration file: what is wrong, and what to write instead.

use super::DaemonSettings;

/// The commented file that the packages install. Each of its keys stands there as `#KEY = VALUE`.
const EXAMPLE_CONFIG: &str = include_str!("../../../dist/vxmesh.toml");
/// The minimum Jaro similarity of a suggested key, as in clap's suggestions.
const MIN_KEY_SIMILARITY: f64 = 0.7;

/// A sentence about the first mistake in `text`. `error` is what the parser says.
pub(super) fn explain(text: &str, error: &toml::de::Error) -> String {
    let at = error.span().map_or(0, |span| span.start);
    let before = text.get(..at).unwrap_or_default();
    let number = 1 + before.matches('\n').count();
    let lines: Vec<&str> = text.lines().take(number).collect();
    let line = lines.last().map_or("", |line| line.trim());
    format!("line {number}: {}", sentence(line, &lines, error.message().trim_end()))
}

/// Turns a parse error in the TOML configuration file into advice: what is wrong with `line`, and what to write
/// instead. `lines` are the file up to and including that line, and `message` is the parser's error.
fn sentence(line: &str, lines: &[&str], message: &str) -> String {
    if let Some(sentence) = invisible_character(line) {
        return sentence;
    }
    let is_section_header = line.starts_with('[') && line.ends_with(']') && !line.contains(['"', ',']);
    if is_section_header {
        return format!("this file does not use sections: remove the line {line} and keep the keys below it");
    }

    let setting = last_setting(lines);
    let Some((key, value)) = split(&setting) else { return message.to_owned() };
    // Each known key has an example line.
    let Some(example) = example(key) else { return unknown_key(key) };

    // A line that is valid on its own, such as one that repeats a key, needs no correction.
    if is_valid_setting(line) {
        return format!("{key}: {message}");
    }

    // Suggest the user's own value if only its spelling is wrong, such as missing quotes. Otherwise show the example.
    let corrected = own_value(key, value).unwrap_or(example);
    let has_syntax_error = toml::from_str::<toml::Table>(&lines.join("\n")).is_err();
    let message_has_advice = message.contains(": write ");
    if has_syntax_error {
        format!("{line} cannot be read: write {corrected}")
    } else if message_has_advice {
        format!("{key}: {message}")
    } else {
        format!("{key}: {message}: write {corrected}")
    }
}

/// The text from the last line that has a key, joined into one line: a list may span several.
fn last_setting(lines: &[&str]) -> String {
    let first = lines.iter().rposition(|line| split(line).is_some()).unwrap_or_default();
    lines[first..].join(" ")
}

/// A sentence that names the key that was probably meant, or else all keys.
fn unknown_key(key: &str) -> String {
    match most_similar(key, &keys()) {
        Some(known) => format!("unknown key {key:?}: did you mean `{known}`?"),
        None => format!("unknown key {key:?}: the valid keys are {}", keys().join(", ")),
    }
}

/// A sentence, if the line has a character that editors and web pages slip in.
pub(crate) fn invisible_character(line: &str) -> Option<String> {
    let code = u32::from(line.chars().find(|c| is_invisible(*c))?);
    Some(format!("{line:?} contains an invisible character (U+{code:04X}): retype the line"))
}

/// Whether a character looks like a space, or like nothing, but is no whitespace in TOML.
fn is_invisible(c: char) -> bool {
    (c.is_whitespace() && !c.is_ascii()) || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}')
}

/// The key of a line, and what follows, also in other formats than TOML: `KEY: VALUE`, `KEY VALUE`.
fn split(line: &str) -> Option<(&str, &str)> {
    let line = line.trim();
    let end = line.find([' ', '\t', '=', ':']).unwrap_or(line.len());
    let (key, value) = line.split_at(end);
    let value = value.trim_start_matches([' ', '\t', '=', ':']);
    let is_key = key.chars().all(|c| c.is_alphanumeric() || "-_‐‑–.".contains(c));
    if !is_key || key.is_empty() || value.is_empty() {
        return None;
    }
    Some((key, value))
}

/// The line with the user's own value, if that differs only in quotes, case, or the word for on and off. The example
/// has the default, which is often the opposite of what was meant.
fn own_value(key: &str, value: &str) -> Option<String> {
    let without_comment = value.split(" #").next().unwrap_or_default();
    let value = without_comment.trim_matches(is_decoration);
    if value.is_empty() {
        return None;
    }

    // The value as a string, bare, as a list of strings, and as a string in lower case.
    let items = value.split([',', ' ']).map(|item| item.trim_matches(is_decoration));
    let items: Vec<String> = items.filter(|item| !item.is_empty()).map(|item| format!("{item:?}")).collect();
    let lower = value.to_lowercase();
    let mut spellings =
        vec![format!("{value:?}"), value.to_owned(), format!("[{}]", items.join(", ")), format!("{lower:?}")];

    match lower.as_str() {
        "true" | "yes" | "y" | "on" | "1" | "enable" | "enabled" => spellings.push("true".to_owned()),
        "false" | "no" | "n" | "off" | "0" | "disable" | "disabled" | "none" => {
            spellings.extend(["false".to_owned(), "\"off\"".to_owned()]);
        }
        _ => {}
    }

    spellings.iter().map(|spelling| format!("{key} = {spelling}")).find(|line| is_valid_setting(line))
}

/// Whether a character may stand around a value without being part of it.
fn is_decoration(c: char) -> bool {
    c.is_whitespace() || "[]\"'“”„‟‘’‚«»`,;".contains(c)
}

/// Whether a line stands for a setting that the daemon takes.
fn is_valid_setting(line: &str) -> bool {
    let Ok(settings) = toml::from_str::<DaemonSettings>(line) else { return false };
    if settings == DaemonSettings::default() {
        return false;
    }

    // `join` requires `token-file`, `listen` requires `advertise`, and a single line has only one key.
    DaemonSettings { join: None, token_file: None, listen: None, ..settings }.resolve().is_ok()
}

fn examples() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = EXAMPLE_CONFIG.lines().filter_map(|line| line.strip_prefix('#'));
    lines.filter_map(|line| Some((line.split_once(" = ")?.0, line))).filter(|(key, _)| !key.contains(' '))
}

fn example(key: &str) -> Option<String> {
    examples().find(|(known, _)| *known == key).map(|(_, line)| line.to_owned())
}

fn keys() -> Vec<&'static str> {
    examples().map(|(key, _)| key).collect()
}

/// The key that was probably meant.
pub(crate) fn most_similar(key: &str, keys: &[&'static str]) -> Option<&'static str> {
    let key = key.to_lowercase().replace(['_', '.', '‐', '‑', '–'], "-");
    let rated = keys.iter().map(|known| (*known, strsim::jaro(&key, known)));
    let (best, similarity) = rated.max_by(|(_, a), (_, b)| a.total_cmp(b))?;
    if similarity > MIN_KEY_SIMILARITY { Some(best) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mistake(text: &str) -> String {
        explain(text, &toml::from_str::<DaemonSettings>(text).unwrap_err())
    }

    #[test]
    fn each_key_has_an_example_that_is_right() {
        for (key, line) in examples() {
            assert!(is_valid_setting(line), "{line}");
            assert_eq!(split(line).unwrap().0, key);
        }
        let all = toml::from_str::<DaemonSettings>("no-key = 1").unwrap_err().to_string();
        let known = all.rsplit("expected one of ").next().unwrap().matches(", ").count() + 1;
        assert_eq!(keys().len(), known, "{all}");
    }

    #[test]
    fn the_right_line_is_told_with_the_own_value() {
        for (wrong, right) in [
            ("advertise = 192.0.2.7", "write advertise = \"192.0.2.7\""),
            ("advertise = eth1 # the fast one", "write advertise = \"eth1\""),
            ("name = “host-a”", "write name = \"host-a\""),
            ("name: host-a", "write name = \"host-a\""),
            ("name host-a", "write name = \"host-a\""),
            ("name = 7", "write name = \"7\""),
            ("data-port = \"8472\"", "write data-port = 8472"),
            ("data-port = 84720", "write data-port = 4789"),
            ("join = host-a, host-b", "write join = [\"host-a\", \"host-b\"]"),
            ("join = [host-a, host-b]", "write join = [\"host-a\", \"host-b\"]"),
            ("join = \"host-a\"", "write join = [\"host-a\"]"),
            ("dns = [\n  192.0.2.53\n]", "write dns = [\"192.0.2.53\"]"),
            ("behind-nat = yes", "write behind-nat = true"),
            ("behind-nat = True", "write behind-nat = true"),
            ("behind-nat = 1", "write behind-nat = true"),
            ("remote-capture = \"Off\"", "write remote-capture = \"off\""),
            ("offload = false", "write offload = \"off\""),
            ("offload = on", "write offload = \"auto\""),
            ("metrics = 9105", "write metrics = \"192.0.2.1:9105\""),
        ] {
            let said = mistake(&format!("# first\n{wrong}\n"));
            assert!(said.starts_with("line ") && said.contains(right), "{wrong}: {said}");
        }
        assert!(mistake("offload = \"on\"").contains("expected `auto` or `off`"));
        assert_eq!(mistake("name = \"a\"\nname = \"b\"\n"), "line 2: name: duplicate key");
        assert!(mistake("name\u{a0}= \"a\"").contains("U+00A0"));
        assert!(mistake("[daemon]\nname = \"a\"").contains("remove the line [daemon]"));
    }

    #[test]
    fn similar_keys_are_suggested() {
        for (wrong, right) in [
            ("data_port", "data-port"),
            ("dataport", "data-port"),
            ("Advertise", "advertise"),
            ("advertize", "advertise"),
            ("gossip", "gossip-port"),
            ("token", "token-file"),
        ] {
            let said = mistake(&format!("{wrong} = 1"));
            assert!(said.ends_with(&format!("did you mean `{right}`?")), "{said}");
        }
        assert!(mistake("colour = \"red\"").contains("the valid keys are name, advertise, "));
    }
}
