//! Reads Linux's netlink messages about TCP sockets. Unlike `/proc/net/tcp`, a dump of listeners does not visit all connections.

use std::io::{self, Read};
use std::net::SocketAddr;

use netlink_packet_core::{NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE};
use netlink_packet_core::{NetlinkBuffer, NetlinkHeader, NetlinkMessage, Parseable};
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, InetResponseHeader, SocketId, StateFlags};
use netlink_packet_sock_diag::{AF_INET, AF_INET6, AF_NETLINK, IPPROTO_TCP, SOCK_DIAG_BY_FAMILY, SockDiagMessage};
use socket2::{Socket, Type};
use weft_agent::SocketPair;

pub(super) const NETLINK_SOCK_DIAG: i32 = 4;
/// The most that the kernel puts in one datagram.
pub(super) const DATAGRAM_BYTES_MAX: usize = 32 << 10;

/// Does not block, because the kernel produces each part of a dump when it is read.
pub(super) fn listeners() -> io::Result<Vec<SocketAddr>> {
    let mut socket = Socket::new(i32::from(AF_NETLINK).into(), Type::DGRAM, Some(NETLINK_SOCK_DIAG.into()))?;
    socket.set_nonblocking(true)?;
    let mut listeners = Vec::new();
    let mut datagram = vec![0; DATAGRAM_BYTES_MAX];
    'families: for family in [AF_INET, AF_INET6] {
        socket.send(&dump_request(family))?;
        loop {
            let length = socket.read(&mut datagram)?;
            let mut rest = &datagram[..length];
            while let Ok(message) = NetlinkBuffer::new_checked(rest) {
                match message.message_type() {
                    NLMSG_DONE => continue 'families,
                    SOCK_DIAG_BY_FAMILY => listeners.extend(socket_pair(rest).map(|pair| pair.local)),
                    _ => {
                        return Err(io::Error::new(io::ErrorKind::Unsupported, "the kernel does not list TCP sockets"));
                    }
                }
                rest = &rest[message.length() as usize..];
            }
        }
    }
    Ok(listeners)
}

fn dump_request(family: u8) -> Vec<u8> {
    let request = InetRequest {
        family,
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::empty(),
        states: StateFlags::LISTEN,
        socket_id: SocketId::new_v4(),
    };
    let mut message =
        NetlinkMessage::<SockDiagMessage>::new(NetlinkHeader::default(), SockDiagMessage::InetRequest(request).into());
    message.header.flags = NLM_F_REQUEST | NLM_F_DUMP;
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    bytes
}

/// Returns the addresses in the kernel's message about a socket.
pub(super) fn socket_pair(message: &[u8]) -> Option<SocketPair> {
    let id = InetResponseHeader::parse(NetlinkBuffer::new_checked(message).ok()?.payload()).ok()?.socket_id;
    Some(SocketPair::new(
        (id.source_address, id.source_port).into(),
        (id.destination_address, id.destination_port).into(),
    ))
}
