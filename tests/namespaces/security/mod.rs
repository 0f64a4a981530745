//! Hostile containers, members and datagrams, and a compromised daemon.

mod captured_member;
mod confined;
mod hostile_container;
mod hostile_member;
mod hostile_wire;
mod neighbours;
mod pair_tags;
mod root_helper;
