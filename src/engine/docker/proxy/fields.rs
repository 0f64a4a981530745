//! Fields of JSON objects.

use serde_json::{Map, Value};

/// The value at a path. Missing objects on the way are made.
pub(super) fn at<'a>(value: &'a mut Value, path: &[&str]) -> Option<&'a mut Value> {
    path.iter()
        .try_fold(value, |value, name| Some(object(value)?.entry(*name).or_insert(Value::Null)))
}

/// The value as an object. A missing value becomes an empty object.
pub(super) fn object(value: &mut Value) -> Option<&mut Map<String, Value>> {
    if value.is_null() {
        *value = Map::new().into();
    }
    value.as_object_mut()
}
