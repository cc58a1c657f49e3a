//! Detects a client's protocol from its first bytes.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt};

/// The bytes that every HTTP/2 client sends first. Source: RFC 9113 §3.4.
pub(super) const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The bytes that detection has consumed, which must be replayed to the protocol's parser.
#[derive(Clone, Copy, Default)]
pub(super) struct FirstBytes {
    bytes: [u8; PREFACE.len()],
    count: usize,
}

impl FirstBytes {
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes[..self.count]
    }
}

impl std::fmt::Debug for FirstBytes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.bytes().escape_ascii())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Http2,
    Http1,
    /// A TLS handshake.
    Tls,
    /// An agent's tunnel.
    Tunnel,
    Unknown,
}

/// Reads until the client's protocol is known, and at most the length of the HTTP/2 preface.
///
/// # Errors
/// Fails if the read fails or the connection closes first.
pub(super) async fn sniff(io: &mut (impl AsyncRead + Unpin)) -> io::Result<(Protocol, FirstBytes)> {
    let mut first = FirstBytes::default();
    loop {
        let read = io.read(&mut first.bytes[first.count..]).await?;
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        first.count += read;
        if let Some(protocol) = protocol(first.bytes()) {
            return Ok((protocol, first));
        }
    }
}

/// Classifies the first bytes. Returns `None` if more are needed.
fn protocol(bytes: &[u8]) -> Option<Protocol> {
    if bytes == PREFACE {
        return Some(Protocol::Http2);
    }
    if PREFACE.starts_with(bytes) {
        return None;
    }
    // A handshake record of TLS 1.0 or later (RFC 8446 §5.1).
    match bytes {
        [0x16] => return None,
        [first, ..] if *first == weft_tunnel::PREFACE[0] => return Some(Protocol::Tunnel),
        [0x16, 3, ..] => return Some(Protocol::Tls),
        _ => {}
    }
    // A request line is a method, a space and a target, which is a path, a URL or an asterisk.
    // RFC 9112 §2.2 allows empty lines before it.
    if matches!(bytes, [b'\n', ..] | [b'\r', b'\n', ..]) {
        return Some(Protocol::Http1);
    }
    if bytes == b"\r" {
        return None;
    }
    let method = bytes.iter().take_while(|byte| is_method_byte(**byte)).count();
    match bytes.get(method) {
        Some(b' ') if method > 0 => match bytes.get(method + 1) {
            Some(byte) if byte.is_ascii_uppercase() => Some(Protocol::Unknown),
            None if method + 1 < PREFACE.len() => None,
            _ => Some(Protocol::Http1),
        },
        None if method < PREFACE.len() => None,
        // A method may be longer than the bytes examined here. If it is invalid, the HTTP parser rejects it.
        None => Some(Protocol::Http1),
        Some(_) => Some(Protocol::Unknown),
    }
}

/// Whether `byte` is valid in a method, which can be any token, such as `M-SEARCH`. Source: RFC 9110 §5.6.2 and §9.1.
fn is_method_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_protocol_from_first_bytes() {
        let cases: [(&[u8], Option<Protocol>); 21] = [
            (PREFACE, Some(Protocol::Http2)),
            (&PREFACE[..20], None),
            (b"PRI * HTTP/2.0\r\n\r\nXX", Some(Protocol::Http1)),
            (b"P", None),
            (b"POST", None),
            (b"POST /", Some(Protocol::Http1)),
            (b"GET /", Some(Protocol::Http1)),
            (b"GET ", None),
            (b"M-SEARCH /", Some(Protocol::Http1)),
            (b"VERSION-CONTROL /x", Some(Protocol::Http1)),
            (b"FOO!BAR *", Some(Protocol::Http1)),
            (b"get /", Some(Protocol::Http1)),
            (b"INVALID CONNECTION PREFACE", Some(Protocol::Unknown)),
            (b"\x16\x03\x01", Some(Protocol::Tls)),
            (b"\x16", None),
            (b"\x16\x02", Some(Protocol::Unknown)),
            (b"A-METHOD-THAT-IS-LONGER-", Some(Protocol::Http1)),
            // Thrift: framed binary, unframed binary, compact and JSON.
            (b"\x00\x00\x00\x10\x80\x01\x00\x01", Some(Protocol::Unknown)),
            (b"\x80\x01\x00\x01", Some(Protocol::Unknown)),
            (b"\x82\x21\x01\x04ping", Some(Protocol::Unknown)),
            (b"[1,\"ping\"", Some(Protocol::Unknown)),
        ];
        for (bytes, wanted) in cases {
            assert_eq!(protocol(bytes), wanted, "{}", bytes.escape_ascii());
        }
    }

    #[test]
    fn fuzz_first_bytes() {
        let seeds = [PREFACE.to_vec(), b"GET / HTTP/1.1\r\nhost: a\r\n".to_vec(), vec![0x16, 3, 1, 0, 5, 1]];
        weft_fuzz::run(&seeds, |input| {
            let input = &input[..input.len().min(PREFACE.len())];
            let bytewise = (1..=input.len()).find_map(|count| protocol(&input[..count]));
            assert_eq!(bytewise, protocol(input), "chunking must not matter");
            assert!(bytewise.is_some() || input.len() < PREFACE.len(), "a full buffer is always classified");
        });
    }
}
