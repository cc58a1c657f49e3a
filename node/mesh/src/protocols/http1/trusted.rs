//! The trusted headers of HTTP and gRPC requests.

use http::{HeaderMap, HeaderName, HeaderValue};

use crate::call::trusted::{TrustedHeaders, is_trusted_header};

impl TrustedHeaders<'_> {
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
}

/// Removes the headers for which [`is_trusted_header`] holds.
pub fn remove_trusted_headers(headers: &mut HeaderMap) {
    let forged: Vec<HeaderName> =
        headers.keys().filter(|name| is_trusted_header(name.as_str().as_bytes())).cloned().collect();
    for name in forged {
        headers.remove(name);
    }
}

/// Removes the headers that reveal where a request comes from, for an external service.
pub fn remove_origin_headers(headers: &mut HeaderMap) {
    for name in
        ["forwarded", "x-forwarded-for", "x-forwarded-host", "x-real-ip", "via", "weft-caller", "weft-namespace"]
    {
        headers.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use weft_cluster_base::caller::{Caller, Credential};
    use weft_thrift_wire::Headers;

    use super::*;
    use crate::call::trusted::Fence;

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
        let named = Caller::authenticated("Zoë 100%\r\n", Credential::Certificate);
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
