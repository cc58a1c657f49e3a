//! Protects the console from other websites. A browser that can reach the console may also show a foreign page, which
//! must be able neither to read from the console nor to change anything through it.

use http::header::{HOST, ORIGIN};
use http::{HeaderMap, StatusCode};
use weft_common::address::{host_without_port, is_local};

use crate::PageError;

/// Rejects a `Host` header that is not allowed, to prevent DNS rebinding.
///
/// The owner of `evil.example` can make that name resolve to 127.0.0.1, and the browser then treats the console as part
/// of that site. IP addresses and names without a dot are always allowed, because an attacker cannot register them.
pub(crate) fn host(headers: &HeaderMap, allowed: &[String]) -> Result<(), PageError> {
    let host = text(headers, HOST.as_str());
    let name = host_without_port(host);
    if is_local(host) || allowed.iter().any(|allowed| allowed.eq_ignore_ascii_case(name)) {
        return Ok(());
    }
    let message = format!(
        "The host name {name:?} is not allowed. Open the console by IP address, or add the name to admin.console_hosts"
    );
    Err(PageError::new(StatusCode::MISDIRECTED_REQUEST, message))
}

/// Rejects a form posted by another site's page. All browsers send `Origin` or `Sec-Fetch-Site` with a POST, so a
/// request with neither is rejected too.
pub(crate) fn origin(headers: &HeaderMap) -> Result<(), PageError> {
    let site = text(headers, "sec-fetch-site");
    let origin = text(headers, ORIGIN.as_str());
    let host = text(headers, HOST.as_str());
    let own = ["http://", "https://"].iter().any(|scheme| origin.strip_prefix(scheme) == Some(host));
    let is_own = match (site.is_empty(), origin.is_empty()) {
        (true, true) => false,
        (no_site, no_origin) => (no_site || site == "same-origin") && (no_origin || own),
    };
    if is_own {
        return Ok(());
    }
    let message = "Cross-site request rejected. Submit changes from the console's own pages";
    Err(PageError::new(StatusCode::FORBIDDEN, message))
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (http::HeaderName::from_static(name), value.parse().unwrap())).collect()
    }

    #[test]
    fn accepts_only_same_origin_forms() {
        let cases: [(&[(&str, &str)], bool); 8] = [
            (&[("origin", "http://h:7403"), ("sec-fetch-site", "same-origin")], true),
            (&[("origin", "http://h:7403")], true),
            (&[("sec-fetch-site", "same-origin")], true),
            (&[], false),
            (&[("origin", "http://h:8080"), ("sec-fetch-site", "same-site")], false),
            (&[("origin", "http://evil.example"), ("sec-fetch-site", "cross-site")], false),
            (&[("origin", "null")], false),
            (&[("origin", "http://h:7403.evil.example")], false),
        ];
        for (sent, allowed) in cases {
            let mut all = vec![("host", "h:7403")];
            all.extend(sent);
            assert_eq!(origin(&headers(&all)).is_ok(), allowed, "{sent:?}");
        }
    }

    #[test]
    fn rejects_domain_name_unless_configured() {
        let names = ["127.0.0.1:7403", "[::1]:7403", "localhost:7403", "weft-0", "10.0.0.1", "Weft.Example:7403"];
        let allowed = ["weft.example".to_owned()];
        for name in names {
            assert!(host(&headers(&[("host", name)]), &allowed).is_ok(), "{name}");
        }
        for name in ["evil.example:7403", "weft.example.evil.example", "127.0.0.1.evil.example"] {
            let refused = host(&headers(&[("host", name)]), &allowed).expect_err(name);
            assert!(refused.message.contains("admin.console_hosts"), "{}", refused.message);
        }
    }
}
