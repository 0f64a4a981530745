//! Encodes the requests of nftables. The numbers are those of linux/netfilter/nf_tables.h, which the libc crate lacks.

use libc::c_int;

/// The size of `struct nlmsghdr`.
pub(super) const NFT_NLMSGHDR_LEN: usize = 16;

/// One of a packet's headers, and an offset in it.
type PacketField = (c_int, c_int);
pub(super) const IPV4_PROTOCOL: PacketField = (libc::NFT_PAYLOAD_NETWORK_HEADER, 9);
pub(super) const IPV4_SOURCE: PacketField = (libc::NFT_PAYLOAD_NETWORK_HEADER, 12);
pub(super) const IPV4_DESTINATION: PacketField = (libc::NFT_PAYLOAD_NETWORK_HEADER, 16);
pub(super) const IPV6_DESTINATION: PacketField = (libc::NFT_PAYLOAD_NETWORK_HEADER, 24);
pub(super) const DESTINATION_PORT: PacketField = (libc::NFT_PAYLOAD_TRANSPORT_HEADER, 2);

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
const NFTA_PAYLOAD_DREG: u16 = 1;
const NFTA_PAYLOAD_BASE: u16 = 2;
const NFTA_PAYLOAD_OFFSET: u16 = 3;
const NFTA_PAYLOAD_LEN: u16 = 4;
const NFTA_META_DREG: u16 = 1;
const NFTA_META_KEY: u16 = 2;
const NFTA_CMP_SREG: u16 = 1;
const NFTA_CMP_OP: u16 = 2;
const NFTA_CMP_DATA: u16 = 3;
const NFTA_IMMEDIATE_DREG: u16 = 1;
const NFTA_IMMEDIATE_DATA: u16 = 2;
const NFTA_NAT_TYPE: u16 = 1;
const NFTA_NAT_FAMILY: u16 = 2;
const NFTA_NAT_REG_ADDR_MIN: u16 = 3;
const NFTA_NAT_REG_PROTO_MIN: u16 = 5;

pub(super) fn table(kind: c_int, name: &str) -> Vec<u8> {
    request(kind, 0, &[text(NFTA_TABLE_NAME, name)])
}

pub(super) fn new_chain(table: &str, name: &str, kind: &str, hook: c_int, priority: c_int) -> Vec<u8> {
    let hook = nested(NFTA_CHAIN_HOOK, &[number(NFTA_HOOK_HOOKNUM, hook), number(NFTA_HOOK_PRIORITY, priority)]);
    let attributes = [text(NFTA_CHAIN_TABLE, table), text(NFTA_CHAIN_NAME, name), hook, text(NFTA_CHAIN_TYPE, kind)];
    request(libc::NFT_MSG_NEWCHAIN, libc::NLM_F_CREATE, &attributes)
}

pub(super) fn new_rule(table: &str, chain: &str, steps: &[Vec<u8>]) -> Vec<u8> {
    let attributes = [text(NFTA_RULE_TABLE, table), text(NFTA_RULE_CHAIN, chain), nested(NFTA_RULE_EXPRESSIONS, steps)];
    request(libc::NFT_MSG_NEWRULE, libc::NLM_F_CREATE, &attributes)
}

pub(super) fn compare((header, offset): PacketField, operator: c_int, bytes: &[u8]) -> Vec<u8> {
    let load = [
        number(NFTA_PAYLOAD_DREG, libc::NFT_REG_1),
        number(NFTA_PAYLOAD_BASE, header),
        number(NFTA_PAYLOAD_OFFSET, offset),
        number(NFTA_PAYLOAD_LEN, bytes.len() as c_int),
    ];
    [expression("payload", &load), compare_register(operator, bytes)].concat()
}

pub(super) fn compare_meta(key: c_int, operator: c_int, bytes: &[u8]) -> Vec<u8> {
    let load = [number(NFTA_META_DREG, libc::NFT_REG_1), number(NFTA_META_KEY, key)];
    [expression("meta", &load), compare_register(operator, bytes)].concat()
}

fn compare_register(operator: c_int, bytes: &[u8]) -> Vec<u8> {
    let value = nested(NFTA_CMP_DATA, &[attribute(NFTA_DATA_VALUE, bytes)]);
    expression("cmp", &[number(NFTA_CMP_SREG, libc::NFT_REG_1), number(NFTA_CMP_OP, operator), value])
}

/// DNAT to `address`, which is of `family`, and `port`.
pub(super) fn dnat(family: c_int, address: &[u8], port: u16) -> Vec<u8> {
    let load_address = immediate(libc::NFT_REG_1, attribute(NFTA_DATA_VALUE, address));
    let load_port = immediate(libc::NFT_REG_2, attribute(NFTA_DATA_VALUE, &port.to_be_bytes()));
    let nat = [
        number(NFTA_NAT_TYPE, libc::NFT_NAT_DNAT),
        number(NFTA_NAT_FAMILY, family),
        number(NFTA_NAT_REG_ADDR_MIN, libc::NFT_REG_1),
        number(NFTA_NAT_REG_PROTO_MIN, libc::NFT_REG_2),
    ];
    [load_address, load_port, expression("nat", &nat)].concat()
}

pub(super) fn drop_packet() -> Vec<u8> {
    immediate(libc::NFT_REG_VERDICT, nested(NFTA_DATA_VERDICT, &[number(NFTA_VERDICT_CODE, libc::NF_DROP)]))
}

fn immediate(register: c_int, data: Vec<u8>) -> Vec<u8> {
    expression("immediate", &[number(NFTA_IMMEDIATE_DREG, register), nested(NFTA_IMMEDIATE_DATA, &[data])])
}

fn expression(name: &str, attributes: &[Vec<u8>]) -> Vec<u8> {
    nested(NFTA_LIST_ELEM, &[text(NFTA_EXPR_NAME, name), nested(NFTA_EXPR_DATA, attributes)])
}

fn request(kind: c_int, flags: c_int, attributes: &[Vec<u8>]) -> Vec<u8> {
    message((libc::NFNL_SUBSYS_NFTABLES << 8) | kind, flags, &attributes.concat())
}

/// A `struct nlmsghdr`, a `struct nfgenmsg`, and the attributes.
pub(super) fn message(kind: c_int, flags: c_int, attributes: &[u8]) -> Vec<u8> {
    let mut message = ((NFT_NLMSGHDR_LEN + 4 + attributes.len()) as u32).to_ne_bytes().to_vec();
    message.extend((kind as u16).to_ne_bytes());
    message.extend(((libc::NLM_F_REQUEST | flags) as u16).to_ne_bytes());
    message.resize(NFT_NLMSGHDR_LEN, 0);
    message.extend([libc::NFPROTO_IPV4 as u8, 0, 0, libc::NFNL_SUBSYS_NFTABLES as u8]);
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
