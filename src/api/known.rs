//! Forward compatibility: values that a newer daemon may add to a response.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A value in a response, for which a newer daemon may have forms that this version cannot parse.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(inline))]
#[serde(untagged)]
pub enum KnownOrLater<T> {
    /// A value that this version knows.
    Known(T),
    /// Any other value, as raw JSON.
    Later(Value),
}

impl<T> KnownOrLater<T> {
    /// Formats a known value with `text`, and any other with [`as_it_came`].
    pub fn show(&self, text: impl FnOnce(&T) -> String) -> String {
        match self {
            KnownOrLater::Known(value) => text(value),
            KnownOrLater::Later(value) => as_it_came(value),
        }
    }
}

impl<T> From<T> for KnownOrLater<T> {
    fn from(value: T) -> KnownOrLater<T> {
        KnownOrLater::Known(value)
    }
}

impl<T: PartialEq> PartialEq<T> for KnownOrLater<T> {
    fn eq(&self, other: &T) -> bool {
        matches!(self, KnownOrLater::Known(value) if value == other)
    }
}

impl<T: fmt::Display> fmt::Display for KnownOrLater<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.show(T::to_string))
    }
}

/// Formats a value of a later version for display: a string without its quotes, anything else as JSON.
pub fn as_it_came(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}
