//! Detects a connection's transport from its first bytes.

use data_encoding::HEXLOWER;

use crate::{Error, NAME_BYTES_MAX};

/// The framing of a connection's messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// No framing: TBufferedTransport, or a bare socket.
    Unframed,
    /// A length: TFramedTransport.
    Framed,
    /// A length, and headers: THeaderTransport.
    Header,
    /// A POST request for each call: THttpClient.
    Http,
}

/// The result of [`detect`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opening {
    /// A Thrift message in this transport.
    Thrift(Transport),
    /// A TLS handshake.
    Tls,
    /// TZlibTransport. The transport of the messages is detected from the expanded bytes.
    Zlib(ZlibLayer),
}

/// The transport beneath TZlibTransport.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZlibLayer {
    /// A socket, or TBufferedTransport.
    Socket,
    /// TFramedTransport.
    Frames,
}

/// Detects a client's transport. At most 6 bytes are needed.
///
/// # Errors
/// `Incomplete` if more bytes are needed. `Sasl` or `Unknown` if the transport is unsupported.
pub fn detect(first: &[u8]) -> Result<Opening, Error> {
    let unknown = || Err(Error::Unknown(hex(first)));
    let transport = match first {
        [] | [0x80] => return Err(Error::Incomplete),
        [0x16, ..] => return Ok(Opening::Tls),
        [b'A'..=b'Z', ..] => Transport::Http,
        [0x80, 0x01, ..] | [0x82 | b'[', ..] => Transport::Unframed,
        [0x78, ..] => return Ok(Opening::Zlib(ZlibLayer::Socket)),
        [0x81..=0xff, ..] | [0x80, _, ..] => return unknown(),
        [_, _, _, _, rest @ ..] => match rest {
            [] | [0x0f | 0x78 | 0x80 | 0x82 | b'[' | 0] => return Err(Error::Incomplete),
            [0x0f, 0xff, ..] => Transport::Header,
            [0x80, 0x01, ..] | [0x82, _, ..] | [b'[', b'1', ..] | [0, 0, ..] => Transport::Framed,
            // A zlib header (RFC 1950). Its second byte cannot be part of a method name, but can follow the name "x".
            [0x78, 0x01 | 0x5e | 0x9c | 0xda, ..] if first[..4] != [0, 0, 0, 1] => {
                return Ok(Opening::Zlib(ZlibLayer::Frames));
            }
            // SASL's START status, and the length of a mechanism's name (RFC 4422 §3.1).
            [1..=20, ..] if first[..4] == [1, 0, 0, 0] => return Err(Error::Sasl),
            // A method name's length and first letter: the non-strict binary protocol, which has no version prefix.
            [letter, ..] if is_name(first, *letter) => Transport::Unframed,
            _ => return unknown(),
        },
        _ => return Err(Error::Incomplete),
    };
    Ok(Opening::Thrift(transport))
}

fn is_name(first: &[u8], letter: u8) -> bool {
    let length = first[..4].iter().fold(0, |length, byte| length << 8 | usize::from(*byte));
    (letter.is_ascii_alphabetic() || letter == b'_') && (1..=NAME_BYTES_MAX).contains(&length)
}

/// Formats the first bytes for an error message.
pub(crate) fn hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(&bytes[..bytes.len().min(6)])
}
