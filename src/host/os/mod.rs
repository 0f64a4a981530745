//! Small helpers around the process, its files and its terminal.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`descriptors`], `malloc` | RLIMIT_NOFILE; returns large buffers to the kernel |
//! | `build_profile` | whether this binary is optimized |
//! | `cpu_wait` | how long threads wait for a core; a cgroup's CPU quota |
//! | `static_glibc` | name resolution in a static binary |
//! | `socket_file` | listens at unix sockets, and removes no files of others |
//! | `text`, `redact` | decodes UTF-8 and UTF-16 files; removes tokens from text |
//! | `proc_tables` | a process's mounts and unix sockets |
//! | `progress`, `stderr` | a progress line on a terminal; failures and warnings |

pub(crate) mod build_profile;
pub(crate) mod cpu_wait;
pub mod descriptors;
#[cfg(target_env = "gnu")]
pub(crate) mod malloc;
pub(crate) mod proc_tables;
pub(crate) mod progress;
pub(crate) mod redact;
pub(crate) mod socket_file;
#[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
pub mod static_glibc;
pub(crate) mod stderr;
pub(crate) mod text;
