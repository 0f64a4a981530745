//! The result of one measurement.

use super::load::echo::Echoes;

/// The row's value, and named details such as `p99_us`.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    pub(super) value: f64,
    pub(super) details: Vec<(&'static str, f64)>,
}

impl From<Echoes> for Sample {
    fn from(echoes: Echoes) -> Sample {
        let details = vec![("p50_us", echoes.p50_us), ("p99_us", echoes.p99_us)];
        Sample { value: echoes.per_second, details }
    }
}
