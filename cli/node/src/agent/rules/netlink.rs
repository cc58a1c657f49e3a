//! Sends rules to the kernel as one nftables transaction.
//!
//! Source: the kernel's `linux/netlink.h`, `linux/netfilter/nfnetlink.h` and `linux/netfilter/nf_tables.h`. The comments name the
//! attributes whose numbers follow.

use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use socket2::{Socket, Type};
use weft_agent::FLIPPED_PORT_BIT;

use super::{
    ADDRESS_TTL, Chain, FAMILIES, Family, LOADED_TTL, OWNED_TABLE, Protocol, SET_SIZE, Set, Step, TABLE, UPDATES_CHAIN,
};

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
const DELETE_RULES: u16 = 0xa08;
const NEW_SET: u16 = 0xa09;
const NEW_ELEMENTS: u16 = 0xa0c;
/// An attribute has at most 64 KiB.
const ELEMENTS_MAX: usize = 1_000;

const REQUEST: u16 = 1;
const ACK: u16 = 4;
const CREATE: u16 = 0x400;
const APPEND: u16 = 0x800;
const NESTED: u16 = 0x8000;

const TABLE_HAS_OWNER: i32 = 2;
const META_IIFNAME: i32 = 6;
const META_OIFNAME: i32 = 7;
const META_SKUID: i32 = 10;
const META_NFPROTO: i32 = 15;
const META_L4PROTO: i32 = 16;
const CT_STATE: i32 = 0;
const CT_STATUS: i32 = 2;
const CT_PROTO_DST: i32 = 12;
const CT_DST_IP: i32 = 20;
const CT_DST_IP6: i32 = 22;
const SNAT: i32 = 0;
const DNAT: i32 = 1;
const STATE_NEW: u32 = 8;
const STATUS_DNAT: u32 = 0x20;
const ORIGINAL_DIRECTION: u8 = 0;
const VERDICT_REGISTER: i32 = 0;
const REGISTER: i32 = 1;
const SECOND_REGISTER: i32 = 2;
/// The registers that follow 4 and 16 bytes in [`REGISTER`].
const REGISTER_AFTER_IPV4: i32 = 9;
const REGISTER_AFTER_IPV6: i32 = 2;
const EQUAL: i32 = 0;
const NOT_EQUAL: i32 = 1;
const NETWORK_HEADER: i32 = 1;
const TRANSPORT_HEADER: i32 = 2;
const DROP: i32 = 0;
const RETURN: i32 = -5;
const TCP_RESET: i32 = 1;
const ICMP_OF_FAMILY: i32 = 2;
const PORT_UNREACHABLE: u8 = 1;
const PORT_SPECIFIED: i32 = 2;
const SET_IS_DYNAMIC_WITH_TIMEOUT: i32 = 0x30;
const SET_UPDATE: i32 = 1;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const SYN_AND_ACK: u8 = 0x12;
const LOOPBACK: &[u8; 16] = b"lo\0\0\0\0\0\0\0\0\0\0\0\0\0\0";

/// The contents of the table.
pub(super) struct Rules {
    pub(super) sets: &'static [Set],
    pub(super) chains: Vec<Chain>,
    /// Whether the table's other chains keep their rules.
    pub(super) is_partial: bool,
    /// If set, the rules redirect only these, and any that they already have.
    pub(super) addresses: Option<Vec<SocketAddr>>,
}

impl Rules {
    /// Replaces the table's rules, or changes nothing.
    ///
    /// If the standard input is a netfilter socket, as systemd provides one, that socket owns the table. The kernel then lets nothing
    /// else delete it, not even `nft flush ruleset`, until the socket closes.
    pub(super) fn install(&self) -> io::Result<()> {
        if let Some(owner) = socket_on_stdin() {
            match self.install_at(&owner, OWNED_TABLE) {
                // Owners need Linux 5.12.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
                result => return result,
            }
        }
        let socket = Socket::new(AF_NETLINK.into(), Type::DGRAM, Some(NETLINK_NETFILTER.into()))?;
        self.install_at(&socket, TABLE)
    }

    fn install_at(&self, socket: &Socket, table: &str) -> io::Result<()> {
        exchange(socket, &self.transaction(table))?;
        let Some(addresses) = &self.addresses else { return Ok(()) };
        for family in FAMILIES {
            let keys = Vec::from_iter(addresses.iter().filter_map(|address| address_key(family, *address)));
            for keys in keys.chunks(ELEMENTS_MAX) {
                exchange(socket, &add_elements(table, Set::Mesh(family), keys, ADDRESS_TTL))?;
            }
        }
        exchange(socket, &add_elements(table, Set::Loaded, &FAMILIES.map(|family| vec![family as u8]), LOADED_TTL))
    }

    fn transaction(&self, name: &str) -> Vec<u8> {
        let is_owned = name == OWNED_TABLE;
        let table = || string(1, name);
        let mut batch = message(BATCH_BEGIN, 0, &[]);
        if is_owned {
            // Only an existing table can be deleted.
            batch.extend(message(NEW_TABLE, CREATE, &[string(1, TABLE)]));
            batch.extend(message(DELETE_TABLE, 0, &[string(1, TABLE)]));
        }
        // NFTA_TABLE_FLAGS
        batch.extend(message(NEW_TABLE, CREATE, &[table(), number(2, if is_owned { TABLE_HAS_OWNER } else { 0 })]));
        if !self.is_partial {
            batch.extend(message(DELETE_RULES, 0, &[table()]));
        }

        for (id, set) in (1..).zip(self.sets) {
            // The types are those by which `nft` lists a set. It concatenates them in fields of 6 bits.
            let (key_type, key_bytes) = match set.family() {
                Some(Family::Ipv4) => (7 << 6 | 13, 8),
                Some(Family::Ipv6) => (8 << 6 | 13, 20),
                None => (2, 1),
            };
            // NFTA_SET_{TABLE, NAME, FLAGS, KEY_TYPE, KEY_LEN, DESC, ID}, NFTA_SET_DESC_SIZE
            let attributes = [
                table(),
                string(2, set.name()),
                number(3, SET_IS_DYNAMIC_WITH_TIMEOUT),
                number(4, key_type),
                number(5, key_bytes),
                nested(9, &[number(1, SET_SIZE.cast_signed())]),
                number(10, id),
            ];
            batch.extend(message(NEW_SET, CREATE, &attributes));
        }

        for chain in &self.chains {
            // If the firewall loads the other table too, the agent's updates must reach the one that stays.
            let priority = chain.priority - i32::from(is_owned && chain.name == UPDATES_CHAIN);
            // NFTA_HOOK_{HOOKNUM, PRIORITY}, and NFTA_CHAIN_{TABLE, NAME, HOOK, TYPE}
            let hook = [number(1, chain.hook as i32), number(2, priority)];
            let attributes = [table(), string(3, chain.name), nested(4, &hook), string(7, chain.kind)];
            batch.extend(message(NEW_CHAIN, CREATE, &attributes));
            if self.is_partial {
                batch.extend(message(DELETE_RULES, 0, &[table(), string(2, chain.name)]));
            }
            for rule in &chain.rules {
                // NFTA_RULE_{TABLE, CHAIN, EXPRESSIONS}
                let steps: Vec<Vec<u8>> = rule.iter().copied().flat_map(expressions).collect();
                let attributes = [table(), string(2, chain.name), nested(4, &steps)];
                batch.extend(message(NEW_RULE, CREATE | APPEND, &attributes));
            }
        }

        // Older kernels do not acknowledge the end of a batch, so a message without effect requests that.
        batch.extend(message(NEW_TABLE, CREATE | ACK, &[table()]));
        batch.extend(message(BATCH_END, 0, &[]));
        batch
    }
}

/// Each field fills whole registers of 4 bytes.
fn address_key(family: Family, address: SocketAddr) -> Option<Vec<u8>> {
    let ip = match (family, address.ip().to_canonical()) {
        (Family::Ipv4, IpAddr::V4(ip)) => ip.octets().to_vec(),
        (Family::Ipv6, IpAddr::V6(ip)) => ip.octets().to_vec(),
        _ => return None,
    };
    Some([&ip[..], &address.port().to_be_bytes(), &[0; 2]].concat())
}

fn add_elements(table: &str, set: Set, keys: &[Vec<u8>], ttl: Duration) -> Vec<u8> {
    // NFTA_LIST_ELEM, NFTA_SET_ELEM_{KEY, TIMEOUT}, NFTA_DATA_VALUE, and NFTA_SET_ELEM_LIST_{TABLE, SET, ELEMENTS}
    let timeout = attribute(4, &(ttl.as_millis() as u64).to_be_bytes());
    let elements =
        Vec::from_iter(keys.iter().map(|key| nested(1, &[nested(1, &[attribute(1, key)]), timeout.clone()])));
    let attributes = [string(1, table), string(2, set.name()), nested(3, &elements)];
    [message(BATCH_BEGIN, 0, &[]), message(NEW_ELEMENTS, CREATE | ACK, &attributes), message(BATCH_END, 0, &[])]
        .concat()
}

#[cfg(target_os = "linux")]
fn socket_on_stdin() -> Option<Socket> {
    use std::os::fd::AsFd;

    let socket = Socket::from(io::stdin().as_fd().try_clone_to_owned().ok()?);
    let is_netfilter =
        socket.domain().ok()? == AF_NETLINK.into() && socket.protocol().ok()? == Some(NETLINK_NETFILTER.into());
    is_netfilter.then_some(socket)
}

#[cfg(not(target_os = "linux"))]
fn socket_on_stdin() -> Option<Socket> {
    None
}

/// Sends a request, and returns its first error. The kernel responds before the send returns.
pub(super) fn exchange(mut socket: &Socket, request: &[u8]) -> io::Result<()> {
    socket.set_nonblocking(true)?;
    socket.send(request)?;

    // The first response is the first error, or else the only acknowledgement. Its code follows a header of 16 bytes.
    let mut response = [0; 20];
    socket.read_exact(&mut response)?;
    let [.., a, b, c, d] = response;
    // The socket's next user must not get the other errors.
    while socket.read_exact(&mut response).is_ok() {}
    match i32::from_ne_bytes([a, b, c, d]) {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(-code)),
    }
}

fn expressions(step: Step) -> Vec<Vec<u8>> {
    let is = |protocol: Protocol| [meta(META_L4PROTO), compare(EQUAL, &[protocol as u8])].concat();
    match step {
        Step::User(user) => vec![meta(META_SKUID), compare(EQUAL, &user.to_ne_bytes())],
        Step::FromLoopback => vec![meta(META_IIFNAME), compare(EQUAL, LOOPBACK)],
        Step::ToLoopback => vec![meta(META_OIFNAME), compare(EQUAL, LOOPBACK)],
        Step::Is(protocol) => vec![is(protocol)],
        Step::IsNot(protocol) => vec![meta(META_L4PROTO), compare(NOT_EQUAL, &[protocol as u8])],
        Step::Port(protocol, port) => {
            vec![is(protocol), destination_port(REGISTER), compare(EQUAL, &port.to_be_bytes())]
        }
        Step::Opens(opens) => vec![
            is(Protocol::Tcp),
            payload(REGISTER, TRANSPORT_HEADER, 13, 1),
            mask(&[SYN_AND_ACK]),
            compare(if opens { EQUAL } else { NOT_EQUAL }, &[SYN]),
        ],
        Step::Reply(port) => vec![
            is(Protocol::Tcp),
            payload(REGISTER, TRANSPORT_HEADER, 0, 2),
            compare(EQUAL, &port.to_be_bytes()),
            payload(REGISTER, TRANSPORT_HEADER, 13, 1),
            mask(&[RST]),
            compare(EQUAL, &[0]),
        ],
        Step::NewFlow => vec![has_connection_flag(CT_STATE, STATE_NEW)],
        Step::Translated => vec![has_connection_flag(CT_STATUS, STATUS_DNAT)],
        Step::OriginalPort(protocol, port) => {
            vec![is(protocol), original(CT_PROTO_DST), compare(EQUAL, &port.to_be_bytes())]
        }
        Step::LastHop(family) => {
            let offset = if matches!(family, Family::Ipv4) { 8 } else { 7 };
            vec![is_of(family), payload(REGISTER, NETWORK_HEADER, offset, 1), compare(EQUAL, &[1])]
        }
        Step::Marker(marker) => vec![
            is(Protocol::Udp),
            payload(REGISTER, TRANSPORT_HEADER, 4, 2),
            compare(EQUAL, &marker.udp_length().to_be_bytes()),
        ],
        // NFTA_LOOKUP_{SET, SREG}
        Step::In(set, protocol) => {
            let is_protocol = set.family().map(|_| is(protocol)).unwrap_or_default();
            vec![is_protocol, key(set), expression("lookup", &[string(1, set.name()), number(2, REGISTER)])]
        }
        // NFTA_DYNSET_{SET_NAME, OP, SREG_KEY, TIMEOUT}
        Step::Keep(set, ttl) => {
            let timeout = attribute(6, &(ttl.as_millis() as u64).to_be_bytes());
            vec![
                key(set),
                expression("dynset", &[string(1, set.name()), number(3, SET_UPDATE), number(4, REGISTER), timeout]),
            ]
        }
        Step::Return => vec![verdict(RETURN)],
        Step::Drop => vec![verdict(DROP)],
        // NFTA_REJECT_{TYPE, ICMP_CODE}
        Step::Reset => vec![expression("reject", &[number(1, TCP_RESET)])],
        Step::Reject => vec![expression("reject", &[number(1, ICMP_OF_FAMILY), attribute(2, &[PORT_UNREACHABLE])])],
        Step::Redirect(port) => vec![
            // NFTA_DATA_VALUE, and NFTA_REDIR_{REG_PROTO_MIN, FLAGS}
            load(REGISTER, attribute(1, &port.to_be_bytes())),
            expression("redir", &[number(1, REGISTER), number(3, PORT_SPECIFIED)]),
        ],
        Step::ToSource(family) => {
            let (offset, bytes) = if matches!(family, Family::Ipv4) { (12, 4) } else { (8, 16) };
            vec![
                payload(REGISTER, NETWORK_HEADER, offset, bytes),
                destination_port(SECOND_REGISTER),
                bitwise(SECOND_REGISTER, &[0xff; 2], &FLIPPED_PORT_BIT.to_be_bytes()),
                // NFTA_NAT_REG_PROTO_MIN
                nat(DNAT, family, &[number(5, SECOND_REGISTER)]),
            ]
        }
        Step::FromDestination(family) => {
            vec![original(if matches!(family, Family::Ipv4) { CT_DST_IP } else { CT_DST_IP6 }), nat(SNAT, family, &[])]
        }
    }
}

fn is_of(family: Family) -> Vec<u8> {
    [meta(META_NFPROTO), compare(EQUAL, &[family as u8])].concat()
}

/// Loads a field of the connection as it was before translation.
fn original(key: i32) -> Vec<u8> {
    // NFTA_CT_{DREG, KEY, DIRECTION}
    expression("ct", &[number(1, REGISTER), number(2, key), attribute(3, &[ORIGINAL_DIRECTION])])
}

/// Translates to the loaded address.
fn nat(kind: i32, family: Family, further: &[Vec<u8>]) -> Vec<u8> {
    // NFTA_NAT_{TYPE, FAMILY, REG_ADDR_MIN}
    expression("nat", &[&[number(1, kind), number(2, family as i32), number(3, REGISTER)], further].concat())
}

/// Loads the packet's key for a set, if it is of the set's family.
fn key(set: Set) -> Vec<u8> {
    let Some(family) = set.family() else { return meta(META_NFPROTO) };
    let (address, port) = match family {
        Family::Ipv4 => (payload(REGISTER, NETWORK_HEADER, 16, 4), destination_port(REGISTER_AFTER_IPV4)),
        Family::Ipv6 => (payload(REGISTER, NETWORK_HEADER, 24, 16), destination_port(REGISTER_AFTER_IPV6)),
    };
    [is_of(family), address, port].concat()
}

fn destination_port(register: i32) -> Vec<u8> {
    payload(register, TRANSPORT_HEADER, 2, 2)
}

fn payload(register: i32, header: i32, offset: i32, bytes: i32) -> Vec<u8> {
    // NFTA_PAYLOAD_{DREG, BASE, OFFSET, LEN}
    expression("payload", &[number(1, register), number(2, header), number(3, offset), number(4, bytes)])
}

fn meta(key: i32) -> Vec<u8> {
    // NFTA_META_{DREG, KEY}
    expression("meta", &[number(1, REGISTER), number(2, key)])
}

fn has_connection_flag(key: i32, flag: u32) -> Vec<u8> {
    // NFTA_CT_{DREG, KEY}
    [expression("ct", &[number(1, REGISTER), number(2, key)]), mask(&flag.to_ne_bytes()), compare(NOT_EQUAL, &[0; 4])]
        .concat()
}

fn mask(bits: &[u8]) -> Vec<u8> {
    bitwise(REGISTER, bits, &vec![0; bits.len()])
}

fn bitwise(register: i32, bits: &[u8], flipped: &[u8]) -> Vec<u8> {
    // NFTA_BITWISE_{SREG, DREG, LEN, MASK, XOR}, NFTA_DATA_VALUE
    let registers = [number(1, register), number(2, register), number(3, bits.len() as i32)];
    let operands = [nested(4, &[attribute(1, bits)]), nested(5, &[attribute(1, flipped)])];
    expression("bitwise", &[&registers[..], &operands].concat())
}

fn verdict(code: i32) -> Vec<u8> {
    // NFTA_DATA_VERDICT, NFTA_VERDICT_CODE
    load(VERDICT_REGISTER, nested(2, &[number(1, code)]))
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
