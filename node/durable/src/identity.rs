//! Identifies the caller and the host of a request.
//!
//! A key belongs to the principal, the routed host name, and the user that the service's settings or else the subject of a JSON Web Token
//! name. All opaque tokens count as one user, because a renewed one cannot be told from another user's.
//!
//! Two questions are separate. The identity that a request claims selects its record, which prevents a second run. Only the identity
//! that it proves unlocks the record's response. The digests are stored, so their inputs must not change between versions.

mod headers;
pub(crate) mod level_6;

use bytes::Bytes;
use weft_auth::{claimed_audiences, claimed_subject, unverified_claim};
use weft_cluster_base::caller::ANONYMOUS;
use weft_cluster_registry::registry::State;
use weft_cluster_routing::durable::RequestDigests;
use weft_common::address::{host_without_port, is_local};
use weft_proto::internal::v1::CallOwner;
use weft_proto::v1::DurableCalls;

use crate::fingerprint::{FieldHasher, fingerprint};
use crate::request::BufferedCall;

const AUTHORIZATION: &str = "authorization";
const COOKIE: &str = "cookie";
/// The credentials in the fingerprint of a record without an owner, unless the service names its own headers.
const OWNERLESS_CREDENTIALS: [&str; 2] = [COOKIE, "x-api-key"];

/// The host names of a request, without those that only address a node: a retry can use another node.
#[derive(Default)]
pub(crate) struct RequestHost {
    /// The name that selected the service.
    pub(crate) name: Option<String>,
    /// The name that the client used, which differs behind some proxies.
    pub(crate) public_name: Option<String>,
    /// Whether one of the service's routes has `name`.
    pub(crate) is_routed: bool,
    /// Whether the service has a route for another name.
    pub(crate) has_others: bool,
}

impl RequestHost {
    pub(crate) fn new(registry: &State, routes: &[String], call: &BufferedCall) -> RequestHost {
        let route_hosts = routes.iter().filter_map(|route| route.strip_prefix("http://")?.split('/').next());
        let route_hosts: Vec<_> = route_hosts.map(|host| normalized(host.as_bytes())).collect();
        let is_site = |name: &String| route_hosts.contains(name) || !is_node_name(registry, name);

        let host = call.header_values("host").next().unwrap_or(call.head.authority.as_bytes());
        let name = Some(normalized(host)).filter(is_site);
        let forwarded = call.header_values("x-forwarded-host").next().map(normalized).filter(is_site);
        let is_routed = name.as_ref().is_some_and(|name| route_hosts.contains(name));
        let has_others = route_hosts.iter().any(|host| *host != route_hosts[0]);
        RequestHost { public_name: forwarded.or_else(|| name.clone()), name, is_routed, has_others }
    }
}

fn normalized(host: &[u8]) -> String {
    let hosts = String::from_utf8_lossy(host);
    host_without_port(hosts.split(',').next().unwrap_or_default().trim()).trim_end_matches('.').to_ascii_lowercase()
}

fn is_node_name(registry: &State, host: &str) -> bool {
    let label = host.split('.').next().unwrap_or_default();
    (is_local(host) && !host.ends_with(".localhost"))
        || registry
            .nodes()
            .any(|node| node.name.eq_ignore_ascii_case(label) || normalized(node.client_address.as_bytes()) == host)
}

/// Whether the value of an opaque token in `Authorization` selects a key's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpaqueTokens {
    Ignored,
    /// A renewed token selects another record.
    Distinct,
}

/// A request, and the settings by which its service identifies callers.
#[derive(Clone, Copy)]
pub(crate) struct CallerIdentity<'a> {
    pub(crate) settings: &'a DurableCalls,
    pub(crate) call: &'a BufferedCall,
}

impl<'a> CallerIdentity<'a> {
    /// Returns the key of a record without an owner, which a cluster below feature level 5 has stored.
    pub(crate) fn ownerless_key_digest(self, key: &str) -> Bytes {
        let mut hasher = FieldHasher::default();
        hasher.add(self.call.caller.principal.as_bytes());
        if self.settings.caller_headers.is_empty() {
            hasher.add_header(self.call, AUTHORIZATION);
        }
        for name in &self.settings.caller_headers {
            hasher.add_header(self.call, name);
        }
        hasher.add(key);
        hasher.finish()
    }

    /// Returns the key of the call's record. For plain requests it equals the ownerless one, which saves a lookup.
    pub(crate) fn key_digest(self, key: &str, host: Option<&str>, tokens: OpaqueTokens) -> Bytes {
        let CallerIdentity { settings, call } = self;
        let mut hasher = FieldHasher::default();
        hasher.add(call.caller.principal.as_bytes());
        if !self.is_configured() {
            add_claimed(&mut hasher, call.header_values(AUTHORIZATION), tokens);
        }
        for name in &settings.caller_headers {
            add_claimed(&mut hasher, call.header_values(name), OpaqueTokens::Distinct);
        }
        hasher.add(key);

        if !settings.caller_cookie.is_empty() {
            hasher.add(COOKIE);
            add_claimed(&mut hasher, self.cookie_values(), OpaqueTokens::Distinct);
        }
        if !settings.caller_claim.is_empty() {
            hasher.add("claim");
            hasher.add(self.token_and_claim().map(|(_, claim)| claim).unwrap_or_default());
        }
        if let Some(host) = host {
            hasher.add("host");
            hasher.add(host);
        }
        hasher.finish()
    }

    /// Returns the digests that are compared with a record. `verifies` checks a bearer token.
    pub(crate) fn digests(self, host: &RequestHost, verifies: &dyn Fn(&str) -> bool) -> RequestDigests {
        let CallerIdentity { settings, call } = self;
        let host_digest = host.public_name.as_ref().map(|name| {
            let mut hasher = FieldHasher::default();
            hasher.add(name);
            hasher.finish()
        });
        let owner = CallOwner {
            host: host_digest.unwrap_or_default(),
            credentials: level_6::credentials_digest(settings, call),
            headers: headers::digest(call),
            identity: self.proven_identity(verifies).unwrap_or_default(),
        };

        let plain = fingerprint(call, &[]);
        let (ownerless_fingerprint, needs_owner) = if settings.caller_headers.is_empty() {
            let is_anonymous = &*call.caller.principal == ANONYMOUS
                && !self.has_header(AUTHORIZATION)
                && !OWNERLESS_CREDENTIALS.iter().any(|name| self.has_header(name));
            (fingerprint(call, &OWNERLESS_CREDENTIALS), is_anonymous && host.has_others)
        } else {
            (plain.clone(), owner.identity.is_empty() || self.needs_more_than_headers())
        };
        RequestDigests { fingerprint: plain, owner, ownerless_fingerprint, needs_owner }
    }

    /// Returns a digest of everything by which the service identifies callers, if the request has all of it.
    fn proven_identity(self, verifies: &dyn Fn(&str) -> bool) -> Option<Bytes> {
        let CallerIdentity { settings, call } = self;
        if !self.is_configured() || !settings.caller_headers.iter().all(|name| self.has_header(name)) {
            return None;
        }
        let mut hasher = FieldHasher::default();
        for name in &settings.caller_headers {
            hasher.add_header(call, name);
        }
        if !settings.caller_cookie.is_empty() {
            hasher.add(only(self.cookie_values()).filter(|value| !value.is_empty())?);
        }
        if !settings.caller_claim.is_empty() {
            let (token, claim) = self.token_and_claim().filter(|(token, _)| verifies(token))?;
            hasher.add(claim);
            // Another application that holds a token of the same user must not get the response.
            for audience in claimed_audiences(token) {
                hasher.add(audience);
            }
        }
        Some(hasher.finish())
    }

    fn is_configured(self) -> bool {
        !self.settings.caller_headers.is_empty() || self.needs_more_than_headers()
    }

    fn needs_more_than_headers(self) -> bool {
        !self.settings.caller_cookie.is_empty() || !self.settings.caller_claim.is_empty()
    }

    fn has_header(self, name: &str) -> bool {
        self.call.header_values(name).any(|value| !value.trim_ascii().is_empty())
    }

    fn cookie_values(self) -> impl Iterator<Item = &'a [u8]> {
        let name = self.settings.caller_cookie.as_bytes();
        let pairs = self.call.header_values(COOKIE).flat_map(|header| header.split(|byte| *byte == b';'));
        pairs.filter_map(move |pair| pair.trim_ascii().strip_prefix(name)?.strip_prefix(b"="))
    }

    fn token_and_claim(self) -> Option<(&'a str, String)> {
        let token = token_in(only(self.call.header_values(AUTHORIZATION))?)?;
        Some((token, unverified_claim(token, &self.settings.caller_claim)?))
    }
}

/// Hashes credentials. A JSON Web Token counts as its subject, which stays the same when it is renewed.
fn add_claimed<'a>(hasher: &mut FieldHasher, values: impl Iterator<Item = &'a [u8]>, tokens: OpaqueTokens) {
    let values: Vec<_> = values.collect();
    hasher.add((values.len() as u64).to_le_bytes());
    for value in values {
        match token_in(value).and_then(claimed_subject) {
            Some(subject) => hasher.add(format!("\0{subject}")),
            None if tokens == OpaqueTokens::Ignored => hasher.add("\0"),
            None => hasher.add(value),
        }
    }
}

/// Returns a credential without its scheme.
fn token_in(value: &[u8]) -> Option<&str> {
    std::str::from_utf8(value).ok()?.split_whitespace().take(2).last()
}

/// Servers differ in which of several values they use, so repeated credentials prove nothing.
fn only<T>(mut values: impl Iterator<Item = T>) -> Option<T> {
    values.next().filter(|_| values.next().is_none())
}

#[cfg(test)]
mod tests;
