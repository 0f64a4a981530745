//! SRV records of services: `_port._proto.name` (RFC 2782).

use hickory_proto::rr::rdata::SRV;
use hickory_proto::rr::{Name, RData, Record, RecordType};

use super::message::{DNS_TTL, DnsRequest, DnsTransport};
use super::records::{DnsLookup, any, shuffle_and_take, to_name};
use super::zone::{DnsView, NameRecords, SrvSet, SrvTarget};
use crate::peer_state::split_yielding;

/// Bytes before the target in an SRV record: priority, weight and port.
const SRV_FIXED_LEN: usize = 6;

/// Looks up a name that begins with underscores. `None` if the cluster does not own it.
pub(super) fn lookup<'a>(view: &'a DnsView, key: &str, kind: RecordType) -> Option<DnsLookup<'a>> {
    let mut labels = Vec::new();
    let mut rest = key;
    while rest.starts_with('_') {
        let (label, behind) = rest.split_once('.')?;
        labels.push(&label[1..]);
        rest = behind;
    }
    if labels.is_empty() {
        return None;
    }

    let Some(named) = view.find(rest).map(|found| found.services) else {
        return if view.is_known(rest) { Some(DnsLookup::NoName) } else { None };
    };
    Some(match labels[..] {
        [port, protocol] => at_port(named, port, protocol, kind),
        // `_tcp.name` is an empty non-terminal: it exists because names exist below it.
        [protocol] if ports(named).any(|(_, p)| p == protocol) => DnsLookup::NoData,
        _ => DnsLookup::NoName,
    })
}

fn ports(named: &NameRecords) -> impl Iterator<Item = (u16, String)> {
    named.offers.iter().flat_map(|o| &o.ports).map(|(port, p)| (*port, p.to_string()))
}

fn at_port<'a>(named: &'a NameRecords, port: &str, protocol: &str, kind: RecordType) -> DnsLookup<'a> {
    let mut offers: Vec<&SrvSet> = Vec::new();
    for offer in &named.offers {
        // Compares text, because `080` or `+80` would be other names.
        if offer.ports.iter().any(|(number, offered)| number.to_string() == port && offered.to_string() == protocol) {
            offers.push(offer);
        }
    }
    if offers.is_empty() {
        return DnsLookup::NoName;
    }
    let Ok(port) = port.parse() else { return DnsLookup::NoName };

    let (offers, _) = split_yielding(offers, |offer| offer.targets.first().map(|_| offer.state));
    let targets: Vec<&SrvTarget> = offers.into_iter().flat_map(|offer| &offer.targets).collect();
    match kind {
        RecordType::SRV if !targets.is_empty() => DnsLookup::Targets(port, targets),
        RecordType::ANY => any(),
        _ => DnsLookup::NoData,
    }
}

/// Writes the targets as SRV records in random order, and adds their addresses if there is room.
pub(super) fn reply(
    request: &DnsRequest,
    transport: DnsTransport,
    port: u16,
    targets: Vec<&SrvTarget>,
    seed: u64,
) -> Vec<u8> {
    let targets: Vec<(Name, _)> =
        targets.into_iter().filter_map(|target| Some((to_name(&target.name)?, target))).collect();
    let longest_record = targets.iter().map(|(name, _)| SRV_FIXED_LEN + name.len() + 1).max();
    let room = request.max_records(transport, longest_record.unwrap_or(SRV_FIXED_LEN));
    let (targets, whole) = shuffle_and_take(targets, room, seed);

    let mut records = Vec::new();
    let mut extras = Vec::new();
    for (name, target) in targets {
        for ip in &target.addresses {
            extras.push(Record::from_rdata(name.clone(), DNS_TTL, RData::from(*ip)));
        }
        records.push(RData::SRV(SRV::new(0, target.weight, port, name)));
    }
    request.reply(transport, records, extras, whole)
}
