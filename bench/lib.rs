//! The hot functions with their inputs, for `hot.rs` and `tests/instructions.rs`.
//!
//! They are a crate of their own because inlined code gets the optimization level of its caller, and the test programs
//! are not optimized.

pub mod sealed;
pub mod subjects;

/// Calls a hot function `calls` times. Valgrind starts to count at the entry, and stops at the exit.
#[inline(never)]
pub fn instructions_counted(work: &mut subjects::Work, calls: u64) {
    for _ in 0..calls {
        work();
    }
}
