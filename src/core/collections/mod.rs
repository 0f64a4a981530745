//! Data structures for large tables, whose keys an attacker may choose.

pub(crate) mod cow_map;
pub mod map;
pub(crate) mod ranked_map;
pub mod replay_window;
pub(crate) mod sorted_list;
pub(crate) mod work;
