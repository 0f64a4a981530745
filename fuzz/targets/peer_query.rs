//! Other hosts' queries for `status`, `top`, `flows`, `explain` and `capture`, and their answers.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| vxmesh_fuzz::peer_query::run(input));
