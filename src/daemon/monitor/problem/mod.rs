//! What `status`, the log and the metrics call a problem.
//!
//! | file | contents |
//! | --- | --- |
//! | [`codes`] | the table of all problems, with a function for each that makes an [`ActiveProblem`] |
//! | `wording` | makes one line of a row, and the parts that `status` lays out |
//! | `examples` | values for the problems' arguments, from which the reference is made |
//! | `registry` | keeps what tasks have reported, knows each problem's age, and chooses those to show |
//!
//! A problem that follows from the daemon's state is found anew in each scan (`daemon::status::problem_scan`). One that
//! only a task can see is reported to the registry.

pub(crate) mod codes;
#[cfg(test)]
mod examples;
mod registry;
#[cfg(test)]
mod tests;
mod wording;

pub(crate) use self::codes::ActiveProblem;
pub(in crate::daemon) use self::registry::ProblemRegistry;
pub(crate) use self::registry::ProblemSource;
