//! Docker's chain DOCKER-USER, whose rules must also hold where vxmesh carries a container's traffic in place of a
//! bridge. The functions work in the network namespace of the calling thread.
//!
//! | file | what it does |
//! | --- | --- |
//! | `table` | reads the output of `iptables -S` |
//! | `ports` | finds the rules that would close a port, and that INPUT misses |
//! | `copy` | copies them into chains behind INPUT |
//! | `egress` | translates the rules for the data plane |

pub(crate) mod copy;
pub(crate) mod egress;
pub(crate) mod ports;
pub(crate) mod table;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::net::IpAddr;
use std::thread;
use std::time::Duration;

use ipnet::IpNet;
use vxmesh_controlplane::compact::{CollectBTree, OrderBy};

use self::copy::InputCopy;
use self::egress::EgressRules;
use self::ports::OpenPort;
use self::table::{DOCKER_USER_CHAIN, FilterTable};
use super::iptables::{self, IptablesOutcome};
use super::netlink::Netlink;
use crate::host::error::Error;
use crate::host::helper::protocol::{DockerPort, IptablesCall, IptablesListing};
use crate::host::helper::{self, NamespaceRequest};

/// dockerd deletes its jump to DOCKER-USER and inserts it again for each new network, and scripts flush the chain
/// before they fill it. A second reading after this time keeps such a moment from opening the ports for a whole round.
const REMOVAL_DELAY: Duration = Duration::from_millis(300);
/// With more routes, an `-o` is not evaluated for egress.
const MAX_EGRESS_ROUTES: usize = 1024;

/// Whether DOCKER-USER has rules besides Docker's own RETURN. The whole table can be long, and most hosts have none.
pub(crate) fn has_rules(is_ipv6: bool) -> Result<bool, Error> {
    Ok(FilterTable::parse(&list(IptablesListing::DockerUser { is_ipv6 })?, Vec::new()).has_user_rules())
}

/// Reads the filter table as [`read_table`] does, and again after a delay if DOCKER-USER is out of force.
pub(crate) fn read_settled_table(is_ipv6: bool) -> Result<FilterTable, Error> {
    let table = read_table(is_ipv6)?;
    if !table.skips_user_rules() {
        return Ok(table);
    }

    thread::sleep(REMOVAL_DELAY);
    read_table(is_ipv6)
}

/// Reads the filter table. It has no rules if the host lacks the program or the table.
pub(crate) fn read_table(is_ipv6: bool) -> Result<FilterTable, Error> {
    let text = match iptables::try_run(IptablesCall::List(IptablesListing::FilterTable { is_ipv6 }))? {
        IptablesOutcome::Printed(text) => text,
        // One rule of `nft` in any chain makes the table unreadable, while the other chains can still be listed.
        IptablesOutcome::Absent(why) if has_rules(is_ipv6)? => {
            return Err(Error::Failed(format!(
                "{why} Move the rules that `nft` has added there to a table of their own"
            )));
        }
        // No copy is needed, but INPUT may still jump to one.
        IptablesOutcome::Absent(_) => list(IptablesListing::FilterInput { is_ipv6 })?,
    };

    let netlink = Netlink::open()?;
    let bridges =
        netlink.links()?.into_iter().filter(|link| link.bridge).map(|link| (link.index, link.name)).into_map();
    let mut subnets = Vec::new();
    for address in netlink.addresses()? {
        let is_wanted = address.global && address.net.addr().is_ipv6() == is_ipv6;
        subnets
            .extend(bridges.get(&address.index).filter(|_| is_wanted).map(|name| (name.clone(), address.net.trunc())));
    }
    Ok(FilterTable::parse(&text, subnets))
}

fn list(listing: IptablesListing) -> Result<String, Error> {
    match iptables::try_run(IptablesCall::List(listing))? {
        IptablesOutcome::Printed(text) => Ok(text),
        IptablesOutcome::Absent(_) => Ok(String::new()),
    }
}

/// The copy that `table` should have for `ports`.
pub(crate) fn wanted_copy(table: &FilterTable, ports: &[DockerPort]) -> Result<InputCopy, Error> {
    let ports: Vec<(IpAddr, OpenPort)> = ports.iter().map(|port| (port.at.ip(), open_port(*port))).collect();
    InputCopy::of(table, &ports).map_err(|_| {
        Error::Failed(format!("the chains behind {DOCKER_USER_CHAIN} are too many to copy: join some of them"))
    })
}

pub(crate) fn open_port(port: DockerPort) -> OpenPort {
    OpenPort { protocol: if port.udp { "udp" } else { "tcp" }, published: port.at.port(), target: port.target }
}

/// Makes INPUT apply DOCKER-USER to those of `ports` that it leaves unprotected, and to no others. The root helper does
/// this for a confined daemon, from its own reading of the rules.
pub(crate) fn update_copy(is_ipv6: bool, ports: Vec<DockerPort>) -> Result<(), Error> {
    if let Some(helper) = helper::client() {
        let reply = helper.in_namespace(NamespaceRequest::CopyDockerUser { is_ipv6, ports }, &[]);
        return reply.map(drop).map_err(|e| Error::Failed(e.to_string()));
    }

    let mut table = read_table(is_ipv6)?;
    if !ports.is_empty() && (table.skips_user_rules() || wanted_copy(&table, &ports)?.removes_chains(&table)) {
        thread::sleep(REMOVAL_DELAY);
        table = read_table(is_ipv6)?;
    }

    match wanted_copy(&table, &ports)?.script(&table) {
        Some(script) => iptables::restore(is_ipv6, &script),
        None => Ok(()),
    }
}

/// The rules of `table` for containers' egress.
pub(crate) fn egress_rules(table: &FilterTable) -> Result<EgressRules, Error> {
    let needs_routes = table.reachable(DOCKER_USER_CHAIN, |_| true).iter().any(|rule| rule.has(&["-o"]));
    let routes = if needs_routes { named_routes()? } else { None };
    Ok(EgressRules::of(table, routes.as_deref()))
}

/// The host's routes, the longest prefix first. `None` if they do not tell by which interface a packet leaves: a VPN or
/// a second uplink has a default route in a table of its own, and routing rules decide.
fn named_routes() -> Result<Option<Vec<(IpNet, String)>>, Error> {
    let netlink = Netlink::open()?;
    let main_count = netlink.routes()?.len();
    let mut routes = netlink.all_routes()?;
    if routes.len() > MAX_EGRESS_ROUTES || routes.iter().skip(main_count).any(|route| route.is_catch_all()) {
        return Ok(None);
    }

    routes.order_by_key(|route| (Reverse(route.destination.prefix_len()), route.metric));
    let names = netlink.links()?.into_iter().map(|link| (link.index, link.name)).into_map();
    // A route with several next hops has no one interface.
    Ok(routes.iter().map(|route| Some((route.destination, names.get(&route.index?)?.clone()))).collect())
}
