//! Selects the HTTP headers that are forwarded with a Thrift message.

use bytes::Bytes;

use crate::Headers;

/// Headers that describe one connection (RFC 9110 §7.6.1), or the encoding of a body that a proxy rewrites.
const NOT_FORWARDED: [&str; 17] = [
    "accept",
    "accept-encoding",
    "connection",
    "content-digest",
    "content-encoding",
    "content-length",
    "content-md5",
    "content-type",
    "expect",
    "host",
    "keep-alive",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];
/// Common HTTP servers reject a request with a longer header line.
const LINE_BYTES_MAX: usize = 8_190;

/// Returns the end-to-end headers of a message, with lowercase names.
pub(crate) fn read(headers: &[httparse::Header<'_>]) -> Headers {
    let connection = headers.iter().filter(|header| header.name.eq_ignore_ascii_case("connection"));
    let hop_by_hop: Vec<&[u8]> =
        connection.flat_map(|header| header.value.split(|byte| *byte == b',')).map(<[u8]>::trim_ascii).collect();
    let mut forwarded = Headers::new();
    for header in headers {
        let name = header.name.as_bytes();
        if is_forwarded(name) && !hop_by_hop.iter().any(|listed| listed.eq_ignore_ascii_case(name)) {
            forwarded.push((name.to_ascii_lowercase().into(), Bytes::copy_from_slice(header.value.trim_ascii())));
        }
    }
    forwarded
}

/// Appends header lines. Skips the headers that HTTP cannot represent, because they may come from THeader.
pub(crate) fn write(out: &mut Vec<u8>, headers: &[(Bytes, Bytes)]) {
    for (name, value) in headers {
        let is_valid_value = value.iter().all(|byte| *byte == b'\t' || !byte.is_ascii_control());
        if is_forwarded(name) && is_valid_value && name.len() + 2 + value.len() <= LINE_BYTES_MAX {
            for part in [&name[..], b": ", &value[..], b"\r\n"] {
                out.extend_from_slice(part);
            }
        }
    }
}

fn is_forwarded(name: &[u8]) -> bool {
    let is_token = name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte));
    is_token && !name.is_empty() && !NOT_FORWARDED.iter().any(|listed| listed.as_bytes().eq_ignore_ascii_case(name))
}
