//! Finds the listening TCP sockets of this network namespace, in Linux's socket tables.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};

const LISTEN_STATE: &str = "0A";

/// Returns the IP addresses on which sockets listen with `port`.
pub(crate) fn addresses_of(port: u16) -> io::Result<Vec<IpAddr>> {
    let mut addresses = Vec::new();
    // The second table is missing if IPv6 is disabled.
    let tables = [Some(File::open("/proc/net/tcp")?), File::open("/proc/net/tcp6").ok()];
    for table in tables.into_iter().flatten() {
        for line in BufReader::new(table).lines() {
            if let Some(listener) = parse_listener(&line?)
                && listener.port() == port
            {
                addresses.push(listener.ip());
            }
        }
    }
    Ok(addresses)
}

/// Parses a row such as `0: 0100007F:1538 00000000:0000 0A ...`. An address consists of 32-bit words in the machine's byte order.
fn parse_listener(row: &str) -> Option<SocketAddr> {
    let mut columns = row.split_whitespace();
    let (ip, port) = columns.nth(1)?.split_once(':')?;
    if columns.nth(1)? != LISTEN_STATE {
        return None;
    }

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
        assert!(addresses_of(address.port())?.contains(&address.ip()));
        Ok(())
    }

    #[test]
    fn parses_random_addresses_of_both_families_and_skips_connections() {
        for seed in 0..1_000 {
            let octets = (u128::from(rng::mix(seed)) << 64 | u128::from(rng::mix(!seed))).to_be_bytes();
            let (words, _) = octets.as_chunks::<4>();
            let mapped = [[0; 4], [0; 4], [0, 0, 255, 255], words[0]];
            for (words, ip) in
                [(&words[..1], IpAddr::from(words[0])), (&mapped, words[0].into()), (words, octets.into())]
            {
                let hex =
                    words.iter().map(|word| format!("{:08X}", u32::from_ne_bytes(*word))).collect::<Vec<_>>().concat();
                let row = |state| format!("  7: {hex}:{seed:04X} 00000000:0000 {state} 00000000:00000000");
                assert_eq!(parse_listener(&row("0A")), Some(SocketAddr::new(ip, seed as u16)));
                assert_eq!(parse_listener(&row("01")), None);
            }
        }
    }
}
