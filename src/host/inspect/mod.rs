//! Looks at the host and at containers, for `vxmesh doctor` and `vxmesh explain`.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`doctor`] | what the host lacks, without a daemon |
//! | `probe` | connects from inside a container |
//! | `container`, `sock_diag` | a container's interfaces, routes, sockets and counters |
//! | `upstream` | this host's gateways and DNS servers |

pub(crate) mod container;
pub mod doctor;
pub(crate) mod probe;
pub(crate) mod sock_diag;
pub(crate) mod upstream;
