//! Resolves a name as a container would, for `vxmesh explain`.

use std::net::IpAddr;

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};

use super::service::{Asker, Service};
use crate::core::dns::{DnsTransport, DnsVerdict};

/// Why a name has no address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unresolved {
    /// The cluster's DNS has no such record.
    Inside,
    /// The upstream resolvers have no such record.
    Outside,
    /// The upstream resolvers time out or fail.
    Silence,
}

/// The IPv4 addresses of a name, or else its IPv6 addresses. An engine's own resolver asks upstream if ours answers
/// REFUSED.
pub(crate) async fn look_up(
    service: &Service,
    (asker, is_of_engine): (&Asker, bool),
    name: &str,
) -> Result<Vec<IpAddr>, Unresolved> {
    let name = Name::from_ascii(name).map_err(|_| Unresolved::Inside)?;
    let mut result = Err(Unresolved::Inside);
    for kind in [RecordType::A, RecordType::AAAA] {
        let mut message = Message::new(0, MessageType::Query, OpCode::Query);
        message.metadata.recursion_desired = true;
        message.queries.push(Query::query(name.clone(), kind));
        let question = message.to_vec().map_err(|_| Unresolved::Inside)?;
        result = match service.decide(asker, DnsTransport::Tcp, &question) {
            DnsVerdict::Answer(answer) => match read(&answer, Unresolved::Inside) {
                Err(Unresolved::Silence) if is_of_engine => forward(service, asker, question).await,
                read => read.map_err(|_| Unresolved::Inside),
            },
            DnsVerdict::Forward(question) => forward(service, asker, question).await,
            DnsVerdict::Drop => Err(Unresolved::Inside),
        };
        if matches!(result, Ok(_) | Err(Unresolved::Silence)) {
            break;
        }
    }
    result
}

async fn forward(service: &Service, asker: &Asker, question: Vec<u8>) -> Result<Vec<IpAddr>, Unresolved> {
    let pending = service.begin(asker.clone(), question).map_err(|_| Unresolved::Silence)?;
    read(&pending.forward(DnsTransport::Datagram(512)).await, Unresolved::Outside)
}

/// The addresses in an answer. `none` is the error for an answer that says that there are none.
fn read(answer: &[u8], none: Unresolved) -> Result<Vec<IpAddr>, Unresolved> {
    let answer = Message::from_vec(answer).map_err(|_| Unresolved::Silence)?;
    let addresses: Vec<IpAddr> = answer.answers.iter().filter_map(|r| r.data.ip_addr()).collect();
    match answer.metadata.response_code {
        _ if !addresses.is_empty() => Ok(addresses),
        ResponseCode::NoError | ResponseCode::NXDomain => Err(none),
        _ => Err(Unresolved::Silence),
    }
}
