//! Decides which clients may describe a request's origin. Applications build links, such as that of a password reset, from it.

use std::net::IpAddr;

use http::uri::Scheme;
use http::{HeaderName, Request, Uri};
use ipnet::IpNet;

use super::origin::Origin;

/// The value of `api.trusted_proxies`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TrustedProxies {
    /// Whether the list has `*`, which stands for all clients except the visitors of the public listener.
    has_all_clients: bool,
    networks: Vec<IpNet>,
}

impl TrustedProxies {
    /// # Errors
    /// Returns the first entry that is not `*`, an IP address or a CIDR range.
    pub(super) fn parse(entries: &[String]) -> Result<TrustedProxies, &str> {
        let mut networks = Vec::new();
        for entry in entries.iter().filter(|entry| *entry != "*") {
            let network = entry.parse().or_else(|_| entry.parse::<IpAddr>().map(IpNet::from));
            networks.push(network.map_err(|_| entry.as_str())?);
        }
        Ok(TrustedProxies { has_all_clients: networks.len() < entries.len(), networks })
    }

    /// Returns whether a range such as `0.0.0.0/0` is listed.
    pub(super) fn has_all_visitors(&self) -> bool {
        self.networks.iter().any(|network| network.prefix_len() == 0)
    }

    /// Removes a request's claims about earlier hops, unless `sender` is trusted. `scheme` is that of the connection.
    pub(super) fn filter<B>(&self, request: &mut Request<B>, origin: &Origin, sender: IpAddr, scheme: Scheme) {
        if (self.has_all_clients && !matches!(origin, Origin::PublicPort))
            || self.networks.iter().any(|network| network.contains(&sender.to_canonical()))
        {
            return;
        }

        let claims: Vec<HeaderName> =
            request.headers().keys().filter(|name| is_forwarding_header(name)).cloned().collect();
        for name in claims {
            request.headers_mut().remove(name);
        }
        // The scheme of an absolute URI would become X-Forwarded-Proto.
        if request.uri().scheme().is_some_and(|claimed| *claimed != scheme) {
            let mut parts = request.uri().clone().into_parts();
            parts.scheme = Some(scheme);
            *request.uri_mut() = Uri::from_parts(parts).unwrap_or_default();
        }
    }
}

/// Punctuation is ignored, because CGI, WSGI and PHP map `x_forwarded_host` to the same variable as `x-forwarded-host`.
fn is_forwarding_header(name: &HeaderName) -> bool {
    const PREFIX: &str = "xforwarded";
    let letters = name.as_str().bytes().filter(u8::is_ascii_alphanumeric);
    name == "forwarded" || letters.clone().take(PREFIX.len()).eq(PREFIX.bytes()) || letters.eq("xrealip".bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn only_listed_proxies_describe_earlier_hops() {
        let names = ["accept", "forwarded", "x-forwarded-host", "x_forwarded_proto", "x-forwarded-for", "x-real-ip"];
        let default = crate::config::ApiConfig::default().trusted_proxies.join(" ");
        for (setting, origin, sender, is_trusted) in [
            (&*default, Origin::ClientPort, "203.0.113.9", true),
            (&*default, Origin::PublicPort, "203.0.113.9", false),
            ("* 192.0.2.0/24", Origin::PublicPort, "192.0.2.7", true),
            ("", Origin::ClientPort, "127.0.0.1", false),
            ("192.0.2.0/24 2001:db8::1", Origin::ClientPort, "::ffff:192.0.2.7", true),
            ("192.0.2.0/24 2001:db8::1", Origin::PublicPort, "2001:db8::1", true),
            ("192.0.2.0/24 2001:db8::1", Origin::ClientPort, "2001:db8::2", false),
        ] {
            let builder = names.iter().fold(Request::get("https://shop.example/a?b"), |it, name| it.header(*name, "v"));
            let mut request = builder.body(()).expect("a valid request");
            let proxies = TrustedProxies::parse(&entries(setting)).expect("a valid setting");
            proxies.filter(&mut request, &origin, sender.parse().expect("an address"), Scheme::HTTP);

            let (headers, scheme) = if is_trusted { (names.len(), "https") } else { (1, "http") };
            assert_eq!(request.headers().len(), headers, "{setting}, {sender}");
            assert_eq!(request.uri().to_string(), format!("{scheme}://shop.example/a?b"));
        }
    }

    #[test]
    fn rejects_names_and_invalid_ranges() {
        for invalid in ["balancer", "192.0.2.0/33", "192.0.2.1:80"] {
            assert_eq!(TrustedProxies::parse(&entries(&format!("* {invalid}"))), Err(invalid));
        }
    }
}
