//! A row of the table of problems, and the macro that reads it.

use std::time::Duration;

use crate::api::{Problem, ProblemDetails, ProblemParts};
use crate::host::os::redact::without_tokens;

/// Whom `status --cluster` counts a problem against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProblemScope {
    /// The host that reports it.
    Host,
    /// The host that the object names. The reporter is healthy.
    Peer,
    /// Both of these, since either may be at fault.
    Path,
    /// Nobody: it concerns the cluster, a network or a service, and every host reports it.
    Cluster,
}

/// A row of the table.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ProblemCode {
    pub(crate) name: &'static str,
    /// [`Problem::kind`].
    pub(crate) kind: &'static str,
    /// What the object is, such as `node`. Empty if there is none.
    pub(in crate::daemon::monitor::problem) object: &'static str,
    /// How long the problem must last before anybody is told.
    pub(in crate::daemon::monitor::problem) delay: Duration,
    /// The problems that explain this one, and are shown in its place. A name stands for all codes that begin with it.
    /// If both problems are about a node, say, it must be the same one.
    pub(in crate::daemon::monitor::problem) causes: &'static [&'static str],
    /// `status` shows it, and the log does not: it is a stage of ordinary operation.
    pub(in crate::daemon::monitor::problem) is_quiet: bool,
}

/// A problem of this moment. Its identity is its code and its object, so the other arguments may change while it lasts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ActiveProblem {
    pub(crate) code: &'static ProblemCode,
    pub(crate) object: Option<String>,
    /// All of it in one line, for the log and for errors.
    pub(crate) what: String,
    /// Boxed, since problems are the errors of some results.
    pub(in crate::daemon::monitor::problem) parts: Box<ProblemParts>,
}

impl ActiveProblem {
    /// The problem as the API gives it, after it has lasted for `age`.
    pub(in crate::daemon) fn into_details(self, age: Duration) -> ProblemDetails {
        let ActiveProblem { code, object, what, parts } = self;
        let problem = Problem { what, seconds: age.as_secs(), kind: code.kind.to_owned(), object };
        let mut details = ProblemDetails { problem, code: Some(code.name.to_owned()), parts: *parts };

        // A text may quote a join token that a user has pasted in the wrong place.
        details.edit_texts(without_tokens);
        details
    }
}

/// Makes a constructor of each row.
macro_rules! problems {
    ($($kind:literal { $(
        $(#[doc = $note:literal])*
        $scope:ident $code:ident $([$object:ident])? ($($argument:ident),*)
        $(after $delay:literal s)? $(unless $($cause:ident)|+)?
        $(, $quiet:ident)? => $summary:literal $($clause:ident $text:literal)*;
    )* })*) => {
        use std::fmt::Display;
        use std::time::Duration;

        use super::row::{ActiveProblem, ProblemCode, ProblemScope};
        use $crate::daemon::monitor::problem::wording::{ArgumentText, Clause, compose};

        pub(super) const SCOPES: &[(&str, ProblemScope)] = &[$($((stringify!($code), ProblemScope::$scope),)*)*];

        $($($(#[doc = $note])*
        pub(crate) fn $code($($object: impl Display,)? $($argument: impl Display),*) -> ActiveProblem {
            const CODE: ProblemCode = ProblemCode {
                name: stringify!($code),
                kind: $kind,
                object: stringify!($($object)?),
                delay: Duration::from_secs(0 $(+ $delay)?),
                causes: &[$($(stringify!($cause)),+)?],
                is_quiet: !stringify!($($quiet)?).is_empty(),
            };
            $(let $object = ArgumentText($object.to_string());)?
            $(let $argument = ArgumentText($argument.to_string());)*
            let (what, parts) = compose(format_args!($summary), &[$((Clause::$clause, format_args!($text))),*]);
            ActiveProblem { code: &CODE, object: None$(.or(Some($object.0)))?, what, parts }
        })*)*

        #[cfg(test)]
        pub(super) fn rows(value: &dyn Fn(&str, &str) -> &'static str) -> Vec<(ActiveProblem, &'static str)> {
            vec![$($((
                $code(
                    $(value(stringify!($code), stringify!($object)),)?
                    $(value(stringify!($code), stringify!($argument))),*
                ),
                concat!($($note),*),
            ),)*)*]
        }
    };
}

pub(super) use problems;
