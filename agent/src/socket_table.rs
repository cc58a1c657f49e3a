//! Reads the TCP sockets of this network namespace from Linux's socket tables.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};

use procfs_core::net::{TcpNetEntries, TcpState};
use procfs_core::{ExplicitSystemInfo, FromBufReadSI};

/// The parser of the tables needs only the byte order.
const SYSTEM: ExplicitSystemInfo = ExplicitSystemInfo {
    boot_time_secs: 0,
    ticks_per_second: 0,
    page_size: 0,
    is_little_endian: cfg!(target_endian = "little"),
};
/// The column `st` in the row of an established connection.
const ESTABLISHED_COLUMN: &str = " 01 ";

/// The two ends of a TCP connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SocketPair {
    /// The address on this host.
    pub local: SocketAddr,
    /// The other address.
    pub remote: SocketAddr,
}

impl SocketPair {
    /// Converts the IPv4 addresses of an IPv6 socket to their own form.
    pub fn new(local: SocketAddr, remote: SocketAddr) -> SocketPair {
        let [local, remote] = [local, remote].map(|end| SocketAddr::new(end.ip().to_canonical(), end.port()));
        SocketPair { local, remote }
    }
}

#[derive(Debug, Default, PartialEq)]
pub(crate) struct SocketTable {
    pub(crate) listeners: Vec<SocketAddr>,
    pub(crate) connections: Vec<SocketPair>,
}

pub(crate) fn read() -> io::Result<SocketTable> {
    read_while(|_| true)
}

/// Reads each file until `continues` rejects a row.
fn read_while(continues: fn(&str) -> bool) -> io::Result<SocketTable> {
    let mut table = SocketTable::default();
    // The second file is missing if IPv6 is disabled.
    let files = [Some(File::open("/proc/net/tcp")?), File::open("/proc/net/tcp6").ok()];
    for file in files.into_iter().flatten() {
        let rows = BufReader::new(file).lines().take_while(|row| row.as_deref().map_or(true, continues));
        let rows = rows.collect::<io::Result<Vec<String>>>()?.join("\n");
        for socket in TcpNetEntries::from_buf_read(rows.as_bytes(), &SYSTEM).map_err(io::Error::other)?.0 {
            let pair = SocketPair::new(socket.local_address, socket.remote_address);
            match socket.state {
                TcpState::Listen => table.listeners.push(pair.local),
                TcpState::Established => table.connections.push(pair),
                _ => {}
            }
        }
    }
    Ok(table)
}

/// Returns the IP addresses on which this host's TCP sockets listen with `port`.
///
/// # Errors
/// The system is not Linux, or `/proc` is not mounted.
pub fn listening_addresses(port: u16) -> io::Result<Vec<IpAddr>> {
    // Listeners come first, and a host can have very many connections.
    let table = read_while(|row| !row.contains(ESTABLISHED_COLUMN))?;
    Ok(table.listeners.iter().filter(|listener| listener.port() == port).map(SocketAddr::ip).collect())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn finds_the_sockets_of_this_process() -> io::Result<()> {
        let listener = TcpListener::bind("127.0.1.2:0")?;
        let address = listener.local_addr()?;
        let client = TcpStream::connect(address)?;
        assert!(listening_addresses(address.port())?.contains(&address.ip()));
        assert!(read()?.connections.contains(&SocketPair::new(client.local_addr()?, address)));
        Ok(())
    }
}
