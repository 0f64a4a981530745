//! Programs that were written against a released version's Rust library still compile.
//!
//! `VERSION/library` names every public path of that release, and uses each function, field and variant with its
//! types. The compiler is the test: nothing here runs. `src/compat.rs` has the aliases that keep old paths alive.
//!
//! From 0.3 on, a record has only `api`, `client` and `wire`. It also builds, destructures and matches each exhaustive
//! type in full, so a new field or variant fails here. Such a type grows by a wrapper, as `api::EndpointDetails` does.
//!
//! From 0.5 on, it has the traits that each type implements, and calls each generic function from one with the same
//! bounds, so a stricter bound fails too.

#![allow(unused, reason = "the recorded code is compiled, and never called")]
#![allow(clippy::all, reason = "it is generated, and frozen")]

// A new release needs a function below.
const _: () = assert!(crate::RELEASED.len() == 9);

fn any<T>() -> T {
    unreachable!()
}

async fn written_against_0_1() {
    include!("0.1/library")
}

async fn written_against_0_2() {
    include!("0.2/library")
}

async fn written_against_0_3() {
    include!("0.3/library")
}

async fn written_against_0_4() {
    include!("0.4/library")
}

async fn written_against_0_5() {
    include!("0.5/library")
}

async fn written_against_0_6() {
    include!("0.6/library")
}

async fn written_against_0_7() {
    include!("0.7/library")
}

async fn written_against_0_8() {
    include!("0.8/library")
}

async fn written_against_0_9() {
    include!("0.9/library")
}
