//! A program that was written against the last release's Rust library still compiles.
//!
//! The record names every path that rustdoc shows in `api`, `client` and `wire`. It uses each function, field and
//! variant with its types, and each trait that a type implements. The compiler is the test: nothing here runs.
//!
//! It also builds, destructures and matches each exhaustive type in full, so a new field or variant fails here. Add
//! no alias and no wrapper type for that. Make the type `#[non_exhaustive]` once, give the upgrade step in the
//! changelog, and delete the lines of the record that no longer compile.

#![allow(unused, reason = "the recorded code is compiled, and never called")]
#![allow(clippy::all, reason = "it is generated")]

fn any<T>() -> T {
    unreachable!()
}

async fn written_against_the_last_release() {
    include!("0.10/library")
}
