//! The targets in `fuzz/targets/` as plain functions. This crate stands in for both crates that they import.

// The targets include files of vxmesh by their paths, and the unit tests in those need the rest of vxmesh.
#![cfg(not(test))]
#![allow(unused_attributes, reason = "each target has `#![no_main]`, which means nothing in a module")]

extern crate self as libfuzzer_sys;
extern crate self as vxmesh_fuzz;

#[path = "../../fuzz/src/lib.rs"]
mod shared;

pub use shared::*;

#[path = "../../fuzz/targets"]
pub mod targets {
    pub mod adopt;
    pub mod allow_file;
    pub mod balance;
    pub mod coalesce;
    pub mod connections;
    pub mod docker_context;
    pub mod docker_reader;
    pub mod docker_user;
    pub mod ecn;
    pub mod edge;
    pub mod entry;
    pub mod envelope;
    pub mod extension;
    pub mod frame;
    pub mod handover;
    pub mod handshake;
    pub mod helper;
    pub mod http_proxy;
    pub mod inspector;
    pub mod link_message;
    pub mod machine;
    pub mod mss;
    pub mod names;
    pub mod outside_icmp;
    pub mod peer_query;
    pub mod proc_tables;
    pub mod seal_pair;
    pub mod sealed;
    pub mod split;
    pub mod stream;
    pub mod switch;
    pub mod tls;
    pub mod token;
    pub mod vnet;
    pub mod vxlan;
}

/// As the macro of libfuzzer-sys, but defines `test_one_input`.
// Below the targets, since their imports of it would otherwise be unused.
#[macro_export]
macro_rules! fuzz_target {
    (|$input:ident: &[u8]| $body:expr) => {
        pub fn test_one_input($input: &[u8]) {
            $body
        }
    };
}
