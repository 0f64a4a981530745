//! Address families.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum IpFamily {
    V4,
    V6,
}

impl IpFamily {
    pub const BOTH: [IpFamily; 2] = [IpFamily::V4, IpFamily::V6];

    pub fn of(ip: IpAddr) -> IpFamily {
        if ip.is_ipv4() { IpFamily::V4 } else { IpFamily::V6 }
    }

    /// 0.0.0.0/0 or ::/0.
    pub fn all_addresses(self) -> IpNet {
        if self == IpFamily::V4 { IpNet::V4(Default::default()) } else { IpNet::V6(Default::default()) }
    }

    pub fn other(self) -> IpFamily {
        if self == IpFamily::V4 { IpFamily::V6 } else { IpFamily::V4 }
    }
}

impl fmt::Display for IpFamily {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == IpFamily::V4 { "IPv4" } else { "IPv6" })
    }
}
