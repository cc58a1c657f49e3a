//! Parses `Idempotency-Key` and `Prefer`.
//!
//! Sources: draft-ietf-httpapi-idempotency-key-header, RFC 8941 §3.3.3, RFC 7240.

use std::time::Duration;

use http::{HeaderMap, HeaderName};
use weft_cluster_base::errors::error;
use weft_cluster_registry::registry::limits::IDEMPOTENCY_KEY_CHARS_MAX;
use weft_proto::v1::{Error, ErrorCode};

/// The header that identifies a call among those of its caller.
pub const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// The header with which an HTTP client asks for its call to be queued.
pub const PREFER: &str = "prefer";
/// The header that marks a stored response.
pub const REPLAYED: &str = "idempotent-replayed";

const RESPOND_ASYNC: &str = "respond-async";
const WAIT: &str = "wait";

/// Returns whether a request has a header that concerns durable calls. This is all that other requests pay for the feature.
#[inline]
pub fn may_be_durable(headers: &HeaderMap) -> bool {
    headers.keys().map(HeaderName::as_str).any(|name| name == IDEMPOTENCY_KEY || name == PREFER)
}

/// Returns the key in the values of `Idempotency-Key`. The draft quotes it, but most clients do not.
pub(crate) fn idempotency_key<'a>(mut values: impl Iterator<Item = &'a [u8]>) -> Result<Option<String>, Error> {
    let invalid = |problem: &str| {
        let rule =
            format!("send one key of 1 to {IDEMPOTENCY_KEY_CHARS_MAX} printable ASCII characters, such as a UUID");
        Err(error(ErrorCode::InvalidArgument, format!("the idempotency key {problem}: {rule}")))
    };
    let Some(value) = values.next().map(<[u8]>::trim_ascii) else { return Ok(None) };
    if values.any(|other| other.trim_ascii() != value) {
        return invalid("is ambiguous");
    }
    if !value.iter().all(|byte| (b' '..=b'~').contains(byte)) {
        return invalid("contains other characters");
    }
    let text = String::from_utf8_lossy(value);
    let key = match text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        Some(quoted) => quoted.split("\\\\").map(|part| part.replace("\\\"", "\"")).collect::<Vec<_>>().join("\\"),
        None => text.into_owned(),
    };
    match key.len() {
        0 => invalid("is empty"),
        length if length > IDEMPOTENCY_KEY_CHARS_MAX => invalid("is too long"),
        _ => Ok(Some(key)),
    }
}

/// The preference `respond-async` of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AsyncPreference {
    /// How long the client waits for the response before it accepts 202.
    pub wait: Duration,
}

impl AsyncPreference {
    /// Returns the preference, if the request has it.
    pub fn read(headers: &HeaderMap) -> Option<AsyncPreference> {
        let all = || headers.get_all(PREFER).iter().filter_map(|value| value.to_str().ok()).flat_map(preferences);
        let named = |wanted| all().map(name_and_value).find(|(name, _)| name.eq_ignore_ascii_case(wanted));
        named(RESPOND_ASYNC)?;
        let seconds = named(WAIT).and_then(|(_, value)| value.trim_matches('"').parse().ok());
        Some(AsyncPreference { wait: Duration::from_secs(seconds.unwrap_or(0)) })
    }
}

/// Returns a value of `Prefer` without the preferences that Weft has applied, so that the instance does not apply them again.
pub(crate) fn other_preferences(value: &str) -> String {
    let is_applied = |name: &str| [RESPOND_ASYNC, WAIT].iter().any(|applied| name.eq_ignore_ascii_case(applied));
    preferences(value).filter(|it| !is_applied(name_and_value(it).0)).collect::<Vec<_>>().join(", ")
}

/// Splits a list at the commas outside quotes.
fn preferences(value: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let is_separator = move |character: char| {
        is_quoted ^= character == '"';
        character == ',' && !is_quoted
    };
    value.split(is_separator).map(str::trim).filter(|preference| !preference.is_empty())
}

fn name_and_value(preference: &str) -> (&str, &str) {
    let without_parameters = preference.split(';').next().unwrap_or_default();
    let (name, value) = without_parameters.split_once('=').unwrap_or((without_parameters, ""));
    (name.trim(), value.trim())
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn key(values: &[&str]) -> Result<Option<String>, ErrorCode> {
        idempotency_key(values.iter().map(|value| value.as_bytes())).map_err(|error| error.code())
    }

    #[test]
    fn a_key_is_the_same_with_and_without_quotes() {
        assert_eq!(key(&[]), Ok(None));
        for values in [&["a b"][..], &["\"a b\""], &[" a b ", "a b"]] {
            assert_eq!(key(values), Ok(Some("a b".into())), "{values:?}");
        }
        assert_eq!(key(&[r#""a\"\\""#]), Ok(Some(r#"a"\"#.into())));
        assert!(key(&[&"k".repeat(255)]).is_ok());
        let long = "k".repeat(256);
        for values in [&[""][..], &["\"\""], &["a", "b"], &["é"], &["a\tb"], &[long.as_str()]] {
            assert_eq!(key(values), Err(ErrorCode::InvalidArgument), "{values:?}");
        }
    }

    #[test]
    fn finds_respond_async_among_other_preferences() {
        let wait = |values: &[&'static str]| {
            let header = |value: &&'static str| (HeaderName::from_static(PREFER), HeaderValue::from_static(value));
            AsyncPreference::read(&values.iter().map(header).collect()).map(|it| it.wait.as_secs())
        };
        assert_eq!(wait(&["Respond-Async"]), Some(0));
        assert_eq!(wait(&["return=minimal, respond-async; a=b", "wait = 10"]), Some(10));
        assert_eq!(wait(&["respond-async, wait=soon"]), Some(0));
        assert_eq!(wait(&["wait=10", "note=\"a, respond-async, b\""]), None);
        assert_eq!(
            other_preferences("respond-async, note=\"a,wait\", wait=3,return=minimal"),
            "note=\"a,wait\", return=minimal"
        );
    }

    #[test]
    fn fuzz_header_values() {
        weft_fuzz::run(&[br#""a\"b""#.to_vec(), b"respond-async, wait=10; a=\"b,c\"".to_vec()], |input| {
            if let Ok(Some(key)) = idempotency_key(std::iter::once(input)) {
                assert!((1..=IDEMPOTENCY_KEY_CHARS_MAX).contains(&key.len()) && key.is_ascii());
            }
            let others = other_preferences(&String::from_utf8_lossy(input));
            assert!(!preferences(&others).any(|preference| preference == RESPOND_ASYNC));
        });
    }
}
