//! `vxmesh node drain` and `vxmesh endpoint drain`, from any node.
//!
//! | module | what it does |
//! | --- | --- |
//! | `node`, `containers` | the commands: the containers' own host writes that they are drained |
//! | `replicas` | finds out which of them have a ready replica |
//! | `wait` | polls all hosts until the clients have left |

mod containers;
mod node;
mod replicas;
mod wait;
