//! Makes both forms of a problem from one row of the table: a line for the log, and the parts that `status` lays out.

use std::fmt::{self, Arguments, Display};

use vxmesh_controlplane::tables::shell_word;

use crate::api::{ProblemParts, Remedy};

/// What a text after the summary is, and how the one line joins it to the text before.
#[derive(Clone, Copy)]
pub(super) enum Clause {
    /// An effect, after ", so". `status` gives it a capital, so it must not begin with a name.
    So,
    /// The same, after ", and".
    And,
    /// A cause, after ", because".
    Because,
    /// A cause after a colon, such as an error.
    Why,
    /// A cause in brackets.
    Aside,
    /// A cause that is a whole sentence from elsewhere. The line has it in place of the summary.
    Says,
    /// As `Says`, for a sentence that ends with a colon and a remedy.
    Advises,
    /// The case in which the next remedy applies.
    When,
    /// A remedy.
    Do,
    /// An alternative to the last remedy.
    Or,
}

/// An argument of a row. `{:#}` writes it as one word of a shell, since a host's name may have any characters.
pub(super) struct ArgumentText(pub(super) String);

impl Display for ArgumentText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if f.alternate() { f.write_str(&shell_word(&self.0)) } else { f.write_str(&self.0) }
    }
}

/// Words a problem from its summary and clauses. Returns it as one line, and split into cause, effect and remedies.
pub(super) fn compose(summary: Arguments<'_>, clauses: &[(Clause, Arguments<'_>)]) -> (String, Box<ProblemParts>) {
    let mut line = summary.to_string();
    let mut parts = ProblemParts { summary: line.clone(), ..Default::default() };

    // The condition of the next remedy, from a `When` clause until its `Do`.
    let mut when = None;

    for (clause, text) in clauses {
        let text = text.to_string();

        // Join the clause to the line. `Says` and `Advises` are whole sentences, which replace it.
        line = match clause {
            Clause::So => format!("{line}, so {text}"),
            Clause::And => format!("{line}, and {text}"),
            Clause::Because => format!("{line}, because {text}"),
            Clause::Or => format!("{line}, or {text}"),
            Clause::Aside => format!("{line} ({text})"),
            Clause::Says | Clause::Advises => text.clone(),
            Clause::Do if when.is_some() => format!("{line}, {text}"),
            Clause::When | Clause::Do if line.contains(": ") => format!("{line}; {text}"),
            Clause::Why | Clause::When | Clause::Do => format!("{line}: {text}"),
        };

        // File the same text under its part.
        match clause {
            Clause::So | Clause::And => parts.effect = Some(text),
            Clause::Advises => {
                // The text has the form "cause: remedy".
                let (cause, action) = text.rsplit_once(": ").unzip();
                parts.cause = Some(cause.unwrap_or(&text).to_owned());
                parts.remedies.extend(action.map(|action| Remedy { when: None, action: action.to_owned() }));
            }
            Clause::Because | Clause::Why | Clause::Aside | Clause::Says => match &mut parts.cause {
                Some(cause) => *cause += &format!(": {text}"),
                None => parts.cause = Some(text),
            },
            Clause::When => when = Some(text),
            Clause::Do => parts.remedies.push(Remedy { when: when.take(), action: text }),
            Clause::Or => parts.remedies.push(Remedy { when: Some("or".to_owned()), action: text }),
        }
    }
    (line, Box::new(parts))
}
