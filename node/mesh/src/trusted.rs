//! The request headers that only nodes can set: the caller's identity, and the slot and epoch of an owned key.
//!
//! The client's node removes the client's versions, and the home node removes them again before it writes its own. Both do,
//! because either may be the only upgraded node on the call's path.

use std::fmt::Write;

use http::{HeaderMap, HeaderName, HeaderValue};
use weft_cluster::caller::{ANONYMOUS, Caller};
use weft_thrift_wire::Headers;

const PRINCIPAL: &str = "weft-principal";
const SLOT: &str = "weft-slot";
const EPOCH: &str = "weft-epoch";
/// The Thrift header with the client's deadline.
const THRIFT_TIMEOUT: &[u8] = b"weft-timeout-ms";

/// The slot of an owned key, and the epoch at which the instance owns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fence {
    /// The slot that the call's key hashes to.
    pub slot: u32,
    /// The fencing token, which grows with each assignment of the slot.
    pub epoch: u64,
    /// Whether the key's next call starts when this one ends. It is not sent to the instance.
    pub serial: bool,
}

/// The facts about a call that the home node vouches for to the instance.
#[derive(Clone, Copy, Debug)]
pub struct TrustedHeaders<'a> {
    /// The caller, as authenticated by the node that it is connected to. An anonymous caller gets no header.
    pub caller: &'a Caller,
    /// Present if the service's keys are owned.
    pub fence: Option<Fence>,
}

impl<'a> TrustedHeaders<'a> {
    /// Returns the headers for a call to a service without key ownership.
    pub fn of(caller: &'a Caller) -> TrustedHeaders<'a> {
        TrustedHeaders { caller, fence: None }
    }

    /// Returns whether the call excludes the other calls of its key. The instance must not see its deadline, because a server
    /// may respond when that passes although its handler is still running.
    pub(crate) fn is_serial(self) -> bool {
        self.fence.is_some_and(|fence| fence.serial)
    }

    /// Replaces the trusted headers of a gRPC or HTTP request.
    pub(crate) fn write_http(self, headers: &mut HeaderMap) {
        remove_trusted_headers(headers);
        if self.is_serial() {
            headers.remove(crate::HTTP_TIMEOUT);
        }
        self.for_each(|name, value| {
            let value = HeaderValue::try_from(value).expect("the values are printable ASCII");
            headers.insert(HeaderName::from_static(name), value);
        });
    }

    /// Returns a Thrift call's headers with the trusted ones replaced, or `None` if they need no change.
    pub(crate) fn rewrite_thrift(self, headers: &Headers) -> Option<Headers> {
        let mut rewritten = Headers::new();
        self.for_each(|name, value| rewritten.push((name.into(), value.into())));
        if rewritten.is_empty() && !headers.iter().any(|(name, _)| is_trusted_header(name)) {
            return None;
        }
        let is_removed = |name: &[u8]| is_trusted_header(name) || (self.is_serial() && name == THRIFT_TIMEOUT);
        rewritten.extend(headers.iter().filter(|(name, _)| !is_removed(name)).cloned());
        Some(rewritten)
    }

    fn for_each(self, mut write: impl FnMut(&'static str, String)) {
        if &*self.caller.principal != ANONYMOUS {
            write(PRINCIPAL, percent_encode(&self.caller.principal));
        }
        if let Some(Fence { slot, epoch, .. }) = self.fence {
            write(SLOT, slot.to_string());
            write(EPOCH, epoch.to_string());
        }
    }
}

/// Returns whether a server could take a header for one that only nodes can set.
///
/// Only letters and digits are compared, because CGI, WSGI and PHP map `weft_principal` and `Weft.Principal` to the same variable
/// as `weft-principal`.
pub fn is_trusted_header(name: &[u8]) -> bool {
    fn letters(name: &[u8]) -> impl Iterator<Item = u8> {
        name.iter().filter(|byte| byte.is_ascii_alphanumeric()).map(u8::to_ascii_lowercase)
    }
    letters(name).next() == Some(b'w')
        && [PRINCIPAL, SLOT, EPOCH].iter().any(|trusted| letters(name).eq(letters(trusted.as_bytes())))
}

/// Removes the headers for which [`is_trusted_header`] holds.
pub fn remove_trusted_headers(headers: &mut HeaderMap) {
    let forged: Vec<HeaderName> =
        headers.keys().filter(|name| is_trusted_header(name.as_str().as_bytes())).cloned().collect();
    for name in forged {
        headers.remove(name);
    }
}

/// Encodes `%` and all bytes outside visible ASCII, which gRPC metadata cannot hold and HTTP parsers may trim.
fn percent_encode(principal: &str) -> String {
    let mut encoded = String::with_capacity(principal.len());
    for byte in principal.bytes() {
        if byte.is_ascii_graphic() && byte != b'%' {
            encoded.push(byte.into());
        } else {
            // Writing to a string cannot fail.
            let _ = write!(encoded, "%{byte:02X}");
        }
    }
    encoded
}

#[cfg(test)]
mod tests {
    use weft_cluster::caller::Proof;

    use super::*;

    const FORGED: [&str; 6] =
        ["weft-principal", "weft_principal", "Weft.Principal", "_weft--slot", "WEFT_EPOCH", "weft-epoch"];
    const KEPT: [&str; 4] = ["weft-caller", "weft-key", "weft-slots", "x-weft-principal"];

    fn client_headers() -> impl Iterator<Item = &'static str> {
        FORGED.into_iter().chain(KEPT).chain(FORGED)
    }

    fn over_http(trusted: TrustedHeaders<'_>) -> Vec<String> {
        let header = |name: &str| (name.parse().expect("a valid name"), HeaderValue::from_static("client"));
        let mut headers: HeaderMap = client_headers().map(header).collect();
        trusted.write_http(&mut headers);
        sorted(headers.iter().map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes())))
    }

    fn over_thrift(trusted: TrustedHeaders<'_>) -> Vec<String> {
        let names = client_headers().chain([" weft-principal", "weft-principal\0"]);
        let headers: Headers = names.map(|name| (name.into(), "client".into())).collect();
        let rewritten = trusted.rewrite_thrift(&headers).expect("forged headers are removed");
        sorted(rewritten.iter().map(|(name, value)| (&name[..], &value[..])))
    }

    fn sorted<'a>(headers: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Vec<String> {
        let mut lines: Vec<String> =
            headers.map(|(name, value)| format!("{}={}", name.escape_ascii(), value.escape_ascii())).collect();
        lines.sort();
        lines
    }

    #[test]
    fn replaces_every_spelling_in_every_protocol() {
        let anonymous = Caller::anonymous();
        let named = Caller::proven("Zoë 100%\r\n", Proof::Certificate);
        let owned = TrustedHeaders { caller: &anonymous, fence: Some(Fence { slot: 0, epoch: 42, serial: true }) };
        let cases: [(TrustedHeaders<'_>, &[&str]); 3] = [
            (TrustedHeaders::of(&anonymous), &[]),
            (TrustedHeaders::of(&named), &["weft-principal=Zo%C3%AB%20100%25%0D%0A"]),
            (owned, &["weft-epoch=42", "weft-slot=0"]),
        ];
        for (trusted, added) in cases {
            let mut expected: Vec<String> = KEPT.iter().map(|name| format!("{name}=client")).collect();
            expected.extend(added.iter().map(|line| (*line).to_owned()));
            expected.sort();
            assert_eq!(over_http(trusted), expected);
            assert_eq!(over_thrift(trusted), expected);
        }
    }

    #[test]
    fn only_a_serial_call_loses_its_deadline() {
        let caller = Caller::anonymous();
        for serial in [false, true] {
            let trusted = TrustedHeaders { caller: &caller, fence: Some(Fence { slot: 0, epoch: 42, serial }) };
            let mut headers = HeaderMap::new();
            headers.insert(crate::HTTP_TIMEOUT, HeaderValue::from_static("5s"));
            trusted.write_http(&mut headers);
            assert_eq!(headers.contains_key(crate::HTTP_TIMEOUT), !serial);

            let thrift: Headers = vec![("weft-timeout-ms".into(), "5000".into())];
            let rewritten = trusted.rewrite_thrift(&thrift).expect("the fence is added");
            assert_eq!(rewritten.contains(&thrift[0]), !serial);
        }
    }

    #[test]
    fn anonymous_thrift_call_is_not_copied() {
        let headers: Headers = vec![("weft-hops".into(), "1".into())];
        assert_eq!(TrustedHeaders::of(&Caller::anonymous()).rewrite_thrift(&headers), None);
    }
}
