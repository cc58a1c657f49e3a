//! Lists the listening TCP sockets, and follows those of a pod. Kubernetes does not require a pod to declare its ports.
//!
//! Source: the kernel's `linux/inet_diag.h`. Unlike `/proc/net/tcp`, such a dump does not visit all connections of the machine.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::sync::watch;
use weft_cluster_registry::registry::limits::POD_LISTENING_PORTS_MAX;
use weft_kubernetes_cli::lifecycle::PROBE_PORT;

use super::closed_sockets::{AF_INET, AF_INET6, socket_pair};

/// A port counts once two polls have seen it, so that brief listeners cost no writes to the registry.
const POLL_INTERVAL: Duration = Duration::from_millis(400);
const AGENT_PORTS: RangeInclusive<u16> = PROBE_PORT - 2..=PROBE_PORT;

const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// NLM_F_REQUEST and NLM_F_DUMP.
const DUMP_FLAGS: u16 = 0x301;
const NLMSG_DONE: u16 = 3;
const IPPROTO_TCP: u8 = 6;
const TCP_LISTEN: u32 = 10;
const HEADER_BYTES: usize = 16;
/// The header and an `inet_diag_req_v2`.
const REQUEST_BYTES: usize = 72;
/// The most that the kernel puts in one datagram.
const RESPONSE_BYTES: usize = 32 << 10;

pub(super) fn follow() -> watch::Receiver<BTreeSet<u16>> {
    let (known, receiver) = watch::channel(BTreeSet::new());
    tokio::spawn(async move {
        let mut previous = BTreeSet::new();
        while !known.is_closed() {
            match reachable_ports() {
                Ok(current) => {
                    known.send_if_modified(|known| add(known, &(&current & &previous)));
                    previous = current;
                }
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                    return tracing::warn!(%error, "only the ports that the pod or a Service declares are in the mesh");
                }
                Err(error) => tracing::debug!(%error, "cannot list the listening ports"),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
    receiver
}

/// Returns whether `known` has changed. A closed port stays while there is room, because it may still have connections.
fn add(known: &mut BTreeSet<u16>, listening: &BTreeSet<u16>) -> bool {
    let mut is_changed = false;
    for port in listening - known {
        if known.len() >= POD_LISTENING_PORTS_MAX {
            let Some(closed) = known.difference(listening).next().copied() else { break };
            known.remove(&closed);
        }
        is_changed |= known.insert(port);
    }
    is_changed
}

/// Returns the application's ports that other pods could connect to.
fn reachable_ports() -> io::Result<BTreeSet<u16>> {
    let reachable = list()?.into_iter().filter(|it| !it.ip().is_loopback() && !AGENT_PORTS.contains(&it.port()));
    Ok(reachable.map(|listener| listener.port()).collect())
}

/// Does not block, because the kernel produces each part of a dump when it is read.
pub(super) fn list() -> io::Result<Vec<SocketAddr>> {
    let mut socket = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(Protocol::from(NETLINK_SOCK_DIAG)))?;
    socket.set_nonblocking(true)?;
    let mut listeners = Vec::new();
    let mut response = vec![0; RESPONSE_BYTES];
    for family in [AF_INET, AF_INET6] {
        socket.send(&request(family))?;
        loop {
            let length = socket.read(&mut response)?;
            if parse(&response[..length], &mut listeners)? == Dump::Complete {
                break;
            }
        }
    }
    Ok(listeners)
}

fn request(family: u8) -> [u8; REQUEST_BYTES] {
    let mut request = [0; REQUEST_BYTES];
    request[..4].copy_from_slice(&(REQUEST_BYTES as u32).to_ne_bytes());
    request[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request[6..8].copy_from_slice(&DUMP_FLAGS.to_ne_bytes());
    request[16..18].copy_from_slice(&[family, IPPROTO_TCP]);
    request[20..24].copy_from_slice(&(1_u32 << TCP_LISTEN).to_ne_bytes());
    request
}

#[derive(Debug, PartialEq, Eq)]
enum Dump {
    Partial,
    Complete,
}

/// Adds the sockets in one datagram.
fn parse(mut messages: &[u8], listeners: &mut Vec<SocketAddr>) -> io::Result<Dump> {
    while let Some(&[a, b, c, d, e, f, ..]) = messages.first_chunk::<HEADER_BYTES>() {
        match u16::from_ne_bytes([e, f]) {
            NLMSG_DONE => return Ok(Dump::Complete),
            SOCK_DIAG_BY_FAMILY => {}
            _ => return Err(io::Error::new(io::ErrorKind::Unsupported, "the kernel does not list TCP sockets")),
        }
        listeners.extend(socket_pair(messages).map(|pair| pair.local));
        let length = (u32::from_ne_bytes([a, b, c, d]) as usize).max(HEADER_BYTES);
        messages = messages.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    Ok(Dump::Partial)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    #[allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "the kernel must list real sockets")]
    fn lists_listeners_except_on_loopback() -> io::Result<()> {
        let open = std::net::TcpListener::bind("0.0.0.0:0")?;
        let private = std::net::TcpListener::bind("127.0.0.1:0")?;
        let ports = reachable_ports()?;
        assert!(ports.contains(&open.local_addr()?.port()) && !ports.contains(&private.local_addr()?.port()));
        Ok(())
    }

    #[test]
    fn only_a_closed_port_makes_room() {
        let full = BTreeSet::from_iter(1..=POD_LISTENING_PORTS_MAX as u16);
        let mut known = BTreeSet::new();
        assert!(add(&mut known, &full) && !add(&mut known, &BTreeSet::new()));
        assert!(!add(&mut known, &(&full | &[900].into())) && known == full);
        assert!(add(&mut known, &[1, 900].into()));
        assert_eq!([1, 2, 900].map(|port| known.contains(&port)), [true, false, true]);
    }

    #[test]
    fn fuzz_dumps() {
        weft_fuzz::run(&[[request(AF_INET), request(AF_INET6)].concat()], |input| {
            let mut listeners = Vec::new();
            assert!(parse(input, &mut listeners).is_err() || listeners.len() <= input.len() / HEADER_BYTES);
        });
    }
}
