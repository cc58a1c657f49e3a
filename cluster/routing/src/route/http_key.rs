//! Reads the key of an HTTP request. For an owned service, that must be the key that the server will read.

use std::borrow::Cow;

use http::header::{CONNECTION, COOKIE};
use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use percent_encoding::percent_decode_str;
use weft_cluster_registry::registry::{HttpKey, Service};
use weft_cluster_registry::view::ClusterView;
use weft_proto::v1::Error;

use crate::route::affinity::{AFFINITY_COOKIE, session_key};
use crate::route::{self, ambiguous_key};

/// The header with the request's key.
const KEY: HeaderName = HeaderName::from_static("weft-key");

/// The key of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestKey {
    /// The `route::key_hash` of the key.
    hash: u64,
    /// Whether `weft-key` names another key.
    is_contradicted: bool,
}

impl RequestKey {
    /// Removes a `weft-key` header that the request is not routed by, and returns the key's hash.
    pub fn apply(self, headers: &mut HeaderMap) -> u64 {
        if self.is_contradicted {
            headers.remove(KEY);
        }
        self.hash
    }
}

/// Returns the key of a request to `service`, if it has one.
pub fn read(
    view: &ClusterView,
    service: &Service,
    uri: &Uri,
    headers: &HeaderMap,
) -> Result<Option<RequestKey>, Box<Error>> {
    if service.is_owned() {
        return read_strictly(service.http_keys(), uri.path(), headers).map_err(Box::new);
    }
    let at = |source| match source {
        HttpKey::Header(name) => headers.get(name).map(|value| Cow::from(value.as_bytes())),
        HttpKey::Cookie(name) => cookies(headers, name).next().map(Cow::from),
        HttpKey::Segment(number) => uri.path().split('/').nth(number).map(decoded),
    };
    let hash_at = |source| {
        let key = at(source).filter(|key| !key.is_empty())?;
        Some(if source == HttpKey::Cookie(AFFINITY_COOKIE) {
            session_key(view, service, &key)
        } else {
            route::key_hash(&key)
        })
    };
    let hash = headers.get(KEY).map(|key| route::key_hash(key.as_bytes()));
    let hash = hash.or_else(|| service.http_keys().find_map(hash_at));
    Ok(hash.map(|hash| RequestKey { hash, is_contradicted: false }))
}

fn read_strictly<'a>(
    sources: impl Iterator<Item = HttpKey<'a>>,
    path: &str,
    headers: &HeaderMap,
) -> Result<Option<RequestKey>, Error> {
    for source in sources {
        let key = match source {
            HttpKey::Header(name) => sole_header(headers, name)?.map(Cow::from),
            HttpKey::Cookie(name) if cookies(headers, name).count() > 1 => {
                return Err(ambiguous_key(&format!("the cookie {name} is repeated"), "send it once"));
            }
            HttpKey::Cookie(name) => cookies(headers, name).next().map(Cow::from),
            HttpKey::Segment(number) => segment(path, number)?,
        };
        if let Some(key) = key.filter(|key| !key.is_empty()) {
            let is_contradicted = headers.get_all(KEY).iter().any(|other| other.as_bytes() != &*key);
            return Ok(Some(RequestKey { hash: route::key_hash(&key), is_contradicted }));
        }
    }
    let key = sole_header(headers, KEY.as_str())?;
    Ok(key.map(|key| RequestKey { hash: route::key_hash(key), is_contradicted: false }))
}

pub(super) fn cookies<'a>(headers: &'a HeaderMap, name: &str) -> impl Iterator<Item = &'a [u8]> {
    let pairs = headers.get_all(COOKIE).iter().flat_map(|header| header.as_bytes().split(|byte| *byte == b';'));
    pairs.filter_map(move |pair| pair.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"="))
}

/// Servers take the first of several values, or the last, or join them. CGI and WSGI also read `x_user` as `x-user`.
fn sole_header<'a>(headers: &'a HeaderMap, name: &str) -> Result<Option<&'a [u8]>, Error> {
    let folded = |byte: &u8| if *byte == b'_' { b'-' } else { byte.to_ascii_lowercase() };
    let is_name = |other: &[u8]| other.iter().map(folded).eq(name.as_bytes().iter().map(folded));
    let value = headers.get(name).map(HeaderValue::as_bytes);
    // Proxies and interceptors can each add Weft's own header.
    let copies_max = if name == KEY.as_str() { usize::MAX } else { 1 };
    let copies = headers.get_all(name).iter().filter(|other| Some(other.as_bytes()) == value).take(copies_max).count();
    if headers.iter().filter(|(other, _)| is_name(other.as_str().as_bytes())).count() != copies {
        return Err(ambiguous_key(&format!("{name} is repeated or spelled in another way"), "send it once"));
    }
    let mut hop_by_hop =
        headers.get_all(CONNECTION).iter().flat_map(|list| list.as_bytes().split(|byte| *byte == b','));
    if hop_by_hop.any(|other| is_name(other.trim_ascii())) {
        return Err(ambiguous_key(&format!("the connection header keeps {name} from the server"), "remove it there"));
    }
    Ok(value.map(<[u8]>::trim_ascii))
}

/// Returns a decoded path segment, unless some servers would count the segments differently or cut this one short.
fn segment(path: &str, number: usize) -> Result<Option<Cow<'_, [u8]>>, Error> {
    let key = path.split('/').nth(number);
    let is_dots = |part: &[u8]| matches!(part.split(|byte| *byte == b';').next(), Some(b"." | b".."));
    let is_separator = |byte: &u8| matches!(byte, b'/' | b'\\');
    let shifts = |earlier: &str| earlier.is_empty() || decoded(earlier).iter().any(is_separator);
    let up_to_key = path.trim_end_matches('/').split('/').take(number + 1).skip(1);
    let is_ambiguous = decoded(path).split(is_separator).any(is_dots)
        || up_to_key.enumerate().any(|(index, it)| if index + 1 < number { shifts(it) } else { it.is_empty() })
        || key.is_some_and(|key| key.contains([';', '\\']));
    if is_ambiguous {
        let remedy =
            "remove empty, . and .. segments and escaped slashes before the key, and percent-encode ; and \\ in it";
        return Err(ambiguous_key(&format!("servers disagree about segment {number} of this path"), remedy));
    }
    Ok(key.map(decoded))
}

fn decoded(text: &str) -> Cow<'_, [u8]> {
    percent_decode_str(text).into()
}

#[cfg(test)]
mod tests {
    use weft_common::rng::SeededRng;

    use super::*;

    /// Returns the hash of the key, and whether `weft-key` is forwarded.
    fn key_of(path: &str, headers: &[(&'static str, &'static str)]) -> Result<Option<(u64, bool)>, Error> {
        let header = |&(name, value): &(_, _)| (HeaderName::from_static(name), HeaderValue::from_static(value));
        let mut headers: HeaderMap = headers.iter().map(header).collect();
        let key = read_strictly([HttpKey::Header("x-user"), HttpKey::Segment(2)].into_iter(), path, &headers)?;
        Ok(key.map(|key| (key.apply(&mut headers), headers.contains_key(KEY))))
    }

    #[test]
    fn every_spelling_of_a_key_is_the_same_key() {
        let ann = route::key_hash(b"ann@x");
        for (path, headers, keeps_header) in [
            ("/shop/ann@x", &[][..], false),
            ("/shop/%61nn%40x/cart//7", &[], false),
            ("/shop/ann@x", &[("weft-key", "ann@x")], true),
            ("/shop/ann@x", &[("weft-key", "bob")], false),
            ("/shop/bob", &[("x-user", " ann@x"), ("weft-key", "bob")], false),
            ("/shop/", &[("weft-key", "ann@x")], true),
            ("/shop/", &[("weft-key", "ann@x"), ("weft-key", "ann@x")], true),
        ] {
            assert_eq!(key_of(path, headers), Ok(Some((ann, keeps_header))), "{path} {headers:?}");
        }
        assert_eq!(key_of("/shop/a%2Fb%3B", &[]), Ok(Some((route::key_hash(b"a/b;"), false))));
        assert_eq!(key_of("/shop", &[]), Ok(None));
    }

    #[test]
    fn rejects_requests_from_which_servers_read_different_keys() {
        for (path, headers) in [
            ("/shop//ann", &[("weft-key", "bob")][..]),
            ("//shop/ann", &[]),
            ("/shop/./ann", &[]),
            ("/shop/bob/%2e%2E/ann", &[]),
            ("/shop/bob%2F..%2Fann", &[]),
            ("/shop%2Fann/bob", &[]),
            ("/shop/ann;session=7", &[]),
            ("/shop", &[("x-user", "ann"), ("x-user", "bob")]),
            ("/shop", &[("x-user", "ann"), ("x_user", "bob")]),
            ("/shop/ann", &[("x_user", "bob")]),
            ("/shop/ann", &[("x-user", "bob"), ("connection", "close, X-User")]),
            ("/shop", &[("weft-key", "ann"), ("weft-key", "bob")]),
        ] {
            assert!(
                key_of(path, headers).is_err_and(|error| error.message.contains("ambiguous")),
                "{path} {headers:?}"
            );
        }
    }

    #[test]
    fn a_server_that_normalises_paths_reads_the_accepted_key() {
        let mut rng = SeededRng::new(1);
        let mut accepted = 0;
        for _ in 0..5_000 {
            let pieces = (0..rng.below(8)).map(|_| ["/", "/", ".", "%2e", "a", "%62", "%", ";"][rng.below(8) as usize]);
            let path = format!("/{}", pieces.collect::<String>());
            let Ok(Some(key)) = segment(&path, 2) else { continue };
            let mut resolved = Vec::new();
            for part in path.split('/').map(decoded) {
                match &*part {
                    b"" | b"." => {}
                    b".." => drop(resolved.pop()),
                    _ => resolved.push(part),
                }
            }
            assert_eq!(resolved.get(1).cloned().unwrap_or_default(), key, "{path}");
            accepted += 1;
        }
        assert!(accepted > 200, "{accepted}");
    }
}
