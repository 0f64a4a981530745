//! Data structures for large tables, whose keys an attacker may choose.

pub mod cow_map;
pub mod differences;
pub mod map;
pub mod ranked_map;
pub mod replay_window;
pub mod sorted_list;
pub mod work;
