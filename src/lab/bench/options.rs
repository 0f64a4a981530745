//! The parameters of a benchmark run.

use std::path::PathBuf;
use std::time::Duration;

use super::rows::BenchRow;

/// How to measure.
#[derive(Debug)]
pub struct BenchOptions {
    /// What to measure.
    pub rows: Vec<&'static BenchRow>,
    /// How often each lane is measured for each row; at least once.
    pub rounds: u32,
    /// The approximate duration of one measurement.
    pub time: Duration,
    /// Another binary of vxmesh, whose daemons are measured in turn with this one's.
    pub baseline: Option<PathBuf>,
}
