//! The header of the PROXY protocol, version 2, which tells a server who its caller is.
//!
//! Source: HAProxy's `proxy-protocol.txt`, section 2.2.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
const LOCAL: u8 = 0x20;
const PROXY: u8 = 0x21;
const UNSPECIFIED: u8 = 0;
const TCP_IPV4: u8 = 0x11;
const TCP_IPV6: u8 = 0x21;
/// The first type that the protocol leaves to applications.
const PRINCIPAL_TLV: u8 = 0xe0;

/// Returns the header of a connection without a known caller, such as a health check.
pub(super) fn local_header() -> Vec<u8> {
    [&SIGNATURE[..], &with_length([LOCAL, UNSPECIFIED], &[])].concat()
}

pub(super) fn header(source: SocketAddr, destination: SocketAddr, principal: &str) -> Vec<u8> {
    let (family, mut body) = match (source.ip().to_canonical(), destination.ip().to_canonical()) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => (TCP_IPV4, [source.octets(), destination.octets()].concat()),
        (source, destination) => (TCP_IPV6, [as_ipv6(source).octets(), as_ipv6(destination).octets()].concat()),
    };
    body.extend(source.port().to_be_bytes());
    body.extend(destination.port().to_be_bytes());
    body.extend(with_length([PRINCIPAL_TLV], principal.as_bytes()));
    [&SIGNATURE[..], &with_length([PROXY, family], &body)].concat()
}

fn as_ipv6(ip: IpAddr) -> Ipv6Addr {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    }
}

/// A principal has far fewer than 65,535 bytes.
fn with_length<const N: usize>(prefix: [u8; N], value: &[u8]) -> Vec<u8> {
    [&prefix[..], &(value.len() as u16).to_be_bytes(), value].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_have_the_addresses_and_the_principal() {
        let address = |text: &str| text.parse::<SocketAddr>().expect("an address");
        assert_eq!(local_header()[12..], *b"\x20\0\0\0");
        let ipv4 = header(address("[::ffff:10.0.0.1]:258"), address("10.0.0.2:3"), "ab");
        assert_eq!(ipv4[12..], *b"\x21\x11\0\x11\x0a\0\0\x01\x0a\0\0\x02\x01\x02\0\x03\xe0\0\x02ab");
        let mixed = header(address("[fd00::1]:1"), address("10.0.0.2:3"), "ab");
        assert_eq!((&mixed[12..18], &mixed[42..48]), (&b"\x21\x21\0\x29\xfd\0"[..], &b"\xff\xff\x0a\0\0\x02"[..]));
    }
}
