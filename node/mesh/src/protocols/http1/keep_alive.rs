//! Decides how long an idle connection to an HTTP/1.1 instance is reused.

use std::time::Duration;

use http::{HeaderMap, HeaderName};
use weft_net::http1::DEFAULT_IDLE_TIMEOUT;

/// How long before the instance's timeout a connection is abandoned. The instance's timer starts earlier than this node's,
/// and the next request takes time to arrive.
const MARGIN: Duration = Duration::from_secs(1);
/// Firewalls and NAT devices drop idle connections without notice.
const IDLE_TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// Returns the idle timeout after a response with these headers, from `Keep-Alive: timeout=SECONDS` if present.
pub(crate) fn idle_timeout(headers: &HeaderMap) -> Duration {
    let values =
        headers.get_all(const { HeaderName::from_static("keep-alive") }).iter().filter_map(|value| value.to_str().ok());
    let parameters = values.flat_map(|value| value.split([',', ';'])).filter_map(|parameter| parameter.split_once('='));
    let timeouts = parameters.filter(|(name, _)| name.trim().eq_ignore_ascii_case("timeout"));
    let seconds = timeouts.filter_map(|(_, seconds)| seconds.trim().trim_matches('"').parse().ok()).min();
    seconds.map(Duration::from_secs).map_or(DEFAULT_IDLE_TIMEOUT, |announced| {
        announced.saturating_sub(MARGIN).max(announced / 2).min(IDLE_TIMEOUT_MAX)
    })
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn idle_timeout_stays_below_the_announced_one() {
        for (value, expected_ms) in [
            ("timeout=5, max=100", 4_000),
            ("max=9, Timeout = \"2\"", 1_000),
            ("timeout=1", 500),
            ("timeout=0", 0),
            ("timeout=18446744073709551615", 30_000),
            ("timeout=soon", 750),
        ] {
            let header = (HeaderName::from_static("keep-alive"), HeaderValue::from_static(value));
            assert_eq!(idle_timeout(&HeaderMap::from_iter([header])).as_millis(), expected_ms, "{value}");
        }
    }
}
