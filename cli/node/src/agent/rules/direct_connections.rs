//! Resets the direct connections to closed ports. The rules only reject packets, so a client that waits for its server would hang.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;

use netlink_packet_sock_diag::inet::StateFlags;
use weft_agent::{FLIPPED_PORT_BIT, SocketPair};

use super::netlink::exchange;
use crate::agent::sock_diag::{self, pair_of};

pub(super) fn reset(ports: &BTreeSet<u16>) -> io::Result<()> {
    if ports.is_empty() {
        return Ok(());
    }
    let mut servers = sock_diag::dump(StateFlags::ESTABLISHED)?;
    // A listing is not atomic. The second has the clients of all connections that opened during the first.
    let later = sock_diag::dump(StateFlags::ESTABLISHED)?;
    let all = servers.iter().chain(&later).map(pair_of).collect();
    let direct = direct(ports, &all);
    servers.retain(|socket| direct.contains(&pair_of(socket)));

    let kernel = sock_diag::open()?;
    for socket in servers {
        match exchange(&kernel, &sock_diag::destroy_request(socket)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Returns the sockets at `ports` whose client is neither a process of this host, nor the agent with a caller's address.
fn direct(ports: &BTreeSet<u16>, all: &BTreeSet<SocketPair>) -> BTreeSet<SocketPair> {
    let mut remote = BTreeSet::new();
    for socket in all.iter().filter(|socket| ports.contains(&socket.local.port())) {
        if !all.contains(&SocketPair { local: socket.remote, remote: socket.local }) {
            remote.insert(*socket);
        }
    }

    let mut uncertain = BTreeSet::new();
    for own in all.iter().filter(|socket| ports.contains(&(socket.remote.port() ^ FLIPPED_PORT_BIT))) {
        let local = SocketAddr::new(own.local.ip(), own.remote.port() ^ FLIPPED_PORT_BIT);
        // The translation changes the caller's port if that is in use.
        if !remote.remove(&SocketPair { local, remote: SocketAddr::new(own.remote.ip(), own.local.port()) }) {
            uncertain.insert((local, own.remote.ip()));
        }
    }
    remote.retain(|socket| !uncertain.contains(&(socket.local, socket.remote.ip())));
    remote
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spares_local_clients_and_the_mesh() {
        let socket = |local_port: u16, host: u8, remote_port: u16| {
            SocketPair::new(([192, 0, 2, 1], local_port).into(), ([192, 0, 2, host], remote_port).into())
        };
        let flipped = 80 ^ FLIPPED_PORT_BIT;
        let local = [socket(80, 1, 5_000), socket(5_000, 1, 80)];
        let through_agent = [socket(80, 2, 5_001), socket(5_001, 2, flipped)];
        let with_changed_port = [socket(80, 3, 5_002), socket(5_003, 3, flipped)];
        let expected = [socket(80, 2, 5_004), socket(80, 4, 5_001)];
        let all = [local, through_agent, with_changed_port, expected, [socket(22, 4, 5_005); 2]].concat();
        assert_eq!(direct(&[80].into(), &all.into_iter().collect()), expected.into());
    }
}
