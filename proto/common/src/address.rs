//! Parses and redacts server addresses, and connects to hosts that have several.

use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use futures::future::{Either, select};
use futures::stream::FuturesUnordered;

/// The placeholder that is displayed instead of a secret.
pub const LEFT_OUT: &str = "(left out)";

/// How long a connection attempt runs before the next address is tried in parallel. Source: RFC 8305 §8.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Parses `host:port`. The host is a name, an IPv4 address, or an IPv6 address in brackets, which are removed. The port
/// is 1 to 65535, in digits only.
pub fn host_and_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    let digits = port.bytes().all(|byte| byte.is_ascii_digit());
    let port = port.parse::<u16>().ok().filter(|port| digits && *port != 0)?;
    let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(inner) => inner.parse::<std::net::Ipv6Addr>().ok().map(|_| inner)?,
        None => host,
    };
    let bracketed = address.starts_with('[');
    let plain = |c: char| c.is_ascii_graphic() && !matches!(c, '/' | ',' | '@' | '[' | ']' | '?' | '#' | '"');
    let named = !host.is_empty() && (bracketed || host.chars().all(|c| plain(c) && c != ':'));
    named.then_some((host, port))
}

/// Returns whether a `Host` header or origin, with or without a port, names a host that an attacker cannot register: an
/// IP address, a name without a dot, or a name under `.localhost`.
///
/// This guards against DNS rebinding: the owner of `evil.example` can resolve it to 127.0.0.1, and a browser then
/// treats the local server as part of that site.
pub fn is_local(host: &str) -> bool {
    let name = host_without_port(host);
    !name.contains('.') || name.ends_with(".localhost") || name.parse::<std::net::IpAddr>().is_ok()
}

/// Returns whether an address leads to the connecting machine itself or to its link, where cloud providers serve credentials.
pub fn is_loopback_or_link_local(ip: IpAddr) -> bool {
    // A connection to the unspecified address reaches loopback.
    match ip.to_canonical() {
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_link_local() || ip.is_unspecified(),
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unicast_link_local() || ip.is_unspecified(),
    }
}

/// The name or address of a `Host` header, without its port and without brackets.
pub fn host_without_port(host: &str) -> &str {
    match host.strip_prefix('[') {
        Some(address) => address.split(']').next().unwrap_or_default(),
        None => host.split(':').next().unwrap_or_default(),
    }
}

/// Redacts a URL for logs and messages: hides the credentials, and the query and fragment, which may hold a key. Text
/// without `://` is returned unchanged.
pub fn redact_url(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
    let (base, suffix) = rest.split_at(rest.find(['?', '#']).unwrap_or(rest.len()));
    let (authority, path) = base.split_at(base.find('/').unwrap_or(base.len()));
    let host = match authority.rsplit_once('@') {
        Some(("", host)) => format!("@{host}"),
        Some((_, host)) => format!("{LEFT_OUT}@{host}"),
        None => authority.to_owned(),
    };
    let suffix = match suffix.len() {
        0 | 1 => suffix.to_owned(),
        _ => format!("{}{LEFT_OUT}", &suffix[..1]),
    };
    format!("{scheme}://{host}{path}{suffix}")
}

/// Like [`redact_url`], but also hides the path, in which chat and automation services put a webhook's secret.
pub fn redact_webhook(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
    let (authority, secret) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    let origin = redact_url(&format!("{scheme}://{authority}"));
    if secret.len() <= 1 { format!("{origin}{secret}") } else { format!("{origin}/{LEFT_OUT}") }
}

/// Connects to whichever address in `found` accepts first, and drops the other attempts. The next address is tried when
/// an attempt fails or after `ATTEMPT_DELAY`. `pause` is the sleep function.
///
/// # Errors
/// The error of the attempt that failed last, with its original kind.
///
/// Source: RFC 8305 (Happy Eyeballs), §4 and §5.
pub async fn connect_first<T, F, P>(
    found: Vec<SocketAddr>,
    connect: impl Fn(SocketAddr) -> F,
    pause: impl Fn(Duration) -> P,
) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
    P: Future<Output = ()>,
{
    let mut rest = interleaved(found).into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut failed = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    loop {
        if let Some(at) = rest.next() {
            let attempt = connect(at);
            let with_address =
                move |error: io::Error| io::Error::new(error.kind(), format!("connect to {at}: {error}"));
            attempts.push(async move { attempt.await.map_err(with_address) });
        }
        let ended = match rest.len() {
            0 => attempts.next().await,
            _ => match select(attempts.next(), pin!(pause(ATTEMPT_DELAY))).await {
                Either::Left((ended, _)) => ended,
                Either::Right(_) => continue,
            },
        };
        match ended {
            Some(Ok(connection)) => return Ok(connection),
            // After a failure, try the next address immediately.
            Some(Err(error)) => failed = error,
            None => return Err(failed),
        }
    }
}

/// Alternates between IPv4 and IPv6, keeping the resolver's order within each family.
fn interleaved(found: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let v6_first = found.first().is_some_and(SocketAddr::is_ipv6);
    let (first, second): (Vec<_>, Vec<_>) = found.into_iter().partition(|at| at.is_ipv6() == v6_first);
    let mut first = first.into_iter();
    let mut second = second.into_iter();
    let mut all = Vec::new();
    loop {
        let before = all.len();
        all.extend(first.next());
        all.extend(second.next());
        if all.len() == before {
            return all;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn at(address: &str) -> SocketAddr {
        address.parse().expect("an address")
    }

    #[test]
    fn addresses_are_host_and_port() {
        for (address, read) in [
            ("a:80", Some(("a", 80))),
            ("10.0.0.1:7400", Some(("10.0.0.1", 7400))),
            ("[::1]:80", Some(("::1", 80))),
            ("a", None),
            ("a:+80", None),
            ("a:0", None),
            ("a:65536", None),
            (":80", None),
            ("::1:80", None),
            ("[name]:80", None),
            ("[]:80", None),
            ("a/b:80", None),
            ("a b:80", None),
        ] {
            assert_eq!(host_and_port(address), read, "{address}");
        }
    }

    #[test]
    fn redacts_credentials_query_and_fragment() {
        for (url, shown) in [
            ("https://me:pw@id.example/keys?key=1&b=2", "https://(left out)@id.example/keys?(left out)"),
            ("https://id.example:8443?key=a/b@c", "https://id.example:8443?(left out)"),
            ("https://id.example/keys#token=1", "https://id.example/keys#(left out)"),
            ("https://id.example/a@b", "https://id.example/a@b"),
            ("https://id.example/keys?", "https://id.example/keys?"),
            ("/etc/weft/keys?.json", "/etc/weft/keys?.json"),
            ("", ""),
        ] {
            assert_eq!(redact_url(url), shown);
        }
    }

    #[test]
    fn a_webhook_shows_only_its_host() {
        for (url, shown) in [
            ("https://chat.example/hooks/5ec2e7", "https://chat.example/(left out)"),
            ("https://me:5ec2e7@chat.example:8443?key=5ec2e7", "https://(left out)@chat.example:8443/(left out)"),
            ("https://chat.example/", "https://chat.example/"),
            ("http:shop", "http:shop"),
        ] {
            assert_eq!(redact_webhook(url), shown);
        }
    }

    #[test]
    fn recognizes_loopback_and_link_local_addresses() {
        for (address, is_local) in [
            ("127.0.0.2:80", true),
            ("169.254.7.7:80", true),
            ("[::1]:80", true),
            ("[fe80::1]:80", true),
            ("[::ffff:127.0.0.1]:80", true),
            ("0.0.0.0:80", true),
            ("10.0.0.7:80", false),
            ("[fd00::7]:80", false),
        ] {
            assert_eq!(is_loopback_or_link_local(at(address).ip()), is_local, "{address}");
        }
    }

    #[test]
    fn alternates_address_families() {
        let found = ["[::1]:1", "[::2]:1", "[::3]:1", "1.1.1.1:1", "1.1.1.2:1"].map(at);
        let tried = ["[::1]:1", "1.1.1.1:1", "[::2]:1", "1.1.1.2:1", "[::3]:1"].map(at);
        assert_eq!(interleaved(found.to_vec()), tried);
        assert_eq!(interleaved(found[3..].to_vec()), found[3..]);
        assert_eq!(interleaved(vec![]), []);
    }

    /// A fake connect. The last octet selects the behaviour: 1 connects after 100 ms, 2 hangs, 3 is refused.
    async fn answer(at: SocketAddr) -> io::Result<SocketAddr> {
        match at.to_string().as_bytes().iter().rev().nth(2) {
            Some(b'1') => tokio::time::sleep(Duration::from_millis(100)).await,
            Some(b'2') => std::future::pending().await,
            _ => return Err(io::ErrorKind::ConnectionRefused.into()),
        }
        Ok(at)
    }

    #[tokio::test(start_paused = true)]
    async fn first_successful_connection_wins() {
        let table: [(&[&str], Option<&str>, usize); 6] = [
            (&["1.1.1.1:1", "1.1.2.1:1"], Some("1.1.1.1:1"), 1),
            (&["1.1.1.2:1", "1.1.2.1:1"], Some("1.1.2.1:1"), 2),
            (&["1.1.1.2:1", "1.1.2.2:1", "1.1.3.2:1", "1.1.4.1:1"], Some("1.1.4.1:1"), 4),
            (&["1.1.1.3:1", "1.1.2.1:1"], Some("1.1.2.1:1"), 2),
            (&["1.1.1.2:1", "1.1.2.3:1", "1.1.3.1:1"], Some("1.1.3.1:1"), 3),
            (&["1.1.1.3:1", "1.1.2.3:1"], None, 2),
        ];
        for (addresses, wins, tries) in table {
            let tried = Cell::new(0);
            let connect = |at| {
                tried.set(tried.get() + 1);
                answer(at)
            };
            let won = connect_first(addresses.iter().copied().map(at).collect(), connect, tokio::time::sleep).await;
            assert_eq!(won.as_ref().ok().copied(), wins.map(at), "{addresses:?}: {won:?}");
            assert_eq!(tried.get(), tries, "{addresses:?}");
            if wins.is_none() {
                let error = won.expect_err("refused");
                assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
                assert!(error.to_string().contains("connect to 1.1.2.3:1"), "{error}");
            }
        }
        let nowhere = connect_first(vec![], answer, tokio::time::sleep).await.expect_err("no address");
        assert_eq!(nowhere.kind(), io::ErrorKind::NotFound);
    }
}
