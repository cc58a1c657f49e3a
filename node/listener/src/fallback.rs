//! Decides which connections to an HTTP or gRPC service are relayed as TCP, because its port's name was misleading.

use weft_host::BoxFuture;
use weft_proto::v1::Error;

use super::sniff::{FirstBytes, Protocol};
use super::tunnel::TcpCall;

/// A TCP connection to one of a service's instances, for a client that speaks another protocol.
pub struct TcpFallback {
    /// Whether the service is a gRPC service, and not an HTTP one.
    pub is_grpc: bool,
    /// Whether its instances rely on the headers that nodes set, which a relayed plaintext request could forge.
    pub is_tls_only: bool,
    /// Connects when it is awaited.
    pub connect: BoxFuture<'static, Result<TcpCall, Error>>,
}

impl TcpFallback {
    pub(super) fn takes(&self, protocol: Protocol, first: &FirstBytes) -> bool {
        match protocol {
            Protocol::Tls => true,
            _ if self.is_tls_only => false,
            Protocol::Http2 => false,
            Protocol::Http1 => self.is_grpc || is_for_forward_proxy(first.bytes()),
            Protocol::Tunnel | Protocol::Unknown => true,
        }
    }
}

/// Whether the target of a request line is a URL or a host, instead of a path or `*`. Source: RFC 9112 §3.2.
fn is_for_forward_proxy(line: &[u8]) -> bool {
    let target = line.splitn(2, |byte| *byte == b' ').nth(1);
    target.and_then(<[u8]>::first).is_some_and(|first| !b"/*".contains(first))
}

#[cfg(test)]
mod tests {
    use super::super::sniff::{PREFACE, sniff};
    use super::*;

    #[tokio::test]
    async fn relays_other_protocols_but_no_plaintext_to_a_closed_port() {
        // An HTTP port, a gRPC port, and either if it is closed.
        let cases: [(&[u8], [bool; 3]); 7] = [
            (b"\x16\x03\x01", [true, true, true]),
            (PREFACE, [false, false, false]),
            (b"GET / HTTP/1.1", [false, true, false]),
            (b"OPTIONS * HTTP/1.1", [false, true, false]),
            (b"GET http://site/ HTTP/1.1", [true, true, false]),
            (b"CONNECT site:443 HTTP/1.1", [true, true, false]),
            (b"\x00\x00\x00\x08", [true, true, false]),
        ];
        for (mut bytes, expected) in cases {
            let (protocol, first) = sniff(&mut bytes).await.expect("enough bytes");
            let takes = |(is_grpc, is_tls_only)| {
                TcpFallback { is_grpc, is_tls_only, connect: Box::pin(std::future::pending()) }.takes(protocol, &first)
            };
            assert_eq!([(false, false), (true, false), (true, true)].map(takes), expected, "{first:?}");
        }
    }
}
