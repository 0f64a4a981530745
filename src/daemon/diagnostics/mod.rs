//! The commands that look at traffic, and change nothing.
//!
//! | module | what it does |
//! | --- | --- |
//! | `explain` | traces the path of a connection |
//! | `verify` | tests a network's encryption |
//! | `capture` | packet capture |
//! | `names` | finds the container that a name stands for |
//! | `traffic` | `top` and `flows` |
//! | `stand_ins` | the real clients behind stand-ins in `flows` |

mod capture;
mod explain;
mod names;
mod stand_ins;
mod traffic;
mod verify;
