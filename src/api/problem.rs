//! The problems that `status` names.

use serde::{Deserialize, Serialize};

/// A problem that needs attention.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Problem {
    /// The problem, and what to do: one sentence.
    pub what: String,
    /// The time since the problem began, in seconds.
    pub seconds: u64,
    /// What the problem is about, such as `node`, `disk` or `limit`. `docs/reference/problems.md` lists the kinds,
    /// and later versions may add more.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub kind: String,
    /// The name of the host, network, service or endpoint, the address, or the directory. Several services are
    /// separated by commas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object: Option<String>,
}

/// A problem, with its code and its parts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ProblemDetails {
    /// The problem as one sentence.
    #[serde(flatten)]
    pub problem: Problem,
    /// The problem's row in `docs/reference/problem-codes.md`, such as `disk_full`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// The same as `what`, in parts.
    #[serde(flatten)]
    pub parts: ProblemParts,
}

impl ProblemDetails {
    /// What is wrong: the summary, or the whole sentence of a problem without parts.
    pub(crate) fn summary(&self) -> &str {
        if self.parts.summary.is_empty() { &self.problem.what } else { &self.parts.summary }
    }

    /// Whether the problem's code starts with `prefix`.
    pub(crate) fn has_code(&self, prefix: &str) -> bool {
        self.code.as_ref().is_some_and(|code| code.starts_with(prefix))
    }

    /// Replaces each text by what `edit` makes of it.
    pub(crate) fn edit_texts(&mut self, edit: impl Fn(&str) -> String) {
        let ProblemDetails { problem: Problem { what, seconds: _, kind, object }, code, parts } = self;
        let ProblemParts { summary, effect, cause, remedies } = parts;

        let mut texts = vec![what, kind, summary];
        texts.extend([object, code, effect, cause].into_iter().flatten());
        for Remedy { when, action } in remedies {
            texts.extend(when);
            texts.push(action);
        }
        for text in texts {
            *text = edit(text);
        }
    }
}

/// The parts of a problem. They begin in lower case, and have commands between backticks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ProblemParts {
    /// What is wrong, in about twelve words.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub summary: String,
    /// The problem's effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub effect: Option<String>,
    /// The problem's cause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// Possible fixes, most likely first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remedies: Vec<Remedy>,
}

impl ProblemParts {
    /// The lines below the summary.
    pub(crate) fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        lines.extend(self.effect.iter().map(|effect| format!("{}.", capitalized(effect))));
        lines.extend(self.cause.iter().map(|cause| format!("Cause: {cause}")));
        for Remedy { when, action } in &self.remedies {
            lines.push(format!("{}: {action}", capitalized(when.as_deref().unwrap_or("to do"))));
        }
        lines
    }
}

fn capitalized(text: &str) -> String {
    let mut text = text.to_owned();
    if let Some(first) = text.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    text
}

/// One thing to do about a problem.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Remedy {
    /// When it applies, such as `if both hosts run`; `or` marks an alternative to the previous remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub when: Option<String>,
    /// What to do.
    pub action: String,
}
