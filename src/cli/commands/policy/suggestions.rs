//! The output of `policy suggest`: a script for the shell, with a rule on each line.

use vxmesh_controlplane::tables::shell_word;

use crate::api::PolicySuggestions;
use crate::cli::output;

pub(super) fn script(subject: &str, suggestions: &PolicySuggestions) -> String {
    let mut lines: Vec<String> = suggestions.targets.iter().map(|target| allow_command(subject, target)).collect();
    if lines.is_empty() {
        lines.push(format!("# {subject} has made no successful connections so far"));
    }
    if !suggestions.refused.is_empty() {
        lines.push("# tried, but refused or failed:".to_owned());
        lines.extend(suggestions.refused.iter().map(|target| format!("# {}", allow_command(subject, target))));
    }
    output::lines(lines)
}

fn allow_command(subject: &str, target: &str) -> String {
    // A domain may begin with a dash.
    let end_of_options = if target.starts_with('-') { "-- " } else { "" };
    format!("vxmesh policy allow {end_of_options}{} {}", shell_word(subject), shell_word(target))
}
