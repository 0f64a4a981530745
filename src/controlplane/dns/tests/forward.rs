//! Failover, quotas, and forged answers.

use std::time::Duration;

use hickory_proto::rr::Record;
use hickory_proto::rr::rdata::{A, CNAME};
use hickory_proto::serialize::binary::{BinEncodable, BinEncoder, NameEncoding};

use super::super::forward::*;
use super::*;

const ID: u16 = 0x7777;

fn forwarder(count: u8) -> DnsForwarder<u32> {
    let mut forwarder = DnsForwarder::new();
    forwarder.set_upstreams((1..=count).map(|n| at(IpAddr::from([192, 0, 2, n]))));
    forwarder
}

fn message() -> Vec<u8> {
    question("Www.Example.com.", RecordType::A).to_vec().unwrap()
}

fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// The last byte of the next resolver's address.
fn asked(f: &mut DnsForwarder<u32>, now: Duration, query: &mut PendingDnsQuery<u32>) -> Option<u8> {
    f.next(now, query, ID).map(|attempt| match attempt.upstream.ip() {
        IpAddr::V4(ip) => ip.octets()[3],
        IpAddr::V6(_) => 0,
    })
}

fn reply(edit: impl FnOnce(&mut Message)) -> Vec<u8> {
    let mut reply = question("Www.Example.com.", RecordType::A);
    reply.metadata.message_type = MessageType::Response;
    reply.metadata.id = ID;
    edit(&mut reply);
    reply.to_vec().unwrap()
}

#[test]
fn a_client_with_resolvers_of_its_own_asks_no_others() {
    let mut f = forwarder(2);
    let own = [8, 9].map(|n| at(IpAddr::from([192, 0, 2, n])));
    let mut query = f.begin(ms(0), 1, message()).unwrap().with_resolvers(own.to_vec());
    assert_eq!(Vec::from_iter(std::iter::from_fn(|| asked(&mut f, ms(0), &mut query))), [8, 9, 8, 9]);
}

#[test]
fn an_answer_comes_back_under_the_clients_id_and_letters() {
    let mut f = forwarder(1);
    let mut query = f.begin(ms(0), 1, message()).unwrap();
    let attempt = f.next(ms(0), &mut query, ID).unwrap();
    assert_eq!(attempt.message[..2], ID.to_be_bytes());
    assert_eq!(attempt.message[2..], message()[2..]);
    assert_eq!(attempt.deadline, UPSTREAM_ATTEMPT_TIMEOUT);
    let lower = reply(|r| {
        let name = r.queries[0].name.to_lowercase();
        r.queries[0].set_name(name);
    });
    let UpstreamOutcome::Answer(answer) = f.heard(&mut query, lower) else { panic!() };
    assert_eq!(answer[..2], message()[..2]);
    assert_eq!(answer[12..], message()[12..]);
    f.end(&query);
    assert_eq!(f.in_flight(), 0);
}

/// An answer to [`message`] in which no name is compressed: a chain of aliases, and addresses.
fn long_answer(aliases: u8, addresses: u8) -> Vec<u8> {
    let name = |n| Name::from_ascii(format!("{n}.{}.example.com.", "a".repeat(40))).unwrap();
    let alias = |n| Record::from_rdata(name(n), 60, RData::CNAME(CNAME(name(n + 1))));
    let address = |n| Record::from_rdata(name(aliases), 60, RData::A(A::new(192, 0, 2, n)));
    let mut answer = reply(|_| {});
    answer[7] = aliases + addresses;
    for record in (0..aliases).map(alias).chain((0..addresses).map(address)) {
        let mut bytes = Vec::new();
        let mut encoder = BinEncoder::new(&mut bytes);
        encoder.set_canonical_form(true);
        record.emit(&mut encoder.with_name_encoding(NameEncoding::Uncompressed)).unwrap();
        answer.extend(bytes);
    }
    answer
}

#[test]
fn an_answer_that_is_too_long_for_the_client_is_compressed_or_cut() {
    let query = forwarder(1).begin(ms(0), 1, message()).unwrap();
    let fitted = |transport, answer: Vec<u8>| {
        assert!(answer.len() > 512);
        let bytes = query.fit(transport, answer);
        assert!(bytes.len() <= 512);
        let Message { answers, metadata, .. } = Message::from_vec(&bytes).unwrap();
        (answers.len(), metadata.truncation, metadata.response_code)
    };
    let datagram = DnsTransport::Datagram(4096);
    assert_eq!(fitted(datagram, long_answer(9, 1)), (10, false, ResponseCode::NoError));
    assert!(matches!(fitted(datagram, long_answer(0, 50)), (24..=27, true, _)));
    let gateway = DnsTransport::DatagramOnly(1400);
    assert!(matches!(fitted(gateway, long_answer(0, 50)), (24..=27, false, _)));
    let broken = long_answer(0, 50)[..1000].to_vec();
    assert_eq!(fitted(datagram, broken), (0, false, ResponseCode::ServFail));
    assert_eq!(query.fit(datagram, long_answer(1, 1)), long_answer(1, 1));
    assert_eq!(query.fit(DnsTransport::Tcp, long_answer(0, 50)), long_answer(0, 50));
}

#[test]
fn a_gateway_cuts_only_addresses_in_silence() {
    const TC: u8 = 0x02;
    let gateway = DnsTransport::DatagramOnly(1400);
    let query = |kind| forwarder(1).begin(ms(0), 1, question("Www.Example.com.", kind).to_vec().unwrap()).unwrap();
    let is_marked = |kind, answer| query(kind).fit(gateway, answer)[2] & TC != 0;
    let truncated = |mut answer: Vec<u8>| {
        answer[2] |= TC;
        answer
    };

    assert!(query(RecordType::AAAA).needs_tcp_retry(gateway, &truncated(long_answer(0, 0))));
    assert!(!query(RecordType::A).needs_tcp_retry(gateway, &long_answer(0, 1)));
    assert!(!query(RecordType::A).needs_tcp_retry(DnsTransport::Datagram(1400), &truncated(long_answer(0, 0))));
    assert!(!query(RecordType::TXT).needs_tcp_retry(gateway, &truncated(long_answer(0, 0))));

    assert!(is_marked(RecordType::TXT, long_answer(0, 50)));
    assert!(is_marked(RecordType::A, long_answer(40, 1)), "only aliases fit");
    // If the resolver has no TCP, its truncated answer is all that there is.
    assert!(!is_marked(RecordType::A, truncated(long_answer(0, 2))));
    assert!(is_marked(RecordType::A, truncated(long_answer(0, 0))));
}

#[test]
fn only_answers_to_the_question_count() {
    let mut f = forwarder(1);
    let mut query = f.begin(ms(0), 1, message()).unwrap();
    f.next(ms(0), &mut query, ID).unwrap();
    let other = |name: &str| Name::from_ascii(name).unwrap();
    for noise in [
        reply(|r| r.metadata.id = ID + 1),
        reply(|r| r.metadata.message_type = MessageType::Query),
        reply(|r| r.metadata.op_code = OpCode::Status),
        reply(|r| r.queries[0] = Query::query(other("www.example.org."), RecordType::A)),
        reply(|r| r.queries[0].query_type = RecordType::AAAA),
        reply(|r| r.queries[0].query_class = DNSClass::CH),
        reply(|r| r.queries.clear()),
        reply(|r| r.queries.push(Query::query(other("x."), RecordType::A))),
        vec![0; 3],
        Vec::new(),
    ] {
        assert_eq!(f.heard(&mut query, noise.clone()), UpstreamOutcome::Noise, "{noise:?}");
    }
    assert!(matches!(f.heard(&mut query, reply(|_| {})), UpstreamOutcome::Answer(_)));
}

#[test]
fn the_next_one_is_asked_where_one_fails() {
    let mut f = forwarder(3);
    let mut query = f.begin(ms(0), 1, message()).unwrap();
    assert_eq!(asked(&mut f, ms(0), &mut query), Some(1));
    f.failed(ms(1500), &query);
    assert_eq!(asked(&mut f, ms(1500), &mut query), Some(2));
    let cannot = reply(|r| r.metadata.response_code = ResponseCode::ServFail);
    assert_eq!(f.heard(&mut query, cannot.clone()), UpstreamOutcome::Next);
    assert_eq!(asked(&mut f, ms(1600), &mut query), Some(3));
    f.failed(ms(3100), &query);
    // A resolver that has refused is not asked again, and a silent one is.
    assert_eq!(f.next(ms(3100), &mut query, ID).unwrap().deadline, UPSTREAM_TOTAL_TIMEOUT, "no longer than that");
    assert_eq!(asked(&mut f, ms(3200), &mut query), Some(3));
    assert_eq!(asked(&mut f, ms(3300), &mut query), None);
    let answer = query.give_up();
    assert_eq!((&answer[..2], &answer[2..]), (&message()[..2], &cannot[2..]), "the poor answer");
}

#[test]
fn a_complaint_without_the_question_is_heard() {
    let mut f = forwarder(2);
    let mut query = f.begin(ms(0), 1, message()).unwrap();
    assert_eq!(asked(&mut f, ms(0), &mut query), Some(1));
    let complaint = reply(|r| {
        r.queries.clear();
        r.metadata.response_code = ResponseCode::FormErr;
    });
    assert_eq!(f.heard(&mut query, complaint), UpstreamOutcome::Next);
    assert_eq!(asked(&mut f, ms(0), &mut query), Some(2));
}

#[test]
fn a_name_without_a_dot_that_no_resolver_finds_does_not_exist() {
    let mut f = forwarder(0);
    for (name, code) in
        [("printer.", ResponseCode::NXDomain), ("printer.lan.", ResponseCode::ServFail), (".", ResponseCode::ServFail)]
    {
        let asked = super::question(name, RecordType::A).to_vec().unwrap();
        let answer = f.begin(ms(0), 1, asked).unwrap().give_up();
        assert_eq!(Message::from_vec(&answer).unwrap().response_code, code, "{name}");
    }
}

/// Runs a question that no resolver answers.
fn fail(f: &mut DnsForwarder<u32>, now: Duration) -> usize {
    let mut query = f.begin(now, 1, message()).unwrap();
    let mut attempts = 0;
    while f.next(now, &mut query, ID).is_some() {
        f.failed(now, &query);
        attempts += 1;
    }
    let answer = Message::from_vec(&query.give_up()).unwrap();
    assert_eq!(answer.response_code, ResponseCode::ServFail);
    f.end(&query);
    attempts
}

#[test]
fn where_nobody_can_be_reached_it_is_said_at_once() {
    let mut f = forwarder(2);
    assert_eq!(fail(&mut f, ms(0)), 4);
    fail(&mut f, ms(10));
    assert_eq!(fail(&mut f, ms(20)), 0, "nobody is tried");
    let mut stranger = f.begin(ms(20), 2, message()).unwrap();
    assert_eq!(asked(&mut f, ms(20), &mut stranger), Some(1), "for who has not failed");
    let later = ms(20) + UPSTREAM_BACKOFF;
    let mut probe = f.begin(later, 1, message()).unwrap();
    assert_eq!(asked(&mut f, later, &mut probe), Some(1), "one question tries again");
    let mut other = f.begin(later, 1, message()).unwrap();
    assert_eq!(asked(&mut f, later, &mut other), Some(2), "another not the same");
    assert!(matches!(f.heard(&mut probe, reply(|_| {})), UpstreamOutcome::Answer(_)));
    let mut third = f.begin(later, 1, message()).unwrap();
    assert_eq!(asked(&mut f, later, &mut third), Some(1), "it is back");
}

#[test]
fn failures_of_past_clients_are_forgotten() {
    let mut f = forwarder(1);
    for client in 0..3 * MAX_CLIENT_BACKOFFS as u32 {
        let now = ms(10) * client;
        let mut query = f.begin(now, client, message()).unwrap();
        assert_eq!(asked(&mut f, now, &mut query), Some(1));
        f.failed(now, &query);
        f.end(&query);
        assert!(f.remembered() <= MAX_CLIENT_BACKOFFS, "{}", f.remembered());
    }
}

#[test]
fn a_dead_first_one_is_passed_over() {
    let mut f = forwarder(2);
    for _ in 0..3 {
        let mut query = f.begin(ms(0), 1, message()).unwrap();
        assert_eq!(asked(&mut f, ms(0), &mut query), Some(1));
        f.failed(ms(1500), &query);
        assert_eq!(asked(&mut f, ms(1500), &mut query), Some(2));
        assert!(matches!(f.heard(&mut query, reply(|_| {})), UpstreamOutcome::Answer(_)));
        f.end(&query);
    }
    let mut query = f.begin(ms(1600), 1, message()).unwrap();
    assert_eq!(asked(&mut f, ms(1600), &mut query), Some(2));
    let mut stranger = f.begin(ms(1600), 2, message()).unwrap();
    assert_eq!(asked(&mut f, ms(1600), &mut stranger), Some(2), "others learn of it");
}

#[test]
fn new_resolvers_keep_what_is_known_of_the_old() {
    let mut f = forwarder(1);
    fail(&mut f, ms(0));
    fail(&mut f, ms(0));
    f.set_upstreams([1, 1, 2].map(|n| at(IpAddr::from([192, 0, 2, n]))));
    let mut query = f.begin(ms(1), 1, message()).unwrap();
    assert_eq!(asked(&mut f, ms(1), &mut query), Some(2), "the first one rests");
    f.set_upstreams([]);
    assert_eq!(fail(&mut f, ms(2)), 0);
}

#[test]
fn quotas_hold() {
    let mut f = forwarder(1);
    let begin = |f: &mut DnsForwarder<u32>, client| f.begin(ms(0), client, message());
    let mut open: Vec<_> = (0..MAX_PENDING_QUERIES_PER_CLIENT).map(|_| begin(&mut f, 0).unwrap()).collect();
    let refused = Message::from_vec(&begin(&mut f, 0).unwrap_err()).unwrap();
    assert_eq!((refused.id, refused.response_code), (0x1234, ResponseCode::ServFail));
    for client in 100.. {
        let Ok(query) = begin(&mut f, client / 100) else { break };
        open.push(query);
    }
    assert_eq!((open.len(), f.in_flight()), (MAX_PENDING_QUERIES, MAX_PENDING_QUERIES));
    open.iter().for_each(|query| f.end(query));
    assert_eq!(f.in_flight(), 0);
    assert!(begin(&mut f, 0).is_ok());
}

proptest! {
    /// No message of a resolver causes a panic, and every answer has the client's id.
    #[test]
    fn any_answer(bytes in proptest::collection::vec(0u8..=255, 0..200), at in 0usize..33, value: u8) {
        let mut f = forwarder(1);
        let mut query = f.begin(ms(0), 1, message()).unwrap();
        f.next(ms(0), &mut query, ID).unwrap();
        let _ = f.heard(&mut query, bytes);
        let mut near = reply(|_| {});
        near[at] = value;
        if let UpstreamOutcome::Answer(answer) = f.heard(&mut query, near) {
            prop_assert_eq!(&answer[..2], &message()[..2]);
        }
    }
}

#[test]
fn only_a_refusal_of_aaaa_becomes_an_empty_answer() {
    for (kind, upstream, expected) in [
        (RecordType::AAAA, ResponseCode::Refused, ResponseCode::NoError),
        (RecordType::AAAA, ResponseCode::ServFail, ResponseCode::ServFail),
        (RecordType::A, ResponseCode::Refused, ResponseCode::Refused),
    ] {
        let mut f = forwarder(1);
        let message = question("Www.Example.com.", kind).to_vec().unwrap();
        let mut query = f.begin(ms(0), 1, message).unwrap();
        assert_eq!(asked(&mut f, ms(0), &mut query), Some(1));
        let error = reply(|r| {
            r.queries[0].query_type = kind;
            r.metadata.response_code = upstream;
        });
        assert!(matches!(f.heard(&mut query, error), UpstreamOutcome::Next));
        let answer = Message::from_vec(&query.give_up()).unwrap();
        assert_eq!((answer.response_code, answer.answers.len()), (expected, 0));
    }
}
