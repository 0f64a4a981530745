//! Whether this binary is optimized. Whatever measures the speed of vxmesh says so if it is not.

/// The sentence by which an unoptimized binary says so. It fits one line of a terminal.
pub(crate) const UNOPTIMIZED_NOTE: &str = "This build is unoptimized and slow. For speed, use `cargo build --release`.";

/// Whether this binary was built without optimization, as by a plain `cargo run`. Rust has no `cfg` for the
/// optimization level, but only the dev profile has debug assertions.
pub(crate) fn is_unoptimized() -> bool {
    cfg!(debug_assertions)
}
