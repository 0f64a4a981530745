//! What `status`, `doctor`, the log, the events and the metrics report.

mod alerts;
mod diagnosis;
mod doctor;
mod events;
mod log;
mod losses;
mod metrics;
mod problems;
mod remedies;
mod report;
