//! Reads Linux's netlink messages about TCP sockets. Unlike `/proc/net/tcp`, a dump of listeners does not visit all connections.

use std::io::{self, Read};
use std::net::SocketAddr;

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE};
use netlink_packet_core::{NetlinkBuffer, NetlinkHeader, NetlinkMessage, Parseable};
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, InetResponseHeader, SocketId, StateFlags};
use netlink_packet_sock_diag::{AF_INET, AF_INET6, AF_NETLINK, IPPROTO_TCP, SOCK_DIAG_BY_FAMILY, SockDiagMessage};
use socket2::{Socket, Type};
use weft_agent::SocketPair;

pub(super) const NETLINK_SOCK_DIAG: i32 = 4;
/// The most that the kernel puts in one datagram.
pub(super) const DATAGRAM_BYTES_MAX: usize = 32 << 10;
/// The type of the message that resets a connection. Source: the kernel's `linux/sock_diag.h`.
const SOCK_DESTROY: u16 = 21;

pub(super) fn open() -> io::Result<Socket> {
    Socket::new(i32::from(AF_NETLINK).into(), Type::DGRAM, Some(NETLINK_SOCK_DIAG.into()))
}

pub(super) fn listeners() -> io::Result<Vec<SocketAddr>> {
    Ok(dump(StateFlags::LISTEN)?.iter().map(|socket| pair_of(socket).local).collect())
}

/// Does not block, because the kernel produces each part of a dump when it is read.
pub(super) fn dump(states: StateFlags) -> io::Result<Vec<InetResponseHeader>> {
    let mut socket = open()?;
    socket.set_nonblocking(true)?;
    let mut sockets = Vec::new();
    let mut datagram = vec![0; DATAGRAM_BYTES_MAX];
    'families: for family in [AF_INET, AF_INET6] {
        socket.send(&request(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, family, states.clone(), SocketId::new_v4()))?;
        loop {
            let length = socket.read(&mut datagram)?;
            let mut rest = &datagram[..length];
            while let Ok(message) = NetlinkBuffer::new_checked(rest) {
                match message.message_type() {
                    NLMSG_DONE => continue 'families,
                    SOCK_DIAG_BY_FAMILY => sockets.extend(parse(rest)),
                    _ => {
                        return Err(io::Error::new(io::ErrorKind::Unsupported, "the kernel does not list TCP sockets"));
                    }
                }
                rest = &rest[message.length() as usize..];
            }
        }
    }
    Ok(sockets)
}

pub(super) fn destroy_request(socket: InetResponseHeader) -> Vec<u8> {
    request(SOCK_DESTROY, NLM_F_ACK, socket.family, StateFlags::all(), socket.socket_id)
}

fn request(kind: u16, flags: u16, family: u8, states: StateFlags, socket_id: SocketId) -> Vec<u8> {
    let request = InetRequest { family, protocol: IPPROTO_TCP, extensions: ExtensionFlags::empty(), states, socket_id };
    let mut message =
        NetlinkMessage::<SockDiagMessage>::new(NetlinkHeader::default(), SockDiagMessage::InetRequest(request).into());
    message.finalize();
    message.header.message_type = kind;
    message.header.flags = NLM_F_REQUEST | flags;
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    bytes
}

/// Reads the kernel's message about a socket.
pub(super) fn parse(message: &[u8]) -> Option<InetResponseHeader> {
    InetResponseHeader::parse(NetlinkBuffer::new_checked(message).ok()?.payload()).ok()
}

pub(super) fn pair_of(socket: &InetResponseHeader) -> SocketPair {
    let id = &socket.socket_id;
    SocketPair::new((id.source_address, id.source_port).into(), (id.destination_address, id.destination_port).into())
}
