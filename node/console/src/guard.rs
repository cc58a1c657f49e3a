//! Which pages may ask. A browser that reaches the console may show a page of somebody else's as well, and that page must neither
//! change anything here nor read it.

use http::header::{HOST, ORIGIN};
use http::{HeaderMap, StatusCode};
use weft_common::address::{is_local, name_of};

use crate::Refusal;

/// Refuses a browser that was led here by a foreign name: whoever owns `evil.example` can have it resolve to 127.0.0.1, and
/// the browser then takes the console for a part of that site (DNS rebinding). Addresses and names without a dot cannot be had.
pub(crate) fn host(headers: &HeaderMap, allowed: &[String]) -> Result<(), Refusal> {
    let host = text(headers, HOST.as_str());
    let name = name_of(host);
    if is_local(host) || allowed.iter().any(|allowed| allowed.eq_ignore_ascii_case(name)) {
        return Ok(());
    }
    let message = format!(
        "The host name {name:?} is not allowed. Open the console by IP address, or add the name to admin.console_hosts"
    );
    Err(Refusal::new(StatusCode::MISDIRECTED_REQUEST, message))
}

/// Refuses a form that another site's page sends. All browsers say where a POST comes from; what does not say it is none.
pub(crate) fn origin(headers: &HeaderMap) -> Result<(), Refusal> {
    let site = text(headers, "sec-fetch-site");
    let origin = text(headers, ORIGIN.as_str());
    let host = text(headers, HOST.as_str());
    let own = ["http://", "https://"].iter().any(|scheme| origin.strip_prefix(scheme) == Some(host));
    let is_own = match (site.is_empty(), origin.is_empty()) {
        (true, true) => false,
        (told, silent) => (told || site == "same-origin") && (silent || own),
    };
    if is_own {
        return Ok(());
    }
    let message = "Cross-site request rejected. Submit changes from the console's own pages";
    Err(Refusal::new(StatusCode::FORBIDDEN, message))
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
    fn forms_come_from_the_console_itself() {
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
    fn a_foreign_name_is_refused_unless_it_is_configured() {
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
