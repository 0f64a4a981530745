//! Speaks nftables over netlink (linux/netfilter/nf_tables.h), since the host may lack the nft and iptables commands.

mod connection;
pub(in crate::host) mod message;

pub(in crate::host) use connection::Nftables;
