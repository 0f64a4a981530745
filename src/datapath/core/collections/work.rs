//! Counts the records that are visited or copied, so that tests can compare costs without a clock. Only unit tests
//! count.

#[cfg(any(test, feature = "testing"))]
thread_local! {
    static WORK_DONE: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

#[cfg(not(any(test, feature = "testing")))]
#[inline]
pub fn count(_records: usize) {}

#[cfg(any(test, feature = "testing"))]
pub fn count(records: usize) {
    WORK_DONE.set(WORK_DONE.get() + records);
}

/// The work that this thread does in `run`.
#[cfg(any(test, feature = "testing"))]
pub fn of(run: impl FnOnce()) -> usize {
    let before = WORK_DONE.get();
    run();
    WORK_DONE.get() - before
}
