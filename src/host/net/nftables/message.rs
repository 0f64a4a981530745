//! Encodes the requests of nftables. The numbers are those of linux/netfilter/nf_tables.h, which the libc crate lacks.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use libc::c_int;
use vxmesh_datapath::core::family::IpFamily;
use vxmesh_datapath::core::ipam;

/// The size of `struct nlmsghdr`.
pub(in crate::host) const NFT_NLMSGHDR_LEN: usize = 16;
/// An attribute has at most 64 KiB, and an IPv6 range takes 64 bytes.
const MAX_RANGES_PER_REQUEST: usize = 512;

/// One of a packet's headers, and an offset in it.
type PacketField = (c_int, c_int);
pub(in crate::host) const IPV4_PROTOCOL: PacketField = (libc::NFT_PAYLOAD_NETWORK_HEADER, 9);
pub(in crate::host) const IPV4_SOURCE: PacketField = (libc::NFT_PAYLOAD_NETWORK_HEADER, 12);
pub(in crate::host) const IPV4_DESTINATION: PacketField = (libc::NFT_PAYLOAD_NETWORK_HEADER, 16);
const IPV6_SOURCE: PacketField = (libc::NFT_PAYLOAD_NETWORK_HEADER, 8);
const IPV6_DESTINATION: PacketField = (libc::NFT_PAYLOAD_NETWORK_HEADER, 24);
pub(in crate::host) const DESTINATION_PORT: PacketField = (libc::NFT_PAYLOAD_TRANSPORT_HEADER, 2);

const NFTA_TABLE_NAME: u16 = 1;
const NFTA_CHAIN_TABLE: u16 = 1;
const NFTA_CHAIN_NAME: u16 = 3;
const NFTA_CHAIN_HOOK: u16 = 4;
const NFTA_CHAIN_TYPE: u16 = 7;
const NFTA_HOOK_HOOKNUM: u16 = 1;
const NFTA_HOOK_PRIORITY: u16 = 2;
const NFTA_RULE_TABLE: u16 = 1;
const NFTA_RULE_CHAIN: u16 = 2;
const NFTA_RULE_EXPRESSIONS: u16 = 4;
const NFTA_LIST_ELEM: u16 = 1;
const NFTA_EXPR_NAME: u16 = 1;
const NFTA_EXPR_DATA: u16 = 2;
const NFTA_DATA_VALUE: u16 = 1;
const NFTA_DATA_VERDICT: u16 = 2;
const NFTA_VERDICT_CODE: u16 = 1;
const NFTA_VERDICT_CHAIN: u16 = 2;
const NFTA_PAYLOAD_DREG: u16 = 1;
const NFTA_PAYLOAD_BASE: u16 = 2;
const NFTA_PAYLOAD_OFFSET: u16 = 3;
const NFTA_PAYLOAD_LEN: u16 = 4;
const NFTA_META_DREG: u16 = 1;
const NFTA_META_KEY: u16 = 2;
const NFTA_META_SREG: u16 = 3;
const NFTA_CMP_SREG: u16 = 1;
const NFTA_CMP_OP: u16 = 2;
const NFTA_CMP_DATA: u16 = 3;
const NFTA_IMMEDIATE_DREG: u16 = 1;
const NFTA_IMMEDIATE_DATA: u16 = 2;
const NFTA_NAT_TYPE: u16 = 1;
const NFTA_NAT_FAMILY: u16 = 2;
const NFTA_NAT_REG_ADDR_MIN: u16 = 3;
const NFTA_NAT_REG_PROTO_MIN: u16 = 5;
const NFTA_SET_TABLE: u16 = 1;
const NFTA_SET_NAME: u16 = 2;
const NFTA_SET_FLAGS: u16 = 3;
const NFTA_SET_KEY_TYPE: u16 = 4;
const NFTA_SET_KEY_LEN: u16 = 5;
const NFTA_SET_ID: u16 = 10;
const NFTA_SET_ELEM_LIST_TABLE: u16 = 1;
const NFTA_SET_ELEM_LIST_SET: u16 = 2;
const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
const NFTA_SET_ELEM_KEY: u16 = 1;
const NFTA_SET_ELEM_FLAGS: u16 = 3;
const NFTA_LOOKUP_SET: u16 = 1;
const NFTA_LOOKUP_SREG: u16 = 2;
const NFTA_CT_DREG: u16 = 1;
const NFTA_CT_KEY: u16 = 2;
const NFTA_CT_DIRECTION: u16 = 3;
const CT_DIRECTION_ORIGINAL: u8 = 0;
const NFTA_BITWISE_SREG: u16 = 1;
const NFTA_BITWISE_DREG: u16 = 2;
const NFTA_BITWISE_LEN: u16 = 3;
const NFTA_BITWISE_MASK: u16 = 4;
const NFTA_BITWISE_XOR: u16 = 5;
const NFTA_REJECT_TYPE: u16 = 1;
const NFTA_REJECT_ICMP_CODE: u16 = 2;
/// By these types, the nft command knows how to print a set. The kernel only stores them.
const IPV4_ADDRESS_TYPE: c_int = 7;
const IPV6_ADDRESS_TYPE: c_int = 8;

/// A table for one address family. Its methods return requests.
#[derive(Clone, Copy)]
pub(in crate::host) struct NftTable {
    pub(in crate::host) family: IpFamily,
    pub(in crate::host) name: &'static str,
}

impl NftTable {
    pub(super) fn lookup(self) -> Vec<u8> {
        self.request(libc::NFT_MSG_GETTABLE, 0, &[text(NFTA_TABLE_NAME, self.name)])
    }

    pub(super) fn rule_dump(self, chain: &str) -> Vec<u8> {
        let attributes = [text(NFTA_RULE_TABLE, self.name), text(NFTA_RULE_CHAIN, chain)];
        self.request(libc::NFT_MSG_GETRULE, libc::NLM_F_DUMP, &attributes)
    }

    pub(in crate::host) fn creation(self) -> Vec<u8> {
        self.request(libc::NFT_MSG_NEWTABLE, 0, &[text(NFTA_TABLE_NAME, self.name)])
    }

    /// Deletes the table with all that it has. The kernel refuses to delete a missing table, so it is created first.
    pub(in crate::host) fn deletion(self) -> Vec<u8> {
        [self.creation(), self.request(libc::NFT_MSG_DELTABLE, 0, &[text(NFTA_TABLE_NAME, self.name)])].concat()
    }

    /// Creates a chain that only rules lead to.
    pub(in crate::host) fn new_chain(self, name: &str) -> Vec<u8> {
        let attributes = [text(NFTA_CHAIN_TABLE, self.name), text(NFTA_CHAIN_NAME, name)];
        self.request(libc::NFT_MSG_NEWCHAIN, libc::NLM_F_CREATE, &attributes)
    }

    /// Creates a chain that gets the packets of a netfilter hook.
    pub(in crate::host) fn new_base_chain(self, name: &str, kind: &str, hook: c_int, priority: c_int) -> Vec<u8> {
        let hook = nested(NFTA_CHAIN_HOOK, &[number(NFTA_HOOK_HOOKNUM, hook), number(NFTA_HOOK_PRIORITY, priority)]);
        let attributes =
            [text(NFTA_CHAIN_TABLE, self.name), text(NFTA_CHAIN_NAME, name), hook, text(NFTA_CHAIN_TYPE, kind)];
        self.request(libc::NFT_MSG_NEWCHAIN, libc::NLM_F_CREATE, &attributes)
    }

    /// Appends a rule to a chain.
    pub(in crate::host) fn new_rule(self, chain: &str, steps: &[Vec<u8>]) -> Vec<u8> {
        let attributes =
            [text(NFTA_RULE_TABLE, self.name), text(NFTA_RULE_CHAIN, chain), nested(NFTA_RULE_EXPRESSIONS, steps)];
        self.request(libc::NFT_MSG_NEWRULE, libc::NLM_F_CREATE | libc::NLM_F_APPEND, &attributes)
    }

    /// Creates a set of address ranges, which must have gaps between them. `id` is unique within the table.
    pub(in crate::host) fn new_address_set(
        self,
        name: &str,
        id: u32,
        ranges: &[RangeInclusive<IpAddr>],
    ) -> Vec<Vec<u8>> {
        let key_type = if self.family == IpFamily::V4 { IPV4_ADDRESS_TYPE } else { IPV6_ADDRESS_TYPE };
        let set = [
            text(NFTA_SET_TABLE, self.name),
            text(NFTA_SET_NAME, name),
            number(NFTA_SET_FLAGS, libc::NFT_SET_INTERVAL),
            number(NFTA_SET_KEY_TYPE, key_type),
            number(NFTA_SET_KEY_LEN, address_len(self.family) as c_int),
            number(NFTA_SET_ID, id as c_int),
        ];

        let mut requests = vec![self.request(libc::NFT_MSG_NEWSET, libc::NLM_F_CREATE, &set)];
        for ranges in ranges.chunks(MAX_RANGES_PER_REQUEST) {
            let elements = nested(NFTA_SET_ELEM_LIST_ELEMENTS, &Vec::from_iter(ranges.iter().map(range_elements)));
            let list = [text(NFTA_SET_ELEM_LIST_TABLE, self.name), text(NFTA_SET_ELEM_LIST_SET, name), elements];
            requests.push(self.request(libc::NFT_MSG_NEWSETELEM, libc::NLM_F_CREATE, &list));
        }
        requests
    }

    fn request(self, kind: c_int, flags: c_int, attributes: &[Vec<u8>]) -> Vec<u8> {
        message((libc::NFNL_SUBSYS_NFTABLES << 8) | kind, flags, protocol_family(self.family), &attributes.concat())
    }
}

/// A range in a set: its first address, and the one after its last, if there is one.
fn range_elements(range: &RangeInclusive<IpAddr>) -> Vec<u8> {
    let key = |ip| nested(NFTA_SET_ELEM_KEY, &[attribute(NFTA_DATA_VALUE, &octets(ip))]);
    let all = IpFamily::of(*range.end()).all_addresses();

    let mut elements = nested(NFTA_LIST_ELEM, &[key(*range.start())]);
    if *range.end() != all.broadcast() {
        let after = ipam::address(ipam::number(*range.end()) + 1, all);
        let is_end = number(NFTA_SET_ELEM_FLAGS, libc::NFT_SET_ELEM_INTERVAL_END);
        elements.extend(nested(NFTA_LIST_ELEM, &[key(after), is_end]));
    }
    elements
}

fn protocol_family(family: IpFamily) -> c_int {
    if family == IpFamily::V4 { libc::NFPROTO_IPV4 } else { libc::NFPROTO_IPV6 }
}

fn address_len(family: IpFamily) -> usize {
    usize::from(family.all_addresses().max_prefix_len() / 8)
}

/// Where a packet has its source, and its destination.
pub(in crate::host) fn address_fields(family: IpFamily) -> (PacketField, PacketField) {
    if family == IpFamily::V4 { (IPV4_SOURCE, IPV4_DESTINATION) } else { (IPV6_SOURCE, IPV6_DESTINATION) }
}

pub(in crate::host) fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

pub(in crate::host) fn compare(field: PacketField, operator: c_int, bytes: &[u8]) -> Vec<u8> {
    [load_field(field, bytes.len()), compare_register(operator, bytes)].concat()
}

pub(in crate::host) fn is_in_address_set(field: PacketField, family: IpFamily, set: &str) -> Vec<u8> {
    let lookup = expression("lookup", &[text(NFTA_LOOKUP_SET, set), number(NFTA_LOOKUP_SREG, libc::NFT_REG_1)]);
    [load_field(field, address_len(family)), lookup].concat()
}

fn load_field((header, offset): PacketField, length: usize) -> Vec<u8> {
    let load = [
        number(NFTA_PAYLOAD_DREG, libc::NFT_REG_1),
        number(NFTA_PAYLOAD_BASE, header),
        number(NFTA_PAYLOAD_OFFSET, offset),
        number(NFTA_PAYLOAD_LEN, length as c_int),
    ];
    expression("payload", &load)
}

/// Matches if conntrack's state is one of `bits`.
pub(in crate::host) fn has_ct_state(bits: u32) -> Vec<u8> {
    [load_ct(libc::NFT_CT_STATE), and_xor(bits, 0), compare_register(libc::NFT_CMP_NEQ, &0_u32.to_ne_bytes())].concat()
}

/// Matches if the connection's first packet had this destination, before any DNAT.
pub(in crate::host) fn was_sent_to(address: IpAddr) -> Vec<u8> {
    let load = [
        number(NFTA_CT_DREG, libc::NFT_REG_1),
        number(NFTA_CT_KEY, libc::NFT_CT_DST),
        attribute(NFTA_CT_DIRECTION, &[CT_DIRECTION_ORIGINAL]),
    ];
    [expression("ct", &load), compare_register(libc::NFT_CMP_EQ, &octets(address))].concat()
}

/// Sets `bits` in the packet's mark, and keeps the others.
pub(in crate::host) fn set_mark_bits(bits: u32) -> Vec<u8> {
    let mark =
        |register| expression("meta", &[number(register, libc::NFT_REG_1), number(NFTA_META_KEY, libc::NFT_META_MARK)]);
    [mark(NFTA_META_DREG), and_xor(!bits, bits), mark(NFTA_META_SREG)].concat()
}

/// Replaces the number in the register by `number & mask ^ xor`.
fn and_xor(mask: u32, xor: u32) -> Vec<u8> {
    let attributes = [
        number(NFTA_BITWISE_SREG, libc::NFT_REG_1),
        number(NFTA_BITWISE_DREG, libc::NFT_REG_1),
        number(NFTA_BITWISE_LEN, size_of::<u32>() as c_int),
        nested(NFTA_BITWISE_MASK, &[attribute(NFTA_DATA_VALUE, &mask.to_ne_bytes())]),
        nested(NFTA_BITWISE_XOR, &[attribute(NFTA_DATA_VALUE, &xor.to_ne_bytes())]),
    ];
    expression("bitwise", &attributes)
}

pub(in crate::host) fn has_ct_direction(direction: u8) -> Vec<u8> {
    [load_ct(libc::NFT_CT_DIRECTION), compare_register(libc::NFT_CMP_EQ, &[direction])].concat()
}

fn load_ct(key: c_int) -> Vec<u8> {
    expression("ct", &[number(NFTA_CT_DREG, libc::NFT_REG_1), number(NFTA_CT_KEY, key)])
}

/// Compares the transport protocol, which in IPv6 may follow extension headers.
pub(in crate::host) fn compare_protocol(operator: c_int, protocol: u8) -> Vec<u8> {
    compare_meta(libc::NFT_META_L4PROTO, operator, &[protocol])
}

pub(in crate::host) fn compare_meta(key: c_int, operator: c_int, bytes: &[u8]) -> Vec<u8> {
    let load = [number(NFTA_META_DREG, libc::NFT_REG_1), number(NFTA_META_KEY, key)];
    [expression("meta", &load), compare_register(operator, bytes)].concat()
}

fn compare_register(operator: c_int, bytes: &[u8]) -> Vec<u8> {
    let value = nested(NFTA_CMP_DATA, &[attribute(NFTA_DATA_VALUE, bytes)]);
    expression("cmp", &[number(NFTA_CMP_SREG, libc::NFT_REG_1), number(NFTA_CMP_OP, operator), value])
}

pub(in crate::host) fn dnat(address: IpAddr, port: u16) -> Vec<u8> {
    let load_address = immediate(libc::NFT_REG_1, attribute(NFTA_DATA_VALUE, &octets(address)));
    let load_port = immediate(libc::NFT_REG_2, attribute(NFTA_DATA_VALUE, &port.to_be_bytes()));
    let nat = [
        number(NFTA_NAT_TYPE, libc::NFT_NAT_DNAT),
        number(NFTA_NAT_FAMILY, protocol_family(IpFamily::of(address))),
        number(NFTA_NAT_REG_ADDR_MIN, libc::NFT_REG_1),
        number(NFTA_NAT_REG_PROTO_MIN, libc::NFT_REG_2),
    ];
    [load_address, load_port, expression("nat", &nat)].concat()
}

pub(in crate::host) fn drop_packet() -> Vec<u8> {
    verdict(&[number(NFTA_VERDICT_CODE, libc::NF_DROP)])
}

pub(in crate::host) fn accept_packet() -> Vec<u8> {
    verdict(&[number(NFTA_VERDICT_CODE, libc::NF_ACCEPT)])
}

pub(in crate::host) fn go_to_chain(chain: &str) -> Vec<u8> {
    verdict(&[number(NFTA_VERDICT_CODE, libc::NFT_GOTO), text(NFTA_VERDICT_CHAIN, chain)])
}

/// Answers with a TCP reset, or with an ICMP error of this code.
pub(in crate::host) fn reject(kind: c_int, icmp_code: u8) -> Vec<u8> {
    expression("reject", &[number(NFTA_REJECT_TYPE, kind), attribute(NFTA_REJECT_ICMP_CODE, &[icmp_code])])
}

fn verdict(attributes: &[Vec<u8>]) -> Vec<u8> {
    immediate(libc::NFT_REG_VERDICT, nested(NFTA_DATA_VERDICT, attributes))
}

fn immediate(register: c_int, data: Vec<u8>) -> Vec<u8> {
    expression("immediate", &[number(NFTA_IMMEDIATE_DREG, register), nested(NFTA_IMMEDIATE_DATA, &[data])])
}

fn expression(name: &str, attributes: &[Vec<u8>]) -> Vec<u8> {
    nested(NFTA_LIST_ELEM, &[text(NFTA_EXPR_NAME, name), nested(NFTA_EXPR_DATA, attributes)])
}

/// A `struct nlmsghdr`, a `struct nfgenmsg`, and the attributes.
pub(super) fn message(kind: c_int, flags: c_int, family: c_int, attributes: &[u8]) -> Vec<u8> {
    let mut message = ((NFT_NLMSGHDR_LEN + 4 + attributes.len()) as u32).to_ne_bytes().to_vec();
    message.extend((kind as u16).to_ne_bytes());
    message.extend(((libc::NLM_F_REQUEST | flags) as u16).to_ne_bytes());
    message.resize(NFT_NLMSGHDR_LEN, 0);
    message.extend([family as u8, 0, 0, libc::NFNL_SUBSYS_NFTABLES as u8]);
    message.extend(attributes);
    message
}

fn attribute(key: u16, bytes: &[u8]) -> Vec<u8> {
    let mut attribute = [4 + bytes.len() as u16, key].map(u16::to_ne_bytes).concat();
    attribute.extend(bytes);
    attribute.resize(attribute.len().next_multiple_of(4), 0);
    attribute
}

fn nested(key: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    attribute(key | libc::NLA_F_NESTED as u16, &attributes.concat())
}

fn number(key: u16, number: c_int) -> Vec<u8> {
    attribute(key, &number.to_be_bytes())
}

fn text(key: u16, text: &str) -> Vec<u8> {
    attribute(key, &[text.as_bytes(), &[0]].concat())
}
