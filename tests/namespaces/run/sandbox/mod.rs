//! What `vxmesh run` closes beside the network, and what must go on working there.

mod apparmor;
mod desktop;
mod everyday;
mod signals;
mod sockets;
mod system_calls;
