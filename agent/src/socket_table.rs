//! Reads the TCP sockets of this network namespace from Linux's socket tables.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};

const ESTABLISHED_STATE: &str = "01";
const LISTEN_STATE: &str = "0A";

/// The two ends of a TCP connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SocketPair {
    /// The address on this host.
    pub local: SocketAddr,
    /// The other address.
    pub remote: SocketAddr,
}

#[derive(Debug, Default, PartialEq)]
pub(crate) struct SocketTable {
    pub(crate) listeners: Vec<SocketAddr>,
    pub(crate) connections: Vec<SocketPair>,
}

pub(crate) fn read() -> io::Result<SocketTable> {
    read_while(|_| true)
}

/// Reads each file until `continues` rejects the table so far.
fn read_while(continues: impl Fn(&SocketTable) -> bool) -> io::Result<SocketTable> {
    let mut table = SocketTable::default();
    // The second file is missing if IPv6 is disabled.
    let files = [Some(File::open("/proc/net/tcp")?), File::open("/proc/net/tcp6").ok()];
    for file in files.into_iter().flatten() {
        for line in BufReader::new(file).lines() {
            table.add(&line?);
            if !continues(&table) {
                table.connections.clear();
                break;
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
    // Listeners come first.
    let table = read_while(|table| table.connections.is_empty())?;
    Ok(table.listeners.iter().filter(|listener| listener.port() == port).map(SocketAddr::ip).collect())
}

impl SocketTable {
    /// Parses a row such as `0: 0100007F:1538 00000000:0000 0A ...`.
    fn add(&mut self, row: &str) {
        let mut columns = row.split_whitespace().skip(1);
        let (Some(local), Some(remote), Some(state)) = (columns.next(), columns.next(), columns.next()) else { return };
        if state == LISTEN_STATE {
            self.listeners.extend(parse_address(local));
        } else if state == ESTABLISHED_STATE
            && let (Some(local), Some(remote)) = (parse_address(local), parse_address(remote))
        {
            self.connections.push(SocketPair { local, remote });
        }
    }
}

/// An address consists of 32-bit words in the machine's byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let mut octets = Vec::new();
    for start in (0..ip.len()).step_by(8) {
        octets.extend(u32::from_str_radix(ip.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(octets) {
        Ok(octets) => IpAddr::from(octets),
        Err(octets) => IpAddr::from(<[u8; 16]>::try_from(octets).ok()?),
    };
    Some(SocketAddr::new(ip.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use weft_common::rng;

    use super::*;

    #[test]
    fn finds_a_listener_of_this_process() -> io::Result<()> {
        let listener = TcpListener::bind("127.0.1.2:0")?;
        let address = listener.local_addr()?;
        assert!(listening_addresses(address.port())?.contains(&address.ip()));
        Ok(())
    }

    #[test]
    fn parses_random_addresses_of_both_families_and_skips_closed_sockets() {
        for seed in 0..1_000 {
            let octets = (u128::from(rng::mix(seed)) << 64 | u128::from(rng::mix(!seed))).to_be_bytes();
            let (words, _) = octets.as_chunks::<4>();
            let mapped = [[0; 4], [0; 4], [0, 0, 255, 255], words[0]];
            for (words, ip) in
                [(&words[..1], IpAddr::from(words[0])), (&mapped, words[0].into()), (words, octets.into())]
            {
                let hex =
                    words.iter().map(|word| format!("{:08X}", u32::from_ne_bytes(*word))).collect::<Vec<_>>().concat();
                let mut table = SocketTable::default();
                for state in ["0A", "01", "06"] {
                    table.add(&format!("  7: {hex}:{seed:04X} {hex}:0007 {state} 00000000:00000000"));
                }
                let local = SocketAddr::new(ip, seed as u16);
                let connections = vec![SocketPair { local, remote: SocketAddr::new(ip, 7) }];
                assert_eq!(table, SocketTable { listeners: vec![local], connections });
            }
        }
    }
}
