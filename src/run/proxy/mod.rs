//! The HTTP proxy at the command's localhost, if the environment names one.
//!
//! A rule for the outer proxy would open every site. So the command gets this one, which judges each request by the
//! rules, and passes the allowed ones on. What `no_proxy` names never comes here, and meets the rules in the switch.
//!
//! | file | what it does |
//! | --- | --- |
//! | `outer` | the proxies of the environment |
//! | `judge` | asks the daemon about a server |
//! | `session` | one connection of the command |
//! | `stream` | a socket with the bytes that have been read and not passed on |

mod judge;
mod outer;
mod session;
mod stream;

pub(super) use self::judge::{ProxyJudge, ProxyReport, ProxyVerdict};
pub(super) use self::outer::OuterProxy;
pub(super) use self::session::serve;
