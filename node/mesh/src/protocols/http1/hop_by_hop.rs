//! Removes the headers that apply to one connection only. Source: RFC 9110 §7.6.1.

use http::header::{
    CONNECTION, CONTENT_LENGTH, HOST, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, TE, TRAILER, TRANSFER_ENCODING, UPGRADE,
};
use http::{HeaderMap, HeaderName, HeaderValue};

/// The headers of one connection, and those that address a proxy.
static HOP_BY_HOP: [HeaderName; 8] = [
    CONNECTION,
    TE,
    TRANSFER_ENCODING,
    UPGRADE,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    PROXY_AUTHENTICATE,
    PROXY_AUTHORIZATION,
];
/// Headers that are forwarded even if `connection` names them.
const KEPT: [HeaderName; 2] = [HOST, TRAILER];

/// Removes the standard hop-by-hop headers and those that `connection` names. Keeps `upgrade` if the connection `switches`
/// protocols. Leaves at most one `content-length`.
pub fn strip_hop_by_hop(headers: &mut HeaderMap, switches: bool) {
    // One pass over the names is cheaper than a lookup for each header that a message rarely has.
    let mut is_present = [false; 8];
    for name in headers.keys().filter(|name| may_be_hop_by_hop(name)) {
        if let Some(index) = HOP_BY_HOP.iter().position(|known| known == name) {
            is_present[index] = true;
        }
    }
    let present = || HOP_BY_HOP.iter().zip(is_present).filter_map(|(name, is_present)| is_present.then_some(name));
    if present().any(|name| *name == TRANSFER_ENCODING) {
        // RFC 9112 §6.3: chunked encoding overrides the length.
        headers.remove(CONTENT_LENGTH);
    } else {
        merge_lengths(headers);
    }
    if !is_present.contains(&true) {
        return;
    }

    let protocol = if switches { headers.get(UPGRADE).cloned() } else { None };
    let named: Vec<HeaderName> = headers
        .get_all(CONNECTION)
        .iter()
        .filter(|value| *value != "keep-alive")
        .filter_map(|value| value.to_str().ok())
        .flat_map(|names| names.split(','))
        .filter_map(|name| name.trim().parse().ok())
        .filter(|name| !KEPT.contains(name))
        .collect();
    for name in present().chain(&named) {
        headers.remove(name);
    }
    if let Some(protocol) = protocol {
        headers.insert(UPGRADE, protocol);
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    }
}

/// Rules out most names by their first bytes.
fn may_be_hop_by_hop(name: &HeaderName) -> bool {
    matches!(name.as_str().as_bytes(), [b'c', b'o', b'n', b'n', ..] | [b'u', b'p', ..] | [b'k' | b'p' | b't', ..])
}

/// HTTP/1.1 tolerates a repeated length (RFC 9110 §8.6), but HTTP/2 clients and many servers reject it.
fn merge_lengths(headers: &mut HeaderMap) {
    let values = headers.get_all(CONTENT_LENGTH);
    let mut lengths =
        values.iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii);
    let (Some(first), Some(second)) = (lengths.next(), lengths.next()) else { return };
    let are_equal = first == second && lengths.all(|length| length == first);
    match HeaderValue::from_bytes(first) {
        Ok(length) if are_equal => headers.insert(CONTENT_LENGTH, length),
        _ => headers.remove(CONTENT_LENGTH),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_each_hop_by_hop_header_alone() {
        let of_connections = weft_net::http2::headers::CONNECTION_HEADERS;
        for name in HOP_BY_HOP.iter().chain(&of_connections) {
            let mut headers = HeaderMap::from_iter([(name.clone(), HeaderValue::from_static("host, trailer"))]);
            strip_hop_by_hop(&mut headers, false);
            assert_eq!(headers.contains_key(name), KEPT.contains(name) || name == "expect", "{name}");
        }
    }

    #[test]
    fn leaves_at_most_one_length() {
        for (sent, expected) in
            [(&["4"][..], &["4"][..]), (&["4", "4"], &["4"]), (&["4, 4", "4"], &["4"]), (&["4", "5"], &[])]
        {
            let mut headers: HeaderMap = sent.iter().map(|it| (CONTENT_LENGTH, HeaderValue::from_static(it))).collect();
            strip_hop_by_hop(&mut headers, false);
            assert_eq!(headers.get_all(CONTENT_LENGTH).iter().collect::<Vec<_>>(), expected);
        }
    }
}
