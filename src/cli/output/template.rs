//! The part of Go's templates that people type after `docker … --format`, applied to JSON.

use serde_json::Value;

use super::escape_control;

/// Bounds the recursion of parsing and rendering.
const MAX_RANGE_DEPTH: usize = 8;

/// What Go prints for a key that a map lacks. An error would not do: answers leave out empty fields.
const TEMPLATE_NO_VALUE: &str = "<no value>";

/// A parsed template.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::cli) struct Template(Vec<TemplateNode>);

#[derive(Clone, Debug, PartialEq)]
enum TemplateNode {
    Text(String),
    /// `{{.A.B}}`
    Field(FieldPath),
    /// `{{json .A.B}}`
    Json(FieldPath),
    /// `{{range .A.B}}…{{end}}`
    Range(FieldPath, Template),
}

/// The keys of `.A.B`; empty for `.`.
#[derive(Clone, Debug, PartialEq)]
struct FieldPath(Vec<String>);

impl Template {
    pub(in crate::cli) fn parse(text: &str) -> Result<Template, String> {
        if text.starts_with("table ") {
            return Err("a template cannot begin with `table`: pipe the output to `column -t`".into());
        }
        // As in Docker, because shells do not expand these within quotes.
        let text = text.replace("\\t", "\t").replace("\\n", "\n");
        Template::parse_block(&mut text.as_str(), 0)
    }

    /// Parses a whole template at depth 0, and otherwise the body of a `{{range}}`, after whose `{{end}}` it leaves
    /// `rest`. The error is a message for the user.
    fn parse_block(rest: &mut &str, depth: usize) -> Result<Template, String> {
        let mut nodes = Vec::new();
        while let Some((text, after)) = rest.split_once("{{") {
            nodes.push(TemplateNode::Text(text.to_owned()));
            let (action, after) = after.split_once("}}").ok_or("a {{ is missing its closing }}")?;
            *rest = after;

            let words: Vec<_> = action.split_whitespace().collect();
            let node = match words[..] {
                ["end"] if depth > 0 => return Ok(Template(nodes)),
                ["json", field] => TemplateNode::Json(field_of_action(field, action)?),
                ["range", field] if depth < MAX_RANGE_DEPTH => {
                    let list = field_of_action(field, action)?;
                    TemplateNode::Range(list, Template::parse_block(rest, depth + 1)?)
                }
                [field] => TemplateNode::Field(field_of_action(field, action)?),
                _ => return Err(unsupported(action)),
            };
            nodes.push(node);
        }

        if depth > 0 {
            return Err("a {{range}} is missing its {{end}}".into());
        }
        nodes.push(TemplateNode::Text((*rest).to_owned()));
        Ok(Template(nodes))
    }

    pub(in crate::cli) fn render(&self, object: &Value) -> String {
        self.0.iter().map(|node| node.render(object)).collect()
    }
}

fn field_of_action(field: &str, action: &str) -> Result<FieldPath, String> {
    FieldPath::parse(field).ok_or_else(|| unsupported(action))
}

fn unsupported(action: &str) -> String {
    format!(
        "{{{{{action}}}}} is not supported here: write {{{{.Name}}}}, {{{{json .Name}}}} or \
         {{{{range .List}}}}…{{{{end}}}}, or pipe `--format json` to jq"
    )
}

impl TemplateNode {
    fn render(&self, object: &Value) -> String {
        match self {
            TemplateNode::Text(text) => text.clone(),
            TemplateNode::Field(path) => match path.find(object) {
                None | Some(Value::Null) => TEMPLATE_NO_VALUE.to_owned(),
                Some(Value::String(text)) => escape_control(text),
                Some(other) => escape_control(&other.to_string()),
            },
            TemplateNode::Json(path) => escape_control(&path.find(object).unwrap_or(&Value::Null).to_string()),
            TemplateNode::Range(path, body) => match path.find(object) {
                Some(Value::Array(items)) => items.iter().map(|item| body.render(item)).collect(),
                Some(Value::Object(map)) => map.values().map(|item| body.render(item)).collect(),
                _ => String::new(),
            },
        }
    }
}

impl FieldPath {
    fn parse(text: &str) -> Option<FieldPath> {
        let keys: Vec<String> = text.strip_prefix('.')?.split_terminator('.').map(str::to_owned).collect();
        if keys.iter().any(String::is_empty) { None } else { Some(FieldPath(keys)) }
    }

    /// Docker's templates say `.ID` and `.NetworkID` where the JSON has `Id` and `network_id`, so a
    /// key without an exact match ignores case and underscores.
    fn find<'a>(&self, object: &'a Value) -> Option<&'a Value> {
        let mut value = object;
        for key in &self.0 {
            let map = value.as_object()?;
            value = match map.get(key) {
                Some(exact) => exact,
                None => map.iter().find(|(other, _)| folded(other) == folded(key))?.1,
            };
        }
        Some(value)
    }
}

fn folded(key: &str) -> String {
    key.replace('_', "").to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn fields_lists_and_maps_are_rendered() {
        let object = json!({
            "Id": "ab", "network_id": "cd", "MTU": 1450, "note": "a\u{1b}b",
            "IPAM": {"Config": [{"Subnet": "10.1.0.0/24"}, {"Subnet": "fd00::/64"}]},
            "Labels": {"Team": "x", "team": "y"},
        });
        for (template, expected) in [
            (r"{{.ID}}\t{{ .NetworkID }}: {{.mtu}}", "ab\tcd: 1450"),
            ("{{range .IPAM.Config}}{{.Subnet}} {{end}}.", "10.1.0.0/24 fd00::/64 ."),
            ("{{range .Labels}}{{.}}{{end}} {{.Labels.team}}", "xy y"),
            ("{{json .Id}} {{json .None}}", "\"ab\" null"),
            ("{{.None.Name}}{{range .None}}x{{end}}", "<no value>"),
            ("{{.Note}}", "a\\u001bb"),
        ] {
            assert_eq!(Template::parse(template).unwrap().render(&object), expected);
        }
    }

    #[test]
    fn the_rest_of_gos_templates_is_refused() {
        let deep = "{{range .}}".repeat(10_000);
        for (template, reason) in [
            ("{{.Name", "is missing its closing }}"),
            ("{{range .A}}", "is missing its {{end}}"),
            ("{{end}}", "{{end}} is not supported"),
            ("{{if .A}}x{{end}}", "{{if .A}} is not supported"),
            ("{{Name}}", "not supported"),
            ("{{.A..B}}", "not supported"),
            ("table {{.Name}}", "column -t"),
            (&deep, "not supported"),
        ] {
            assert!(Template::parse(template).unwrap_err().contains(reason), "{template:.40}");
        }
    }
}
