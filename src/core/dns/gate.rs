//! DNS under a container's rules: which names may be asked outside, and which addresses an answer opens.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, ResponseCode};
use hickory_proto::rr::rdata::HTTPS;
use hickory_proto::rr::rdata::svcb::SvcParamKey;
use hickory_proto::rr::{Name, RData, Record};

use super::message::{DnsRequest, key};
use super::response::read_response;
use crate::core::plan::PortId;
use crate::core::policy::{EndpointPolicy, PolicyVerdict, RefusalCause};

/// The most aliases between a name and its addresses. It also ends a loop.
const MAX_CNAME_CHAIN_LEN: usize = 16;

/// One interface of a DNS client.
#[derive(Clone, Debug)]
pub struct GatedPort {
    pub port: PortId,
    /// Whether its network has no egress.
    pub internal: bool,
    pub policy: Option<Arc<EndpointPolicy>>,
}

/// The rules of a DNS client that concern names outside the cluster.
///
/// A container on several networks has one resolver. A name is asked if one of its ways out allows that: through an
/// interface without rules, the container could reach any other resolver anyway.
#[derive(Clone, Debug)]
pub struct NameGate {
    ports: Vec<(PortId, Arc<EndpointPolicy>)>,
    /// Whether another interface with egress has no rules about names.
    has_open_port: bool,
}

/// An answer from outside, and what follows from it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ReviewedAnswer {
    /// For the client.
    pub answer: Vec<u8>,
    /// The name that was asked for, in lower case and without the final dot. Safe to print.
    pub name: Arc<str>,
    /// The interfaces at which a rule opens `addresses`. They must know before the client has the answer.
    pub opened_at: Vec<PortId>,
    pub addresses: Vec<IpAddr>,
    /// How long the client may keep the addresses.
    pub ttl: Duration,
    pub refusal: Option<NameRefusal>,
}

/// Why a name is not resolved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NameRefusal {
    pub port: PortId,
    pub cause: RefusalCause,
    /// Whether it is resolved nevertheless.
    pub dry_run: bool,
}

impl NameGate {
    /// `None` if no rule of these interfaces concerns names.
    pub fn new(mut all: Vec<GatedPort>) -> Option<NameGate> {
        if all.iter().any(|port| !port.internal) {
            all.retain(|port| !port.internal);
        }
        let ruled = all.iter().filter_map(|at| {
            let policy = at.policy.as_ref().filter(|policy| policy.restricts_queries() || policy.has_name_rules())?;
            Some((at.port, policy.clone()))
        });
        let ports: Vec<_> = ruled.collect();
        (!ports.is_empty()).then_some(NameGate { has_open_port: ports.len() < all.len(), ports })
    }

    /// Whether rules have not arrived yet.
    pub fn is_pending(&self) -> bool {
        self.ports.iter().any(|(_, policy)| policy.is_pending())
    }

    /// Whether the rules do more than report. No other resolver may answer the client then.
    pub fn is_enforced(&self) -> bool {
        self.ports.iter().any(|(_, policy)| policy.enforces_names())
    }

    /// The response to a query that must not leave the host. `None` if it may.
    pub fn block(&self, query: &[u8]) -> Option<Vec<u8>> {
        let Some(request) = DnsRequest::read(query) else { return Some(Vec::new()) };
        let name = request.question().ok().and_then(|(name, _)| key(name));
        match self.refusal(name.as_deref())? {
            NameRefusal { dry_run: true, .. } => None,
            // The client must not conclude that the name does not exist.
            NameRefusal { cause: RefusalCause::Pending, .. } => Some(request.refuse(ResponseCode::ServFail)),
            _ => Some(request.block()),
        }
    }

    /// Reads the response that a client is about to get. Of a malformed one, it gets only what was read here.
    pub fn review(&self, answer: Vec<u8>) -> ReviewedAnswer {
        let message = read_response(&answer).filter(|(message, _)| message.queries.len() == 1);
        let Some((mut message, is_sound)) = message else {
            return ReviewedAnswer { answer, ..ReviewedAnswer::default() };
        };
        let asked = message.queries[0].name().clone();
        let name = key(&asked);
        let opens = |policy: &EndpointPolicy| {
            name.as_deref().is_some_and(|name| matches!(policy.judge_query(name), PolicyVerdict::AllowByName(_)))
        };
        let (addresses, ttl) = addresses_of(&asked, &message);
        let opening = self.ports.iter().filter(|(_, policy)| !addresses.is_empty() && opens(policy));
        let opened_at = opening.map(|(port, _)| *port).collect();
        let is_changed = self.is_enforced() && (remove_ech_records(&mut message) || !is_sound);
        ReviewedAnswer {
            answer: if is_changed { message.to_vec().unwrap_or_default() } else { answer },
            refusal: self.refusal(name.as_deref()),
            name: name.unwrap_or_else(|| asked.to_lowercase().to_ascii().trim_end_matches('.').to_owned()).into(),
            opened_at,
            addresses,
            ttl,
        }
    }

    /// `name` is `None` if it has bytes that no rule can have. As text, the label `a.x` in `org` would match `*.x.org`.
    fn refusal(&self, name: Option<&str>) -> Option<NameRefusal> {
        let of_port = |(port, policy): &(PortId, Arc<EndpointPolicy>)| {
            let verdict = policy.judge_query(name.unwrap_or_default());
            Some(NameRefusal { port: *port, cause: verdict.refusal()?, dry_run: verdict.passes() })
        };
        // The most lenient interface decides.
        let refusal = self.ports.iter().map(of_port).min_by_key(|refusal| refusal.map(|refusal| !refusal.dry_run));
        refusal.flatten().filter(|_| !self.has_open_port)
    }
}

/// SERVFAIL in the place of a response, or for a query.
pub fn as_server_failure(answer: &[u8]) -> Vec<u8> {
    let Some((mut message, _)) = read_response(answer) else { return Vec::new() };
    (message.answers, message.authorities, message.additionals) = Default::default();
    (message.metadata.message_type, message.metadata.response_code) = (MessageType::Response, ResponseCode::ServFail);
    message.to_vec().unwrap_or_default()
}

/// The addresses at the end of a name's chain of aliases, and their TTL. Records beside the chain are nobody's answer.
fn addresses_of(asked: &Name, message: &Message) -> (Vec<IpAddr>, Duration) {
    let mut name = asked;
    for _ in 0..=MAX_CNAME_CHAIN_LEN {
        let records = || message.answers.iter().filter(move |record| record.name == *name);
        let alias = records().find_map(|record| match &record.data {
            RData::CNAME(target) => Some(&target.0),
            _ => None,
        });
        if let Some(target) = alias {
            name = target;
            continue;
        }
        let found = || records().filter_map(|record| Some((record.data.ip_addr()?, record.ttl)));
        // Many clients look only at the TTL of the address, whatever those of the aliases are.
        let ttl = found().map(|(_, ttl)| ttl).max().unwrap_or(0);
        return (found().map(|(ip, _)| ip).collect(), Duration::from_secs(ttl.into()));
    }
    (Vec::new(), Duration::ZERO)
}

/// Removes the HTTPS and SVCB records (RFC 9460) that offer Encrypted Client Hello, with which a client would hide its
/// server's name. Returns whether there were any.
fn remove_ech_records(message: &mut Message) -> bool {
    let offers_ech = |record: &Record| match &record.data {
        RData::HTTPS(HTTPS(binding)) | RData::SVCB(binding) => {
            binding.svc_params.iter().any(|(key, _)| *key == SvcParamKey::EchConfigList)
        }
        _ => false,
    };
    let mut is_changed = false;
    for section in [&mut message.answers, &mut message.authorities, &mut message.additionals] {
        is_changed |= section.extract_if(.., |record| offers_ech(record)).count() > 0;
    }
    message.metadata.authentic_data &= !is_changed;
    is_changed
}
