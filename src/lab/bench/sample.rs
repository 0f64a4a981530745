//! The result of one measurement.

use super::load::echo::LatencyStats;

/// The row's value, and named details such as `p99_us`.
#[derive(Clone, Debug)]
pub(super) struct BenchSample {
    pub(super) value: f64,
    pub(super) details: Vec<(&'static str, f64)>,
}

impl From<LatencyStats> for BenchSample {
    fn from(echoes: LatencyStats) -> BenchSample {
        let details = vec![("p50_us", echoes.p50_us), ("p99_us", echoes.p99_us)];
        BenchSample { value: echoes.per_second, details }
    }
}
