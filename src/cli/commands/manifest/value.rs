//! Reads TOML values. A form with one possible meaning is taken: `"4096"` for a number, one item for a list.

use std::collections::BTreeMap;

use clap::ValueEnum;
use toml::Spanned;
use toml::de::{DeTable, DeValue};
use vxmesh_controlplane::compact::CollectBTree;

use crate::cli::args::parse;
use crate::host::config::{invisible_character, most_similar};

pub(super) type TomlValue<'a> = Spanned<DeValue<'a>>;

/// A string, a number or a boolean, as text.
fn scalar(value: &TomlValue<'_>) -> Result<String, String> {
    match value.get_ref() {
        DeValue::String(text) => Ok(text.to_string()),
        DeValue::Integer(number) => match i64::from_str_radix(number.as_str(), number.radix()) {
            Ok(number) => Ok(number.to_string()),
            Err(_) => Err(format!("{number} is too large")),
        },
        DeValue::Float(number) => Ok(number.to_string()),
        DeValue::Boolean(yes) => Ok(yes.to_string()),
        DeValue::Datetime(time) => Ok(time.to_string()),
        DeValue::Array(_) => Err("expected a single value, found a list: remove the [ ]".to_owned()),
        DeValue::Table(_) => Err("expected a value, found a table: write it as a quoted string".to_owned()),
    }
}

/// One value, by the parser of its option.
pub(super) fn one<T>(value: &TomlValue<'_>, parse: impl Fn(&str) -> Result<T, String>) -> Result<T, String> {
    let text = scalar(value)?;
    let text = text.trim();
    parse(text).map_err(|why| match invisible_character(text) {
        Some(sentence) => sentence,
        // The parsers of options leave it to clap to name the value.
        None if why.starts_with("not ") => format!("{text:?} is {why}"),
        None => why,
    })
}

pub(super) fn list<T>(value: &TomlValue<'_>, parse: impl Fn(&str) -> Result<T, String>) -> Result<Vec<T>, String> {
    match value.get_ref() {
        DeValue::Array(items) => items.iter().map(|item| one(item, &parse)).collect(),
        _ => Ok(vec![one(value, parse)?]),
    }
}

pub(super) fn text(text: &str) -> Result<String, String> {
    Ok(text.to_owned())
}

pub(super) fn boolean(text: &str) -> Result<bool, String> {
    text.to_ascii_lowercase().parse().map_err(|_| "not a boolean: write true or false".to_owned())
}

pub(super) fn choice<T: ValueEnum>(text: &str) -> Result<T, String> {
    T::from_str(text, true).map_err(|_| {
        let names = T::value_variants().iter().filter_map(T::to_possible_value);
        format!(
            "not a valid value: write {}",
            names.map(|name| format!("{:?}", name.get_name())).collect::<Vec<_>>().join(" or ")
        )
    })
}

/// A table, or Compose's list of `KEY=VALUE`.
pub(super) fn labels(value: &TomlValue<'_>) -> Result<BTreeMap<String, String>, String> {
    let DeValue::Table(table) = value.get_ref() else {
        return Ok(list(value, parse::key_value)?.into_iter().into_map());
    };
    let mut labels = BTreeMap::new();
    add_labels("", table, &mut labels)?;
    Ok(labels)
}

/// For TOML, `com.example.team = "video"` are nested tables.
fn add_labels(prefix: &str, table: &DeTable<'_>, labels: &mut BTreeMap<String, String>) -> Result<(), String> {
    for (key, value) in table {
        let key = format!("{prefix}{}", key.get_ref());
        match value.get_ref() {
            DeValue::Table(inner) => add_labels(&format!("{key}."), inner, labels)?,
            _ if labels.contains_key(&key) => return Err(format!("{key:?} appears twice: remove one")),
            _ => drop(labels.insert(key, scalar(value)?)),
        }
    }
    Ok(())
}

pub(super) fn unknown_key(key: &str, known: &[&'static str]) -> String {
    match (invisible_character(key), most_similar(key, known)) {
        (Some(sentence), _) => sentence,
        (None, Some(meant)) => format!("unknown key {key:?}: did you mean `{meant}`?"),
        (None, None) => format!("unknown key {key:?}: the valid keys are {}", known.join(", ")),
    }
}

/// Tells the user why a manifest's line is not TOML, with a remedy for common mistakes such as YAML or typographic
/// quotes. For others, it passes on the parser's `message`.
pub(super) fn syntax_error(line: &str, message: &str) -> String {
    if line.contains('\0') {
        return "the file contains NUL bytes, so it may be UTF-16 without a byte order mark: save it as UTF-8"
            .to_owned();
    }

    let line = line.trim_matches([' ', '\t']);
    if let Some(sentence) = invisible_character(line) {
        return sentence;
    }

    let value = line.split_once('=').map(|(_, value)| value);
    let advice = match value {
        _ if message.contains("duplicate key") => "the name appears twice: remove one",
        _ if line.contains(['“', '”', '„', '‘', '’', '«', '»']) => {
            "replace the typographic quotes with straight quotes (\")"
        }
        _ if line.starts_with('{') => "the file must be TOML, not JSON: `vxmesh export` shows the format",
        None if line == "---" || !line.starts_with(['[', '"']) && line.contains(':') => {
            "the file must be TOML, not YAML: write [networks.NAME], and KEY = VALUE below it"
        }
        Some(value) if !value.trim().is_empty() && !value.contains(['"', '\'']) => {
            "put strings in quotes, and write true or false in lower case"
        }
        _ => message,
    };
    format!("`{line}` cannot be read: {advice}")
}
