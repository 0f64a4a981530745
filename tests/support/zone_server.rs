//! An upstream resolver whose records a test sets, and which remembers the names that it was asked for.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::Duration;

use hickory_proto::op::{Message, OpCode, ResponseCode};
use hickory_proto::rr::rdata::opt::EdnsCode;
use hickory_proto::rr::{Name, RData, Record, RecordType};

#[derive(Default)]
struct Zone {
    answers: Mutex<BTreeMap<String, Vec<Record>>>,
    asked: Mutex<BTreeSet<String>>,
    has_ended: AtomicBool,
}

/// Ends when dropped.
pub struct ZoneServer {
    zone: Arc<Zone>,
    thread: Option<JoinHandle<()>>,
}

impl ZoneServer {
    /// Listens at 127.0.0.1:53 of the calling thread's namespace, over UDP and TCP.
    pub fn start() -> ZoneServer {
        let (udp, tcp) = (UdpSocket::bind("127.0.0.1:53").unwrap(), TcpListener::bind("127.0.0.1:53").unwrap());
        udp.set_nonblocking(true).unwrap();
        tcp.set_nonblocking(true).unwrap();
        let zone = Arc::new(Zone::default());
        let served = zone.clone();
        let thread = spawn(move || {
            while !served.has_ended.load(Ordering::Relaxed) {
                served.serve(&udp, &tcp);
                sleep(Duration::from_millis(2));
            }
        });
        ZoneServer { zone, thread: Some(thread) }
    }

    /// Answers queries for a name with those of the records that have the query's type, or are aliases.
    pub fn set_records(&self, name: &str, records: Vec<Record>) {
        self.zone.answers.lock().unwrap().insert(name.to_owned(), records);
    }

    pub fn set(&self, name: &str, addresses: &[&str]) {
        self.set_records(name, addresses.iter().map(|ip| address_record(name, ip)).collect());
    }

    /// The names in all queries so far.
    pub fn asked(&self) -> Vec<String> {
        self.zone.asked.lock().unwrap().iter().cloned().collect()
    }
}

impl Drop for ZoneServer {
    fn drop(&mut self) {
        self.zone.has_ended.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

impl Zone {
    fn serve(&self, udp: &UdpSocket, tcp: &TcpListener) {
        let mut buffer = [0; 4096];
        while let Ok((length, client)) = udp.recv_from(&mut buffer) {
            let _ = udp.send_to(&self.answer_datagram(&buffer[..length]), client);
        }
        while let Ok((mut stream, _)) = tcp.accept() {
            let mut length = [0; 2];
            let read = stream.read_exact(&mut length);
            let query = &mut buffer[..u16::from_be_bytes(length).into()];
            if read.and_then(|()| stream.read_exact(query)).is_ok() {
                let answer = self.answer(query);
                let _ = stream.write_all(&[&(answer.len() as u16).to_be_bytes(), &answer[..]].concat());
            }
        }
    }

    /// An answer that is too long for the client has no records, and the flag TC.
    fn answer_datagram(&self, query: &[u8]) -> Vec<u8> {
        let answer = self.answer(query);
        if answer.len() <= Message::from_vec(query).unwrap().max_payload().into() {
            return answer;
        }
        let mut reply = Message::from_vec(&answer).unwrap();
        reply.answers.clear();
        reply.metadata.truncation = true;
        reply.to_vec().unwrap()
    }

    fn answer(&self, query: &[u8]) -> Vec<u8> {
        let query = Message::from_vec(query).unwrap();
        let kinds = [query.queries[0].query_type(), RecordType::CNAME];
        let name = query.queries[0].name().to_lowercase().to_ascii().trim_end_matches('.').to_owned();
        let mut reply = Message::response(query.metadata.id, OpCode::Query);
        reply.metadata.recursion_available = true;
        reply.queries = query.queries;
        // As BIND does, it answers a cookie with one.
        reply.edns = query.edns.filter(|edns| edns.option(EdnsCode::Cookie).is_some());
        match self.answers.lock().unwrap().get(&name) {
            Some(all) => reply.answers.extend(all.iter().filter(|r| kinds.contains(&r.record_type())).cloned()),
            None => reply.metadata.response_code = ResponseCode::NXDomain,
        }
        self.asked.lock().unwrap().insert(name);
        reply.to_vec().unwrap()
    }
}

pub fn record(name: &str, data: RData) -> Record {
    Record::from_rdata(Name::from_ascii(format!("{name}.")).unwrap(), 60, data)
}

pub fn address_record(name: &str, ip: &str) -> Record {
    record(name, ip.parse::<IpAddr>().unwrap().into())
}
