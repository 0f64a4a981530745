//! The names of the schemas in openapi.json. A generator of clients makes a class of each.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde_json::Value;

use super::{lost, record};

#[test]
fn schemas_of_released_versions_keep_their_names() {
    let text = fs::read_to_string(Path::new(support::ROOT).join("docs/reference/openapi.json")).unwrap();
    let document: Value = serde_json::from_str(&text).unwrap();
    let names: BTreeSet<String> = document["components"]["schemas"].as_object().unwrap().keys().cloned().collect();
    record("schemas", &names.iter().cloned().collect::<Vec<_>>());

    let lost = lost("schemas", &names);
    assert!(lost.is_empty(), "add these to `add_released_schemas` in src/api/openapi.rs: {lost:#?}");
}
