//! The labels of an endpoint. Every host has those of all endpoints, so they are few and short.

use std::collections::BTreeMap;

pub type Labels = BTreeMap<String, String>;

pub const MAX_ENDPOINT_LABELS: usize = 64;
/// Keys and values together.
pub const MAX_ENDPOINT_LABEL_BYTES: usize = 8 << 10;

pub fn check_labels(labels: &Labels) -> Result<(), String> {
    let bytes: usize = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
    if labels.len() > MAX_ENDPOINT_LABELS || bytes > MAX_ENDPOINT_LABEL_BYTES {
        return Err(format!(
            "{} labels totalling {bytes} bytes exceed the limit for an endpoint: use at most {MAX_ENDPOINT_LABELS} \
             labels and {MAX_ENDPOINT_LABEL_BYTES} bytes",
            labels.len()
        ));
    }
    for (key, value) in labels {
        check_label(key, value).map_err(|why| format!("{:?} is not a valid label: {why}", format!("{key}={value}")))?;
    }
    Ok(())
}

pub(super) fn check_label(key: &str, value: &str) -> Result<(), String> {
    match key.is_empty() || key.contains('=') || key.chars().chain(value.chars()).any(char::is_control) {
        true => Err("write KEY=VALUE, with a non-empty key and no control characters".into()),
        false => Ok(()),
    }
}
