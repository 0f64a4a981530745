//! The interface to the operating system: network namespaces, netlink, DNS sockets, files, and connections to other
//! hosts. No module here knows the daemon's state.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`inspect`] | looks at the host and at containers, for `doctor` and `explain` |
//! | [`dns`] | the embedded DNS server, resolv.conf, upstream resolvers |
//! | [`kernel`] | which parts the kernel lacks |
//! | [`process`] | the edge process, the holder of descriptors, the owners of ports |
//! | [`sandbox`] | containers' namespaces, and the TAPs and sockets in them |
//! | [`privsep`], `helper` | gets and gives up privileges; asks the root helper for what still needs them |
//! | [`config`] | flags over the configuration file over defaults; the user's paths; the usable ciphers |
//! | [`storage`] | the state on disk, and the daemon's other files |
//! | [`net`] | netlink, the underlay, iptables, RPCs to other nodes |
//! | `http` | HTTP servers on TCP and on unix sockets |
//! | [`os`] | descriptors, memory, text files, the terminal |
//! | `thread_pools` | runs blocking work for async code |
//! | [`error`] | the error type of all of these |

pub mod config;
pub mod dns;
pub mod error;
pub(crate) mod helper;
pub(crate) mod http;
pub mod inspect;
pub mod kernel;
pub mod net;
pub mod os;
pub mod privsep;
pub mod process;
pub mod sandbox;
pub mod storage;
pub(crate) mod thread_pools;

pub use error::Error;
