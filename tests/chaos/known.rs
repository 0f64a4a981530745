//! Faults of the product that the test tolerates. Each one is still tried, briefly, and printed when it shows. Whoever
//! mends one takes it off this list.

use crate::model::TrafficPath;
use crate::operations::ChaosOperation;

/// What has happened to a lasting connection.
pub(crate) struct ConnectionHistory {
    pub(crate) way: TrafficPath,
    pub(crate) last_operation: Option<ChaosOperation>,
    /// Whether the client must get an error now.
    pub(crate) must_end: bool,
}

/// Describes what goes wrong with such a connection, if that is known.
pub(crate) fn find(history: &ConnectionHistory) -> Option<&'static str> {
    let has_moved = matches!(history.last_operation, Some(ChaosOperation::ChangeAddress { .. }));
    if has_moved && history.must_end && history.way.is_egress() {
        Some("after a host's address changes, egress connections hang instead of being reset")
    } else {
        None
    }
}
