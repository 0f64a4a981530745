//! Messages in a link: sealed frames with VNI 0, which no network has. Only links with a hidden host need them.
//!
//! The first byte is the kind. An address has 4 or 16 bytes, as the cluster's VTEPs have, and a port two.
//!
//! | kind | content |
//! | --- | --- |
//! | 1 | a gossip datagram or a path probe |
//! | 2 | to a relay: the receiver's name, and a datagram of the link with this receiver |
//! | 3 | from a relay: the sender's VTEP, and that datagram |
//! | 4 | the reply to an echo: its token, and the reply's destination address and port unless it is relayed |
//! | 5 | flags, and the addresses and ports at which the sender may be reached |
//! | 6 | an echo: flags, and a token of 8 bytes |
//! | 7 | as 1, behind as many zeros as a relay would add |

use std::net::{IpAddr, SocketAddr};

use crate::core::hidden::relay_overhead;
use crate::wire::vxlan::Vni;

const KIND_GOSSIP: u8 = 1;
const KIND_TO_RELAY: u8 = 2;
const KIND_FROM_RELAY: u8 = 3;
const KIND_ECHO_REPLY: u8 = 4;
const KIND_CANDIDATES: u8 = 5;
const KIND_ECHO: u8 = 6;
const KIND_PADDED_GOSSIP: u8 = 7;

const FLAG_ANSWER: u8 = 1;
const FLAG_SYMMETRIC: u8 = 2;
/// Of an echo.
const FLAG_MOVED: u8 = 2;

/// The most addresses in one offer: four local ones, and two at which public members see the host.
pub(super) const MAX_CANDIDATES: usize = 6;

/// Random for each echo, so a reply proves that the peer has received this one.
pub(super) type EchoToken = [u8; 8];

/// The VNI of messages.
pub fn message_vni() -> Vni {
    Vni::new(0).expect("0 fits 24 bits")
}

/// The addresses at which a hidden host may be reached, for hole punching.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CandidateOffer {
    /// It answers the receiver's offer, and gets no answer itself.
    pub is_answer: bool,
    /// The sender's NAT takes another port for each destination.
    pub is_symmetric: bool,
    pub addresses: Vec<SocketAddr>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkMessage<'a> {
    Gossip {
        datagram: &'a [u8],
        /// A path probe has the same size on a direct path as through a relay, so both paths have one MTU.
        is_padded: bool,
    },
    ToRelay {
        to: IpAddr,
        datagram: &'a [u8],
    },
    FromRelay {
        from: IpAddr,
        datagram: &'a [u8],
    },
    Echo {
        token: EchoToken,
        /// It follows an echo from a new address, and causes no further one.
        is_counter_echo: bool,
        /// The sender may have a new address, and asks to be followed to the source of its echoes.
        has_moved: bool,
    },
    EchoReply {
        token: EchoToken,
        seen: Option<SocketAddr>,
    },
    Candidates(CandidateOffer),
}

impl<'a> LinkMessage<'a> {
    /// Parses a control message from the encrypted link between two hosts, of which at least one is behind NAT. `None`
    /// if it is malformed or of an unknown kind; unknown flags are ignored.
    ///
    /// `family` is any VTEP address of the cluster, and only says whether addresses in the message have 4 or 16 bytes.
    pub fn parse(bytes: &'a [u8], family: IpAddr) -> Option<LinkMessage<'a>> {
        let (kind, rest) = bytes.split_first()?;
        Some(match *kind {
            KIND_GOSSIP => LinkMessage::Gossip { datagram: non_empty(rest)?, is_padded: false },
            // A path MTU probe is padded by what a relay would add, so that it has one size on either path.
            KIND_PADDED_GOSSIP => {
                let datagram = rest.get(relay_overhead(family)..)?;
                LinkMessage::Gossip { datagram: non_empty(datagram)?, is_padded: true }
            }

            // A relay is a public host that passes datagrams on between two hosts behind NAT.
            KIND_TO_RELAY => {
                let (to, datagram) = read_address(rest, family)?;
                LinkMessage::ToRelay { to, datagram: non_empty(datagram)? }
            }
            KIND_FROM_RELAY => {
                let (from, datagram) = read_address(rest, family)?;
                LinkMessage::FromRelay { from, datagram: non_empty(datagram)? }
            }

            // An echo request tests a path. A host that gets one from a new address tests that address with a
            // counter-echo, which is flagged so that it causes no further one.
            // `has_moved` says that the sender may have a new address.
            KIND_ECHO => {
                let (flags, token) = rest.split_first()?;
                LinkMessage::Echo {
                    token: token.try_into().ok()?,
                    is_counter_echo: flags & FLAG_ANSWER != 0,
                    has_moved: flags & FLAG_MOVED != 0,
                }
            }
            // The reply repeats the token. `seen` is the address at which the requester is seen, unless it is relayed.
            KIND_ECHO_REPLY => {
                let (token, seen) = rest.split_first_chunk()?;
                let seen = if seen.is_empty() { None } else { Some(read_socket(seen, family)?) };
                LinkMessage::EchoReply { token: *token, seen }
            }

            // The addresses at which the sender may be reached, for hole punching.
            KIND_CANDIDATES => LinkMessage::Candidates(read_offer(rest, family)?),
            _ => return None,
        })
    }

    /// Serializes a control message for the encrypted link between two hosts, of which at least one is behind NAT, and
    /// appends it to `out`: one byte for its kind, then its fields. `family` is any VTEP address of the cluster; all
    /// addresses in the message must have its IP version.
    pub fn write(&self, family: IpAddr, out: &mut Vec<u8>) {
        match self {
            LinkMessage::Gossip { datagram, is_padded: false } => {
                out.push(KIND_GOSSIP);
                out.extend_from_slice(datagram);
            }
            // A path MTU probe is padded by what a relay would add, so that it has one size on either path.
            LinkMessage::Gossip { datagram, is_padded: true } => {
                out.push(KIND_PADDED_GOSSIP);
                out.resize(out.len() + relay_overhead(family), 0);
                out.extend_from_slice(datagram);
            }

            // A relay is a public host that passes datagrams on between two hosts behind NAT.
            LinkMessage::ToRelay { to, datagram } => {
                out.push(KIND_TO_RELAY);
                push_address(out, *to);
                out.extend_from_slice(datagram);
            }
            LinkMessage::FromRelay { from, datagram } => {
                out.push(KIND_FROM_RELAY);
                push_address(out, *from);
                out.extend_from_slice(datagram);
            }

            // An echo request tests a path. A host that gets one from a new address tests that address with a
            // counter-echo, which is flagged so that it causes no further one.
            LinkMessage::Echo { token, is_counter_echo, has_moved } => {
                out.extend([KIND_ECHO, flag(*is_counter_echo, FLAG_ANSWER) | flag(*has_moved, FLAG_MOVED)]);
                out.extend(token);
            }
            // The reply repeats the token. `seen` is the address at which the requester is seen, unless it is relayed.
            LinkMessage::EchoReply { token, seen } => {
                out.push(KIND_ECHO_REPLY);
                out.extend(token);
                if let Some(seen) = seen {
                    push_socket(out, *seen);
                }
            }

            // The addresses at which the sender may be reached, for hole punching.
            LinkMessage::Candidates(CandidateOffer { is_answer, is_symmetric, addresses }) => {
                out.extend([KIND_CANDIDATES, flag(*is_answer, FLAG_ANSWER) | flag(*is_symmetric, FLAG_SYMMETRIC)]);
                for address in addresses {
                    push_socket(out, *address);
                }
            }
        }
    }
}

/// Makes a [`LinkMessage::ToRelay`] of a buffer that has the datagram in its place already.
pub(super) fn put_to_relay(message: &mut [u8], to: IpAddr) {
    put_relay_header(message, KIND_TO_RELAY, to);
}

/// Turns a [`LinkMessage::ToRelay`] into a [`LinkMessage::FromRelay`], which has the same length.
pub(super) fn put_from_relay(message: &mut [u8], from: IpAddr) {
    put_relay_header(message, KIND_FROM_RELAY, from);
}

fn put_relay_header(message: &mut [u8], kind: u8, address: IpAddr) {
    message[0] = kind;
    match address {
        IpAddr::V4(ip) => message[1..5].copy_from_slice(&ip.octets()),
        IpAddr::V6(ip) => message[1..17].copy_from_slice(&ip.octets()),
    }
}

fn flag(is_set: bool, bit: u8) -> u8 {
    if is_set { bit } else { 0 }
}

#[inline]
fn non_empty(datagram: &[u8]) -> Option<&[u8]> {
    if datagram.is_empty() { None } else { Some(datagram) }
}

fn read_offer(bytes: &[u8], family: IpAddr) -> Option<CandidateOffer> {
    let (flags, list) = bytes.split_first()?;
    let candidates = list.chunks(address_len(family) + 2);
    if candidates.len() > MAX_CANDIDATES {
        return None;
    }

    Some(CandidateOffer {
        is_answer: flags & FLAG_ANSWER != 0,
        is_symmetric: flags & FLAG_SYMMETRIC != 0,
        addresses: candidates.map(|bytes| read_socket(bytes, family)).collect::<Option<_>>()?,
    })
}

fn address_len(family: IpAddr) -> usize {
    if family.is_ipv4() { 4 } else { 16 }
}

fn read_address(bytes: &[u8], family: IpAddr) -> Option<(IpAddr, &[u8])> {
    match family {
        IpAddr::V4(_) => bytes.split_first_chunk::<4>().map(|(ip, rest)| ((*ip).into(), rest)),
        IpAddr::V6(_) => bytes.split_first_chunk::<16>().map(|(ip, rest)| ((*ip).into(), rest)),
    }
}

fn read_socket(bytes: &[u8], family: IpAddr) -> Option<SocketAddr> {
    let (ip, port) = read_address(bytes, family)?;
    Some(SocketAddr::new(ip, u16::from_be_bytes(port.try_into().ok()?)))
}

fn push_address(out: &mut Vec<u8>, address: IpAddr) {
    match address {
        IpAddr::V4(ip) => out.extend(ip.octets()),
        IpAddr::V6(ip) => out.extend(ip.octets()),
    }
}

fn push_socket(out: &mut Vec<u8>, address: SocketAddr) {
    push_address(out, address.ip());
    out.extend(address.port().to_be_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(at: SocketAddr) -> Vec<LinkMessage<'static>> {
        let (token, datagram) = ([9; 8], &[4, 5][..]);
        vec![
            LinkMessage::Gossip { datagram, is_padded: false },
            LinkMessage::ToRelay { to: at.ip(), datagram },
            LinkMessage::FromRelay { from: at.ip(), datagram },
            LinkMessage::EchoReply { token, seen: Some(at) },
            LinkMessage::Candidates(CandidateOffer { is_answer: false, is_symmetric: true, addresses: vec![at] }),
            LinkMessage::Echo { token, is_counter_echo: true, has_moved: false },
            LinkMessage::Echo { token, is_counter_echo: false, has_moved: true },
            LinkMessage::Gossip { datagram, is_padded: true },
        ]
    }

    fn bytes(message: &LinkMessage<'_>, family: IpAddr) -> Vec<u8> {
        let mut bytes = Vec::new();
        message.write(family, &mut bytes);
        bytes
    }

    #[test]
    fn messages_are_as_written_above() {
        let at: SocketAddr = "192.0.2.7:258".parse().unwrap();
        let expected: [&[u8]; 8] = [
            &[1, 4, 5],
            &[2, 192, 0, 2, 7, 4, 5],
            &[3, 192, 0, 2, 7, 4, 5],
            &[4, 9, 9, 9, 9, 9, 9, 9, 9, 192, 0, 2, 7, 1, 2],
            &[5, 2, 192, 0, 2, 7, 1, 2],
            &[6, 1, 9, 9, 9, 9, 9, 9, 9, 9],
            &[6, 2, 9, 9, 9, 9, 9, 9, 9, 9],
            &[&[7][..], &[0; 39], &[4, 5]].concat(),
        ];
        assert_eq!(samples(at).iter().map(|message| bytes(message, at.ip())).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn each_message_is_read_back_and_no_part_of_it_is_taken_for_the_whole() {
        for at in ["192.0.2.7:258", "[2001:db8::7]:258"].map(|text| text.parse::<SocketAddr>().unwrap()) {
            for message in samples(at) {
                let bytes = bytes(&message, at.ip());
                let read = |len: usize| LinkMessage::parse(&bytes[..len], at.ip());
                assert!((0..bytes.len()).all(|len| read(len).as_ref() != Some(&message)));
                assert_eq!(read(bytes.len()), Some(message));
            }
            let addresses = vec![at; MAX_CANDIDATES + 1];
            let many = LinkMessage::Candidates(CandidateOffer { is_answer: true, is_symmetric: false, addresses });
            assert_eq!(LinkMessage::parse(&bytes(&many, at.ip()), at.ip()), None);
        }
    }
}
