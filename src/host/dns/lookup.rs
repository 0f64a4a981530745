//! Resolves a name as a container would, for `vxmesh explain`.

use std::net::IpAddr;

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use vxmesh_controlplane::dns::{DnsTransport, DnsVerdict};

use super::client::DnsClient;
use super::service::DnsResponder;

/// Why a name has no address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DnsLookupError {
    /// The cluster's DNS has no such record.
    NotInCluster,
    /// The upstream resolvers have no such record.
    NotUpstream,
    /// The upstream resolvers time out or fail.
    UpstreamFailed,
    /// The container's rules refuse the name.
    Blocked,
}

/// Resolves a name as the container `client` would. Returns its IPv4 addresses, or else its IPv6 addresses.
/// `is_of_engine` imitates an engine's own resolver, which asks upstream if ours answers REFUSED.
pub(crate) async fn look_up(
    service: &DnsResponder,
    (client, is_of_engine): (&DnsClient, bool),
    name: &str,
) -> Result<Vec<IpAddr>, DnsLookupError> {
    let name = Name::from_ascii(name).map_err(|_| DnsLookupError::NotInCluster)?;

    let mut result = Err(DnsLookupError::NotInCluster);
    for kind in [RecordType::A, RecordType::AAAA] {
        let query = encode_query(&name, kind).ok_or(DnsLookupError::NotInCluster)?;
        // `predict` says what our resolver would do with the query, without sending anything.
        result = match service.predict(client, &query) {
            DnsVerdict::Answer(answer) => match read(&answer, DnsLookupError::NotInCluster) {
                Ok(addresses) => Ok(addresses),
                // `read` reports our own REFUSED as this error.
                Err(DnsLookupError::UpstreamFailed) if is_of_engine => forward(service, client, query).await,
                Err(_) => Err(DnsLookupError::NotInCluster),
            },
            DnsVerdict::Forward(query) => forward(service, client, query).await,
            DnsVerdict::Drop => Err(DnsLookupError::NotInCluster),
        };

        // Go on to AAAA only if the name has no IPv4 address, not if the upstream resolvers have failed.
        if matches!(result, Ok(_) | Err(DnsLookupError::UpstreamFailed)) {
            break;
        }
    }
    result
}

fn encode_query(name: &Name, kind: RecordType) -> Option<Vec<u8>> {
    let mut message = Message::new(0, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.queries.push(Query::query(name.clone(), kind));
    message.to_vec().ok()
}

async fn forward(service: &DnsResponder, client: &DnsClient, query: Vec<u8>) -> Result<Vec<IpAddr>, DnsLookupError> {
    let mut pending = service.begin(client.clone(), query).map_err(|_| DnsLookupError::UpstreamFailed)?;
    if pending.blocked().is_some() {
        return Err(DnsLookupError::Blocked);
    }
    read(&pending.ask(DnsTransport::Datagram(512)).await, DnsLookupError::NotUpstream)
}

/// The addresses in an answer. `none` is the error for an answer that says that there are none.
fn read(answer: &[u8], none: DnsLookupError) -> Result<Vec<IpAddr>, DnsLookupError> {
    let answer = Message::from_vec(answer).map_err(|_| DnsLookupError::UpstreamFailed)?;
    let addresses: Vec<IpAddr> = answer.answers.iter().filter_map(|r| r.data.ip_addr()).collect();
    match answer.metadata.response_code {
        _ if !addresses.is_empty() => Ok(addresses),
        ResponseCode::NoError | ResponseCode::NXDomain => Err(none),
        _ => Err(DnsLookupError::UpstreamFailed),
    }
}
