//! The values of `Forwarded` and `X-Forwarded-For`, which rarely change between the requests of a connection. Source: RFC 7239.

use std::net::IpAddr;
use std::sync::Arc;

use http::HeaderValue;
use parking_lot::Mutex;

/// The longest host that a connection remembers: a DNS name with a port.
const CACHED_HOST_BYTES_MAX: usize = 253 + 6;

/// This hop's entries in the forwarding headers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardingValues {
    /// For `X-Forwarded-For`.
    pub address: HeaderValue,
    /// For `Forwarded`.
    pub forwarded: HeaderValue,
}

/// Remembers the [`ForwardingValues`] of a connection's latest request. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct ForwardingCache(Arc<Mutex<Option<Box<CachedValues>>>>);

#[derive(Debug)]
struct CachedValues {
    client: IpAddr,
    host: Box<[u8]>,
    scheme: Box<str>,
    values: ForwardingValues,
}

impl ForwardingCache {
    /// Returns the values for a request. Returns `None` if a header cannot hold `scheme`.
    pub fn values(&self, client: IpAddr, host: Option<&HeaderValue>, scheme: &str) -> Option<ForwardingValues> {
        let host_bytes = host.map(HeaderValue::as_bytes).unwrap_or_default();
        let mut cached = self.0.lock();
        if let Some(cached) = &*cached
            && (cached.client, &*cached.host, &*cached.scheme) == (client, host_bytes, scheme)
        {
            return Some(cached.values.clone());
        }
        let values =
            encode(client.to_canonical(), host.and_then(|host| host.to_str().ok()).unwrap_or_default(), scheme)?;
        if host_bytes.len() <= CACHED_HOST_BYTES_MAX {
            let values = values.clone();
            *cached = Some(Box::new(CachedValues { client, host: host_bytes.into(), scheme: scheme.into(), values }));
        }
        Some(values)
    }
}

fn encode(client: IpAddr, host: &str, scheme: &str) -> Option<ForwardingValues> {
    let host = host.replace(['"', '\\'], "");
    let forwarded = match client {
        IpAddr::V4(_) => format!("for={client};host=\"{host}\";proto={scheme}"),
        IpAddr::V6(_) => format!("for=\"[{client}]\";host=\"{host}\";proto={scheme}"),
    };
    Some(ForwardingValues { address: client.to_string().try_into().ok()?, forwarded: forwarded.try_into().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_request_gets_its_own_client_host_and_scheme() {
        let cache = ForwardingCache::default();
        for (client, host, scheme, address, forwarded) in [
            ("::ffff:192.0.2.1", Some("a"), "http", "192.0.2.1", "for=192.0.2.1;host=\"a\";proto=http"),
            ("::ffff:192.0.2.1", Some("a"), "http", "192.0.2.1", "for=192.0.2.1;host=\"a\";proto=http"),
            ("::ffff:192.0.2.1", Some("\"b\\"), "http", "192.0.2.1", "for=192.0.2.1;host=\"b\";proto=http"),
            ("::ffff:192.0.2.1", None, "http", "192.0.2.1", "for=192.0.2.1;host=\"\";proto=http"),
            ("::ffff:192.0.2.1", None, "https", "192.0.2.1", "for=192.0.2.1;host=\"\";proto=https"),
            ("2001:db8::1", None, "https", "2001:db8::1", "for=\"[2001:db8::1]\";host=\"\";proto=https"),
        ] {
            let host = host.map(HeaderValue::from_static);
            let values =
                cache.values(client.parse().expect("an address"), host.as_ref(), scheme).expect("valid values");
            assert_eq!(values.address, address);
            assert_eq!(values.forwarded, forwarded);
        }
    }
}
