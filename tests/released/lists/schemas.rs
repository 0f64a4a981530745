//! The names of the schemas in openapi.json. A generator of clients makes a class of each.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde_json::Value;

use super::{lost, record};

#[test]
fn schemas_of_the_last_release_keep_their_names() {
    let text = fs::read_to_string(Path::new(support::ROOT).join("docs/reference/openapi.json")).unwrap();
    let document: Value = serde_json::from_str(&text).unwrap();
    let names: BTreeSet<String> = document["components"]["schemas"].as_object().unwrap().keys().cloned().collect();
    record("schemas", &names);

    let lost = lost("schemas", &names);
    assert!(lost.is_empty(), "generated clients would lose these classes: {lost:#?}");
}
