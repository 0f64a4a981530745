//! The table of problems. `docs/reference/problem-codes.md` is generated from it.
//!
//! Rows are grouped by their `kind`, which scripts rely on: a row never moves to another. A row is
//! `Scope code[object](arguments) after N s unless causes => "summary" So "effect" Do "remedy"`. [`ProblemScope`] and
//! `row::ProblemCode` explain what stands before the arrow. The summary says what is wrong, in about twelve words, and
//! each `wording::Clause` adds a cause, an effect or a remedy. In a command, `{node:#}` quotes the name for a shell.
//! `examples.rs` has a value for each argument.

mod cluster;
mod containers;
mod engine;
mod host;
mod load;
mod outside;
mod peers;
mod row;

pub(crate) use self::cluster::*;
pub(crate) use self::containers::*;
pub(crate) use self::engine::*;
pub(crate) use self::host::*;
pub(crate) use self::load::*;
pub(crate) use self::outside::*;
pub(crate) use self::peers::*;
pub(crate) use self::row::{ActiveProblem, ProblemScope};

/// `None` for a code of a later version.
pub(crate) fn scope_of(code: &str) -> Option<ProblemScope> {
    let areas = [
        cluster::SCOPES,
        containers::SCOPES,
        engine::SCOPES,
        host::SCOPES,
        load::SCOPES,
        outside::SCOPES,
        peers::SCOPES,
    ];
    areas.into_iter().flatten().find(|(name, _)| *name == code).map(|(_, scope)| *scope)
}

/// Each problem with its note, by kind. `value` gets the names of a code and of an argument.
#[cfg(test)]
pub(super) fn all(value: &dyn Fn(&str, &str) -> &'static str) -> Vec<(ActiveProblem, &'static str)> {
    let areas = [cluster::rows, containers::rows, engine::rows, host::rows, load::rows, outside::rows, peers::rows];
    let mut all = areas.map(|area| area(value)).concat();
    all.sort_by_key(|(problem, _)| problem.code.kind);
    all
}
