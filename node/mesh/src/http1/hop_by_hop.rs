//! Removes the headers that apply to one connection only. Source: RFC 9110 §7.6.1.

use http::header::{
    CONNECTION, CONTENT_LENGTH, HOST, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, TRAILER, TRANSFER_ENCODING, UPGRADE,
};
use http::{HeaderMap, HeaderName, HeaderValue};
use weft_net::http2::headers::CONNECTION_HEADERS;

/// Headers that address a proxy.
const OF_PROXY: [HeaderName; 3] =
    [HeaderName::from_static("proxy-connection"), PROXY_AUTHENTICATE, PROXY_AUTHORIZATION];
/// Headers that are forwarded even if `connection` names them.
const KEPT: [HeaderName; 2] = [HOST, TRAILER];

/// Removes the standard hop-by-hop headers and those that `connection` names. Keeps `upgrade` if the connection `switches`
/// protocols. Leaves at most one `content-length`.
pub fn strip_hop_by_hop(headers: &mut HeaderMap, switches: bool) {
    if headers.contains_key(TRANSFER_ENCODING) {
        // RFC 9112 §6.3: chunked encoding overrides the length.
        headers.remove(CONTENT_LENGTH);
    } else {
        merge_lengths(headers);
    }
    let protocol = headers.get(UPGRADE).cloned().filter(|_| switches);
    let named: Vec<HeaderName> = headers
        .get_all(CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|names| names.split(','))
        .filter_map(|name| name.trim().parse().ok())
        .collect();
    for name in CONNECTION_HEADERS.iter().chain(&OF_PROXY).chain(&named).filter(|name| !KEPT.contains(name)) {
        headers.remove(name);
    }
    if let Some(protocol) = protocol {
        headers.insert(UPGRADE, protocol);
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    }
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
