//! Aliases that may also be domains outside the cluster, such as a reverse proxy's `shop.example`.
//!
//! The cluster says where such a name leads. Its other records are the domain's, as on Docker's bridge: an ACME client
//! needs the SOA record, and the TXT and CNAME records of `_acme-challenge.shop.example`.

use hickory_proto::op::{Header, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};
use vxmesh_datapath::core::frames::gateway_dns::CLUSTER_DOMAIN;

use super::message::key;
use super::response::read_response;
use super::zone::DnsView;

/// The types that tell a client where to connect. The domain's records of these would lead it past the container.
const LOCAL_RECORD_TYPES: [RecordType; 8] = [
    RecordType::A,
    RecordType::AAAA,
    RecordType::ANY,
    RecordType::CNAME,
    RecordType::MX,
    RecordType::HTTPS,
    RecordType::SVCB,
    RecordType::SRV,
];
/// The length of the id that ends the name of a Swarm task. No top-level domain is that long.
const SWARM_TASK_ID_LEN: usize = 25;

/// Whether a query asks for a record of such an alias that only the domain can have.
pub(super) fn is_record_of_domain(view: &DnsView, name: &Name, kind: RecordType) -> bool {
    !LOCAL_RECORD_TYPES.contains(&kind) && key(name).is_some_and(|name| is_domain_alias(view, &name))
}

/// Whether a query is the domain's if it asks for a name with underscores below such an alias, and the cluster does not
/// have that name. That includes CNAME, by which a domain delegates its ACME challenges.
pub(super) fn is_record_below_domain(view: &DnsView, name: &Name, kind: RecordType) -> bool {
    let is_local = kind != RecordType::CNAME && LOCAL_RECORD_TYPES.contains(&kind);
    let Some(name) = key(name).filter(|_| !is_local) else { return false };

    let mut parent = name.as_str();
    while let Some((_, rest)) = parent.split_once('.').filter(|_| parent.starts_with('_')) {
        parent = rest;
    }
    parent != name && is_domain_alias(view, parent)
}

/// Whether `name` is a container's or a service's, and may also exist outside the cluster.
fn is_domain_alias(view: &DnsView, name: &str) -> bool {
    let Some((_, top_level)) = name.rsplit_once('.') else { return false };
    let is_of_task = top_level.len() == SWARM_TASK_ID_LEN || top_level.bytes().all(|byte| byte.is_ascii_digit());
    let is_in_cluster_domain = name.strip_suffix(CLUSTER_DOMAIN).is_some_and(|it| it.is_empty() || it.ends_with('.'));
    !is_of_task && !is_in_cluster_domain && view.has_given_name(name)
}

/// Makes a response from outside agree with the cluster, if it is about such an alias. Others are returned unchanged.
///
/// A refusal or NXDOMAIN becomes NODATA, or a client's cache would drop the alias's addresses too (RFC 8020). Addresses
/// are removed, so that no rule opens them.
pub fn reconcile_with_alias(view: &DnsView, response: Vec<u8>) -> Vec<u8> {
    if !question_of(&response).is_some_and(|query| is_record_of_domain(view, query.name(), query.query_type())) {
        return response;
    }
    let Some((mut message, _)) = read_response(&response) else { return response };

    let is_denial = match message.metadata.response_code {
        ResponseCode::NXDomain | ResponseCode::Refused => true,
        // That is how Docker's resolver refuses a container without egress.
        ResponseCode::ServFail => view.is_internal(),
        _ => false,
    };
    if is_denial {
        message.metadata.response_code = ResponseCode::NoError;
        message.answers.clear();
        message.authorities.clear();
        message.additionals.clear();
    } else if message.answers.extract_if(.., |record| record.record_type().is_ip_addr()).count() == 0 {
        return response;
    }

    message.metadata.authentic_data = false;
    message.to_vec().unwrap_or_default()
}

fn question_of(response: &[u8]) -> Option<Query> {
    let mut decoder = BinDecoder::new(response);
    Header::read(&mut decoder).ok().filter(|header| header.counts.queries == 1)?;
    Query::read(&mut decoder).ok()
}
