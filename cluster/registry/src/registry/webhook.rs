//! Parses webhook URLs, which a group can have as its handler in place of a service.

use weft_common::address::redact_url;

use super::limits::WEBHOOK_BYTES_MAX;
use super::names::{host_and_port, shown};

/// The address of a webhook. Parsed without a URL library, because all versions must accept the same URLs when they
/// apply a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Webhook {
    /// Whether the webhook uses TLS.
    pub tls: bool,
    /// host:port.
    pub address: String,
}

/// An invalid webhook URL. The message names the problem and the rule, and omits credentials.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct WebhookError(String);

impl From<WebhookError> for String {
    fn from(error: WebhookError) -> String {
        error.to_string()
    }
}

impl Webhook {
    /// Reads `https://host[:port][/path][?query]`, or the same with `http`.
    ///
    /// # Errors
    /// A sentence that names the problem and the rule.
    pub fn read(url: &str) -> Result<Webhook, WebhookError> {
        const RULE: &str =
            "use https://host/path without user, password or fragment, and percent-encode non-ASCII characters";
        let wrong = || WebhookError(format!("the webhook {} is not allowed: {RULE}", shown(&redact_url(url))));
        if url.len() > WEBHOOK_BYTES_MAX {
            return Err(WebhookError(format!(
                "the webhook's URL has {} bytes: use at most {WEBHOOK_BYTES_MAX}",
                url.len()
            )));
        }
        // The characters of RFC 3986 §2, without `#`.
        let allowed = |c: char| c.is_ascii_alphanumeric() || "-._~:/?[]@!$&'()*+,;=%".contains(c);
        let (scheme, rest) = url.split_once("://").filter(|_| url.chars().all(allowed)).ok_or_else(wrong)?;
        let (tls, port) = match scheme {
            "https" => (true, 443),
            "http" => (false, 80),
            _ => return Err(wrong()),
        };
        let authority = rest.split(['/', '?']).next().unwrap_or_default();
        let address = match host_and_port(authority) {
            Some(_) => authority.to_owned(),
            None => format!("{authority}:{port}"),
        };
        host_and_port(&address).ok_or_else(wrong)?;
        Ok(Webhook { tls, address })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_webhook_urls() {
        for (url, tls, address) in [
            ("https://shop.example/events?key=a%20b", true, "shop.example:443"),
            ("https://shop.example?key=1", true, "shop.example:443"),
            ("http://10.0.0.7:8080", false, "10.0.0.7:8080"),
            ("https://[fd00::7]/x", true, "[fd00::7]:443"),
            ("https://[fd00::7]:8443/x", true, "[fd00::7]:8443"),
        ] {
            assert_eq!(Webhook::read(url), Ok(Webhook { tls, address: address.into() }), "{url}");
        }
        let long = format!("https://h/{}", "x".repeat(WEBHOOK_BYTES_MAX));
        for wrong in [
            "https://",
            "https:///x",
            "ftp://h/x",
            "https://u:p@h/x",
            "https://h/x#y",
            "https://h/a b",
            "https://h:0/",
            "https://h:x/",
            "https://fd00::7/",
            "https://h\r\nx/",
            "https://shöp.example/",
            &long,
        ] {
            assert!(Webhook::read(wrong).is_err(), "{wrong}");
        }
        let refused = Webhook::read("https://u:5ec2e7@h/x?key=5ec2e7").expect_err("it has a password").to_string();
        assert!(refused.contains("@h/x") && !refused.contains("5ec2e7"), "{refused}");
    }
}
