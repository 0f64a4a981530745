//! DNS and service discovery for containers: answers queries for the cluster's names, and forwards all others.
//!
//! [`answer`] takes the client's [`DnsView`] of the cluster and a DNS message. The result is the answer's bytes, or
//! the decision to ask an upstream resolver. [`forward`] then chooses the resolver. hickory-proto implements the
//! protocol. This module does no I/O.
//!
//! The first matching rule decides:
//!
//! 1. A response, or less than a header: no answer, so that two servers never loop.
//! 2. Another opcode: NOTIMP. QDCOUNT other than 1: FORMERR. Another class, or a zone transfer: REFUSED.
//! 3. The name or alias of an endpoint or a service on one of the client's networks, with or without `.network`:
//!    its addresses, shuffled. NODATA for other types, and HINFO for ANY (RFC 8482). NXDOMAIN if all its holders are
//!    endpoints whose hosts are gone. Types such as SOA and TXT of a name like `shop.example` count as outside the
//!    cluster: see `domain_alias`.
//! 4. `tasks.` and a service's name or alias: the addresses of the endpoints that take new flows. With `all.`:
//!    those of all running ones, also before they are healthy.
//! 5. `_port._proto.` and a name of a service with that port: SRV (RFC 2782) to `service.network`, or to each
//!    endpoint for `tasks.` and DNS round robin.
//! 6. The reverse name of such an endpoint's or service's address: PTR to `name.network`.
//! 7. Any of these names below [`CLUSTER_DOMAIN`]: the same.
//! 8. Anything else below [`CLUSTER_DOMAIN`] or in a subnet of the cluster, or a name that a network of the cluster has
//!    or had: NXDOMAIN, never forwarded.
//! 9. From a container that is on internal networks only: NXDOMAIN.
//! 10. At a gateway, from an endpoint of an internal network: REFUSED, and later [`nxdomain_after_refusal`].
//! 11. At a gateway, from a process of the host: REFUSED.
//! 12. Anything else is forwarded, unless the client's rules refuse the name: see `gate`.
//!
//! In Docker's containers, Docker's resolver gets those of Swarm's names that have no address here: see `ZoneRole`.
//!
//! The work for each query is bounded: a query has a few kilobytes and one name, and an
//! answer has at most as many records as fit.

pub mod aliases;
mod cookie;
mod domain_alias;
mod endpoint_names;
pub mod forward;
pub mod gate;
mod message;
mod records;
mod response;
mod reverse;
mod service;
pub mod stub;
mod summary;
#[cfg(test)]
mod tests;
mod zone;

use std::net::IpAddr;

pub use cookie::without_cookie;
pub use domain_alias::reconcile_with_alias;
use domain_alias::{is_record_below_domain, is_record_of_domain};
pub use endpoint_names::ZoneEndpoint;
pub(crate) use endpoint_names::{Availability, EndpointNames};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::PTR;
use hickory_proto::rr::{Name, RData, RecordType};
pub use message::{DNS_TTL, DnsTransport, MAX_DNS_QUERY_LEN, MAX_DNS_UDP_LEN};
use message::{DnsRequest, key};
use records::{DnsLookup, any, shuffle_and_take, to_name};
use reverse::ReverseName;
pub use summary::DnsSummary;
pub use vxmesh_datapath::core::frames::gateway_dns::CLUSTER_DOMAIN;
pub(crate) use zone::ZoneRole;
pub use zone::{DnsView, DnsZone, KnownNameSets, KnownNames, ZoneService, ZoneTask};

/// What to do with a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DnsVerdict {
    /// Send these bytes back.
    Answer(Vec<u8>),
    /// Send this query to an upstream resolver; see [`forward::DnsForwarder`]. The message has the
    /// client's id.
    Forward(Vec<u8>),
    /// Send no answer.
    Drop,
}

/// Decides about a client's message. `seed` determines the order of the answer's records.
pub fn answer(view: &DnsView, transport: DnsTransport, message: &[u8], seed: u64) -> DnsVerdict {
    let Some(request) = DnsRequest::read(message) else { return DnsVerdict::Drop };
    let (name, kind) = match request.question() {
        Ok(query) => query,
        Err(code) => return DnsVerdict::Answer(request.refuse(code)),
    };

    if let Some(found) = lookup(view, name, kind)
        && !is_left_to_domain(view, name, kind, &found)
    {
        return DnsVerdict::Answer(reply(&request, transport, found, seed));
    }

    // The name is not the cluster's.
    match view.refusal() {
        Some(code) => DnsVerdict::Answer(request.refuse(code)),
        None => DnsVerdict::Forward(request.forwarded()),
    }
}

/// Whether a query for one of the cluster's names is treated as one for an outside name, in spite of what was `found`.
fn is_left_to_domain(view: &DnsView, name: &Name, kind: RecordType, found: &DnsLookup<'_>) -> bool {
    let is_missing_below = matches!(found, DnsLookup::NoName) && is_record_below_domain(view, name, kind);
    view.may_resolve_outside() && (is_missing_below || is_record_of_domain(view, name, kind))
}

/// The name in a valid query for A or AAAA records, as zones have it: in lower case, without the final dot.
pub fn name_in_address_query(message: &[u8]) -> Option<String> {
    let request = DnsRequest::read(message)?;
    let (name, kind) = request.question().ok()?;
    if matches!(kind, RecordType::A | RecordType::AAAA) { key(name) } else { None }
}

/// The response to a query for A or AAAA records, whose name the caller has resolved to `addresses` of both families.
/// Without any, the name does not exist.
pub fn answer_with(addresses: &[IpAddr], transport: DnsTransport, message: &[u8], seed: u64) -> Option<Vec<u8>> {
    let request = DnsRequest::read(message)?;
    let (_, kind) = request.question().ok()?;
    let found =
        if addresses.is_empty() { DnsLookup::NoName } else { addresses_of_type(addresses.iter().copied(), kind) };
    Some(reply(&request, transport, found, seed))
}

/// Those of a name's addresses that a query for A or AAAA records asks for.
fn addresses_of_type(all: impl Iterator<Item = IpAddr>, kind: RecordType) -> DnsLookup<'static> {
    let wants_ipv4 = kind == RecordType::A;
    let addresses: Vec<IpAddr> = all.filter(|ip| ip.is_ipv4() == wants_ipv4).collect();
    if addresses.is_empty() { DnsLookup::NoData } else { DnsLookup::Addresses(addresses) }
}

/// Encodes the response for a name that the cluster owns.
fn reply(request: &DnsRequest, transport: DnsTransport, found: DnsLookup<'_>, seed: u64) -> Vec<u8> {
    match found {
        DnsLookup::Addresses(addresses) => {
            let address_len = if addresses.iter().any(IpAddr::is_ipv6) { 16 } else { 4 };
            let max_records = request.max_records(transport, address_len);
            let (addresses, is_complete) = shuffle_and_take(addresses, max_records, seed);
            let records = addresses.into_iter().map(RData::from).collect();
            request.reply(transport, records, Vec::new(), is_complete)
        }
        DnsLookup::Targets(port, targets) => service::reply(request, transport, port, targets, seed),
        DnsLookup::Record(record) => request.reply(transport, vec![record], Vec::new(), true),
        DnsLookup::NoData => request.reply(transport, Vec::new(), Vec::new(), true),
        DnsLookup::NoName => request.refuse(ResponseCode::NXDomain),
    }
}

/// A second answer to `message`, if the first `answer` was a REFUSED for an external name.
///
/// A VM may have another resolver on another network. glibc and systemd-resolved turn to that one after REFUSED, and
/// glibc would not after NXDOMAIN. musl asks all resolvers at once, ignores REFUSED, and waits for five seconds if none
/// says more. Only musl still listens when this answer comes, and only if nobody else has answered.
pub fn nxdomain_after_refusal(message: &[u8], answer: &[u8]) -> Option<Vec<u8>> {
    let code = answer.get(3)? & 0xf;
    if code != ResponseCode::Refused.low() {
        return None;
    }
    let request = DnsRequest::read(message)?;
    request.question().ok()?;
    Some(request.refuse(ResponseCode::NXDomain))
}

/// Looks up a name. `None` if the cluster does not own it.
fn lookup<'a>(view: &'a DnsView, name: &Name, kind: RecordType) -> Option<DnsLookup<'a>> {
    match ReverseName::read(name) {
        Some(reverse) if view.owns_reverse_zone(&reverse.net) => return Some(pointer(view, &reverse, kind)),
        Some(_) => return None,
        None => {}
    }
    let key = key(name)?;
    let Some(below) = key.strip_suffix(CLUSTER_DOMAIN) else { return named(view, &key, kind) };
    match below.strip_suffix('.') {
        Some(key) => Some(named(view, key, kind).unwrap_or(DnsLookup::NoName)),
        None if below.is_empty() => Some(DnsLookup::NoData),
        None => named(view, &key, kind),
    }
}

/// Looks up a forward name.
fn named<'a>(view: &'a DnsView, key: &str, kind: RecordType) -> Option<DnsLookup<'a>> {
    if let Some(found) = view.find(key) {
        return Some(match kind {
            _ if found.is_only_reserved() => DnsLookup::NoName,
            RecordType::A | RecordType::AAAA => addresses_of_type(found.addresses(), kind),
            RecordType::ANY => any(),
            _ => DnsLookup::NoData,
        });
    }

    if let Some(found) = service::lookup(view, key, kind) {
        return Some(found);
    }
    if view.is_known(key) { Some(DnsLookup::NoName) } else { None }
}

/// Looks up a reverse name in the cluster's subnets.
fn pointer(view: &DnsView, reverse: &ReverseName, kind: RecordType) -> DnsLookup<'static> {
    let Some(ip) = reverse.address() else {
        // A shorter name is an empty non-terminal, and exists. Names below an address do not.
        return if reverse.below { DnsLookup::NoName } else { DnsLookup::NoData };
    };
    match (view.name_of(ip), kind) {
        (None, _) => DnsLookup::NoName,
        (Some(name), RecordType::PTR) => {
            to_name(&name).map_or(DnsLookup::NoData, |name| DnsLookup::Record(RData::PTR(PTR(name))))
        }
        (Some(_), RecordType::ANY) => any(),
        (Some(_), _) => DnsLookup::NoData,
    }
}
