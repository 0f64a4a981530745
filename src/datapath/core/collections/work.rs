//! Counts the records that are visited or copied, so that tests can compare costs without a clock.

/// A release build counts nothing. The other crates' tests see this crate without `cfg(test)`.
pub(super) const IS_COUNTED: bool = cfg!(any(test, debug_assertions));

thread_local! {
    static WORK_DONE: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

#[inline]
pub fn count(records: usize) {
    if IS_COUNTED {
        WORK_DONE.set(WORK_DONE.get().wrapping_add(records));
    }
}

/// The work that this thread does in `run`. Always 0 in a release build.
pub fn of(run: impl FnOnce()) -> usize {
    let before = WORK_DONE.get();
    run();
    WORK_DONE.get().wrapping_sub(before)
}
