//! DNS in containers.

mod basics;
mod hostile;
mod resolv_conf;
