//! The interfaces by which a container is on its engine's bridges.

use ipnet::IpNet;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::{InfoKind, LinkAttribute, LinkInfo, LinkMessage};

use super::Netlink;
use crate::host::error::{Error, failed};

impl Netlink {
    /// The subnets of all veth interfaces.
    pub(crate) fn veth_subnets(&self) -> Result<Vec<IpNet>, Error> {
        let messages = self.dump(&RouteNetlinkMessage::GetLink(LinkMessage::default()));
        let mut veths = Vec::new();
        for message in messages.map_err(failed("cannot list interfaces"))? {
            if let RouteNetlinkMessage::NewLink(link) = message
                && is_veth(&link)
            {
                veths.push(link.header.index);
            }
        }

        let addresses =
            self.addresses()?.into_iter().filter(|address| address.global && veths.contains(&address.index));
        Ok(addresses.map(|address| address.net.trunc()).collect())
    }
}

fn is_veth(link: &LinkMessage) -> bool {
    link.attributes.iter().any(|attribute| match attribute {
        LinkAttribute::LinkInfo(info) => info.contains(&LinkInfo::Kind(InfoKind::Veth)),
        _ => false,
    })
}
