//! Sends rules to the kernel as one nftables transaction.
//!
//! Source: the kernel's `linux/netlink.h`, `linux/netfilter/nfnetlink.h` and `linux/netfilter/nf_tables.h`. The comments name the
//! attributes whose numbers follow.

use std::io::{self, Read};
use std::time::Duration;

use socket2::{Socket, Type};

use super::{Chain, Rule, TABLE};

const AF_NETLINK: i32 = 16;
const NETLINK_NETFILTER: i32 = 12;
const SUBSYSTEM: u8 = 10;
const FAMILY_INET: u8 = 1;

const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;
const NEW_TABLE: u16 = 0xa00;
const DELETE_TABLE: u16 = 0xa02;
const NEW_CHAIN: u16 = 0xa03;
const NEW_RULE: u16 = 0xa06;

const REQUEST: u16 = 1;
const ACK: u16 = 4;
const CREATE: u16 = 0x400;
const APPEND: u16 = 0x800;
const NESTED: u16 = 0x8000;

const META_IIFNAME: i32 = 6;
const META_OIFNAME: i32 = 7;
const META_SKUID: i32 = 10;
const META_L4PROTO: i32 = 16;
const VERDICT_REGISTER: i32 = 0;
const REGISTER: i32 = 1;
const EQUAL: i32 = 0;
const NOT_EQUAL: i32 = 1;
const TRANSPORT_HEADER: i32 = 2;
const RETURN: i32 = -5;
const TCP_RESET: i32 = 1;
const PORT_SPECIFIED: i32 = 2;
const TCP: &[u8] = &[6];
const LOOPBACK: &[u8; 16] = b"lo\0\0\0\0\0\0\0\0\0\0\0\0\0\0";

/// Replaces the table, or changes nothing.
pub(super) fn replace_table(chains: &[Chain]) -> io::Result<()> {
    let mut socket = Socket::new(AF_NETLINK.into(), Type::DGRAM, Some(NETLINK_NETFILTER.into()))?;
    socket.set_read_timeout(Some(Duration::from_secs(30)))?;
    socket.send(&transaction(chains))?;

    // The first response is the first error, or else the only acknowledgement. Its code follows a header of 16 bytes.
    let mut response = [0; 20];
    socket.read_exact(&mut response)?;
    let [.., a, b, c, d] = response;
    match i32::from_ne_bytes([a, b, c, d]) {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(-code)),
    }
}

fn transaction(chains: &[Chain]) -> Vec<u8> {
    let table = || string(1, TABLE);
    let mut batch = message(BATCH_BEGIN, 0, &[]);
    // Deleting a missing table would fail.
    for (kind, flags) in [(NEW_TABLE, CREATE), (DELETE_TABLE, 0), (NEW_TABLE, CREATE)] {
        batch.extend(message(kind, flags, &[table()]));
    }

    for chain in chains {
        // NFTA_HOOK_{HOOKNUM, PRIORITY}, and NFTA_CHAIN_{TABLE, NAME, HOOK, TYPE}
        let hook = [number(1, chain.hook as i32), number(2, chain.priority)];
        let attributes = [table(), string(3, chain.name), nested(4, &hook), string(7, chain.kind)];
        batch.extend(message(NEW_CHAIN, CREATE, &attributes));
        for rule in &chain.rules {
            // NFTA_RULE_{TABLE, CHAIN, EXPRESSIONS}
            let attributes = [table(), string(2, chain.name), nested(4, &expressions(*rule))];
            batch.extend(message(NEW_RULE, CREATE | APPEND, &attributes));
        }
    }

    // Older kernels do not acknowledge the end of a batch, so a message without effect requests that.
    batch.extend(message(NEW_TABLE, CREATE | ACK, &[table()]));
    batch.extend(message(BATCH_END, 0, &[]));
    batch
}

fn expressions(rule: Rule) -> Vec<Vec<u8>> {
    // NFTA_DATA_VERDICT, NFTA_VERDICT_CODE
    let skip = load(VERDICT_REGISTER, nested(2, &[number(1, RETURN)]));
    match rule {
        Rule::SkipUser(user) => vec![match_meta(META_SKUID, EQUAL, &user.to_ne_bytes()), skip],
        Rule::SkipPort(port) => vec![match_port(port), skip],
        Rule::RedirectTo(port) => vec![
            match_meta(META_OIFNAME, NOT_EQUAL, LOOPBACK),
            match_meta(META_L4PROTO, EQUAL, TCP),
            // NFTA_DATA_VALUE, and NFTA_REDIR_{REG_PROTO_MIN, FLAGS}
            load(REGISTER, attribute(1, &port.to_be_bytes())),
            expression("redir", &[number(1, REGISTER), number(3, PORT_SPECIFIED)]),
        ],
        Rule::RefusePort(port) => vec![
            match_meta(META_IIFNAME, NOT_EQUAL, LOOPBACK),
            match_port(port),
            // NFTA_REJECT_TYPE
            expression("reject", &[number(1, TCP_RESET)]),
        ],
    }
}

fn match_port(port: u16) -> Vec<u8> {
    // NFTA_PAYLOAD_{DREG, BASE, OFFSET, LEN}
    let destination =
        expression("payload", &[number(1, REGISTER), number(2, TRANSPORT_HEADER), number(3, 2), number(4, 2)]);
    [match_meta(META_L4PROTO, EQUAL, TCP), destination, compare(EQUAL, &port.to_be_bytes())].concat()
}

fn match_meta(key: i32, operator: i32, value: &[u8]) -> Vec<u8> {
    // NFTA_META_{DREG, KEY}
    [expression("meta", &[number(1, REGISTER), number(2, key)]), compare(operator, value)].concat()
}

fn compare(operator: i32, value: &[u8]) -> Vec<u8> {
    // NFTA_CMP_{SREG, OP, DATA}, NFTA_DATA_VALUE
    expression("cmp", &[number(1, REGISTER), number(2, operator), nested(3, &[attribute(1, value)])])
}

fn load(register: i32, data: Vec<u8>) -> Vec<u8> {
    // NFTA_IMMEDIATE_{DREG, DATA}
    expression("immediate", &[number(1, register), nested(2, &[data])])
}

fn expression(name: &str, attributes: &[Vec<u8>]) -> Vec<u8> {
    // NFTA_LIST_ELEM, NFTA_EXPR_{NAME, DATA}
    nested(1, &[string(1, name), nested(2, attributes)])
}

fn message(kind: u16, flags: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    let body = attributes.concat();
    let length = (20 + body.len()) as u32;
    let sequence_and_port = [0; 8];
    let header = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &(REQUEST | flags).to_ne_bytes(), &sequence_and_port];
    [header.concat(), vec![FAMILY_INET, 0, 0, SUBSYSTEM], body].concat()
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = (4 + value.len()) as u16;
    let mut bytes = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | NESTED, &attributes.concat())
}

fn number(kind: u16, value: i32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

fn string(kind: u16, text: &str) -> Vec<u8> {
    attribute(kind, &[text.as_bytes(), &[0]].concat())
}
