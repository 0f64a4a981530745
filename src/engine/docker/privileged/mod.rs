//! What runs in the root helper of a daemon with `--user`, because dockerd's socket is as good as root.
//!
//! | module | what it does |
//! | --- | --- |
//! | `helper` | answers the daemon's requests that concern Docker |
//! | `call_filter`, `allowed_calls` | passes the daemon's calls on to dockerd; the list of those |

mod allowed_calls;
mod call_filter;
pub(crate) mod helper;
