//! When to give up. However slow the machine is, checks fail only after none of them has succeeded for a minute.

use std::cell::Cell;
use std::pin::pin;

use tokio::time::{Instant, timeout_at};

use support::CONVERGENCE_WAIT;

pub(crate) struct ProgressDeadline(Cell<Instant>);

impl ProgressDeadline {
    pub(crate) fn new() -> ProgressDeadline {
        ProgressDeadline(Cell::new(Instant::now() + CONVERGENCE_WAIT))
    }

    /// A check calls this only when it has got further, so the deadline does come.
    pub(crate) fn renew(&self) {
        self.0.set(Instant::now() + CONVERGENCE_WAIT);
    }

    pub(crate) fn has_passed(&self) -> bool {
        Instant::now() >= self.0.get()
    }

    /// Returns `None` if the deadline comes first.
    pub(crate) async fn limit<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        while !self.has_passed() {
            if let Ok(done) = timeout_at(self.0.get(), &mut work).await {
                self.renew();
                return Some(done);
            }
        }
        None
    }
}
