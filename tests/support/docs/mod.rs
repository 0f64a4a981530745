//! Follows a page of the documentation on two hosts, as a reader does. `tests/docs` lists the kinds of blocks.

pub mod host;
pub mod output;
pub mod page;
