//! Helpers that edit fields of untyped JSON.

use serde_json::{Map, Value};

/// The value at a path. Missing objects on the way are made.
pub(super) fn at<'a>(value: &'a mut Value, path: &[&str]) -> Option<&'a mut Value> {
    path.iter().try_fold(value, |value, name| Some(object(value)?.entry(*name).or_insert(Value::Null)))
}

/// The value as an object. A missing value becomes an empty object.
pub(super) fn object(value: &mut Value) -> Option<&mut Map<String, Value>> {
    if value.is_null() {
        *value = Map::new().into();
    }
    value.as_object_mut()
}

/// The elements of a list, or else the single value.
pub(super) fn each(value: &mut Value) -> &mut [Value] {
    match value {
        Value::Array(list) => list,
        one => std::slice::from_mut(one),
    }
}

/// Sets a label of a network or a service.
pub(super) fn set_label(of: &mut Value, name: &str, value: Value) {
    if let Some(labels) = at(of, &["Labels"]).and_then(object) {
        labels.insert(name.to_owned(), value);
    }
}

/// Removes a label of a network or a service, and returns its value.
pub(super) fn remove_label(of: &mut Value, name: &str) -> Option<Value> {
    of.get_mut("Labels")?.as_object_mut()?.remove(name)
}
