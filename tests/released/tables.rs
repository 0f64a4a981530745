//! Compares what two daemons print as JSON.

use serde_json::Value;

/// Fields that tell how a host is at the moment, or which program it runs.
pub(crate) const LIVE: &[&str] =
    &["data", "path_mtu", "ready", "reason", "seal", "start", "state", "version", "warnings"];

/// Adds a line for each value of `one` that is missing or different in `other`, except for `ignored` fields. A later
/// version may show more fields than an earlier one.
pub(crate) fn compare(path: &str, one: &Value, other: &Value, ignored: &[&str], differences: &mut Vec<String>) {
    match (one, other) {
        (Value::Object(one), Value::Object(other)) => {
            for (key, value) in one.iter().filter(|(key, _)| !ignored.contains(&key.as_str())) {
                let other = other.get(key).unwrap_or(&Value::Null);
                compare(&format!("{path}.{key}"), value, other, ignored, differences);
            }
        }
        (Value::Array(one), Value::Array(other)) if one.len() == other.len() => {
            for (i, (one, other)) in one.iter().zip(other).enumerate() {
                compare(&format!("{path}[{i}]"), one, other, ignored, differences);
            }
        }
        (Value::Array(one), Value::Array(other)) => {
            let names = |list: &[Value]| -> Vec<String> {
                let name = |item: &Value| item.get("name").or(item.get("Name")).unwrap_or(item).to_string();
                list.iter().map(name).collect()
            };
            differences.push(format!("{path} has {:?}, and {:?} in the other", names(one), names(other)));
        }
        _ if one == other => {}
        _ => differences.push(format!("{path} is {one}, and {other} in the other")),
    }
}
