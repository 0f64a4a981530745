//! `vxmesh doctor`: probes what the daemon needs besides the [parts of the kernel](crate::host::kernel).
//!
//! | module | what it tries |
//! | --- | --- |
//! | `fallbacks` | features that the daemon can do without |
//! | [`ports`] | the ports of the daemon |
//! | `rootless` | what a daemon without root needs |

pub(crate) mod fallbacks;
pub mod ports;
pub(crate) mod rootless;
