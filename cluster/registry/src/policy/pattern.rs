//! Patterns that select calls by method or by HTTP path, for policies and roles.

use std::borrow::Cow;
use std::fmt::Write;

use crate::registry::names::shown;

/// Maximum length of a pattern in bytes.
const PATTERN_BYTES_MAX: usize = 512;

/// The parts of a call that a [`MethodPattern`] matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallTarget<'a> {
    /// The service name that the client calls, such as `shop.Cart`, `thrift:Cart` or `http:shop`.
    pub service: &'a str,
    /// The method, such as `Get` or `POST`.
    pub method: &'a str,
    /// The path of an HTTP request, with or without its query. Empty for gRPC and Thrift.
    pub path: &'a str,
}

/// Selects calls: `Get`, `shop.Cart/Get`, `shop.Cart/*`, `POST`, `/cart` or `POST /cart`. An empty pattern selects all calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MethodPattern<'a> {
    /// The service name, or `None` for any.
    pub service: Option<&'a str>,
    /// The method, or `None` for any.
    pub method: Option<&'a str>,
    /// A prefix of whole path segments without a trailing slash, or `None` for any call. Only HTTP calls have a path.
    pub path: Option<&'a str>,
}

/// The reason why a text is not a [`MethodPattern`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{pattern} is not a valid method or path: {remedy}")]
pub struct PatternError {
    pattern: String,
    remedy: String,
}

impl<'a> MethodPattern<'a> {
    /// Reads a pattern that has been validated before.
    pub fn new(text: &'a str) -> MethodPattern<'a> {
        let any = MethodPattern::default();
        let named = |method: &'a str| Some(method).filter(|method| !matches!(*method, "" | "*"));
        let prefix = |path: &'a str| Some(path.strip_suffix('/').unwrap_or(path));
        if text.starts_with('/') {
            return MethodPattern { path: prefix(text), ..any };
        }
        if let Some((method, path)) = text.split_once(' ') {
            return MethodPattern { method: named(method), path: prefix(path), ..any };
        }
        match text.split_once('/') {
            Some((service, method)) => MethodPattern { service: Some(service), method: named(method), ..any },
            None => MethodPattern { method: named(text), ..any },
        }
    }

    /// Reads and validates a pattern.
    ///
    /// # Errors
    /// The text is malformed, or its path could never match.
    pub fn parse(text: &'a str) -> Result<MethodPattern<'a>, PatternError> {
        let invalid = |remedy: &str| Err(PatternError { pattern: shown(text), remedy: remedy.to_owned() });
        let pattern = MethodPattern::new(text);
        let is_name = |name: &str, others: &[u8]| {
            !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || others.contains(&byte))
        };
        if text.len() > PATTERN_BYTES_MAX {
            return invalid(&format!("use at most {PATTERN_BYTES_MAX} bytes"));
        }
        let is_well_formed = pattern.service.is_none_or(|name| is_name(name, b"._-:") && !text.ends_with('/'))
            && pattern.method.is_none_or(|name| is_name(name, b"_-"))
            && text.split_once(' ').is_none_or(|(method, path)| !method.is_empty() && path.starts_with('/'));
        if !is_well_formed {
            return invalid("use METHOD, SERVICE/METHOD or SERVICE/*; for HTTP, use /PATH or \"POST /PATH\"");
        }

        let Some(path) = pattern.path else { return Ok(pattern) };
        if pattern.method.is_some_and(|method| method.bytes().any(|byte| byte.is_ascii_lowercase())) {
            return invalid("write the HTTP method in upper case");
        }
        if path.contains('*') {
            return invalid("omit the *, because a path also matches everything below it");
        }
        if !path.bytes().all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'?' | b'#')) {
            return invalid("omit the query, and percent-encode spaces and non-ASCII characters");
        }
        if is_ambiguous(path) || path.ends_with('/') || normalized(path) != path {
            return invalid("write the path without empty, . or .. segments, backslashes and needless escapes");
        }
        Ok(pattern)
    }

    /// Returns whether the pattern selects a call. The path is normalised first, so another spelling does not evade a policy.
    pub fn matches(&self, target: &CallTarget<'_>) -> bool {
        let is_below = |prefix: &str| {
            let path = normalized(without_query(target.path));
            let rest = path.strip_prefix(prefix);
            !target.path.is_empty() && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        self.service.is_none_or(|service| service == target.service)
            && self.method.is_none_or(|method| method == target.method)
            && self.path.is_none_or(is_below)
    }

    /// Like [`matches`](Self::matches), but a path pattern never selects a path that servers resolve in different ways. Use this
    /// if a match grants access.
    pub fn matches_strictly(&self, target: &CallTarget<'_>) -> bool {
        self.matches(target) && (self.path.is_none() || !is_ambiguous(without_query(target.path)))
    }

    /// Orders the patterns that match one call: a longer path comes first, then a method, then a service name.
    pub(super) fn specificity(&self) -> (Option<usize>, bool, bool) {
        (self.path.map(str::len), self.method.is_some(), self.service.is_some())
    }
}

fn without_query(path: &str) -> &str {
    path.split_once('?').map_or(path, |(path, _)| path)
}

/// Returns whether servers disagree about the segments of a path.
fn is_ambiguous(path: &str) -> bool {
    // Dots, slashes, backslashes and NUL: escaped once, escaped twice, or as overlong UTF-8.
    let escapes = ["2e", "2f", "5c", "00", "252e", "252f", "255c", "2525", "c0", "c1"];
    let is_structural =
        |rest: &str| escapes.iter().any(|hex| rest.get(..hex.len()).is_some_and(|it| it.eq_ignore_ascii_case(hex)));
    let is_malformed = |rest: &str| !rest.get(..2).is_some_and(|hex| hex.bytes().all(|byte| byte.is_ascii_hexdigit()));
    // Some servers ignore parameters or spaces at the end of a segment.
    let is_dots = |segment: &str| matches!(segment.split([';', '%']).next(), Some("." | ".."));
    path.contains("//")
        || path.contains('\\')
        || path.split('/').any(is_dots)
        || ["%25%", "%252%", "%255%"].iter().any(|twice| path.contains(twice))
        || path.split('%').skip(1).any(|rest| is_structural(rest) || is_malformed(rest))
}

/// Decodes escapes of unreserved characters, and resolves empty, `.` and `..` segments.
fn normalized(path: &str) -> Cow<'_, str> {
    if !path.contains('%') && !path.contains("//") && !path.contains("/.") {
        return Cow::Borrowed(path);
    }
    let mut resolved = String::with_capacity(path.len());
    for segment in path.split('/').map(decoded) {
        match &*segment {
            "" | "." => {}
            ".." => resolved.truncate(resolved.rfind('/').unwrap_or(0)),
            name => resolved.extend(["/", name]),
        }
    }
    Cow::Owned(resolved)
}

/// Decodes escapes of unreserved characters, and writes other escapes in upper case.
fn decoded(segment: &str) -> String {
    let mut parts = segment.split('%');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let hex = part.get(..2).filter(|hex| hex.bytes().all(|byte| byte.is_ascii_hexdigit()));
        let _ = match hex.and_then(|hex| u8::from_str_radix(hex, 16).ok()) {
            Some(byte) if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) => {
                write!(text, "{}{}", char::from(byte), &part[2..])
            }
            Some(byte) => write!(text, "%{byte:02X}{}", &part[2..]),
            None => write!(text, "%{part}"),
        };
    }
    text
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn http<'a>(method: &'a str, path: &'a str) -> CallTarget<'a> {
        CallTarget { service: "http:shop", method, path }
    }

    #[test]
    fn matches_methods_and_whole_path_segments() {
        let grpc = CallTarget { service: "shop.Cart", method: "Get", path: "" };
        for (pattern, target, matches, strictly) in [
            ("", grpc, true, true),
            ("Get", grpc, true, true),
            ("get", grpc, false, false),
            ("shop.Cart/Get", grpc, true, true),
            ("shop.Cart/*", grpc, true, true),
            ("shop.Order/Get", grpc, false, false),
            ("/", grpc, false, false),
            ("/", http("GET", "/x"), true, true),
            ("POST", http("POST", "/x/../y"), true, true),
            ("/cart", http("GET", "/cart"), true, true),
            ("/cart/", http("GET", "/cart?back=/../x"), true, true),
            ("/cart", http("GET", "/cart/7/.well-known"), true, true),
            ("/cart", http("GET", "/carts"), false, false),
            ("POST /cart", http("GET", "/cart"), false, false),
            ("POST /cart", http("POST", "/%63art/7"), true, true),
            ("/caf%C3%A9", http("GET", "/caf%c3%a9"), true, true),
            ("/cart", http("GET", "//cart"), true, false),
            ("/cart", http("GET", "/admin/../cart"), true, false),
            ("/cart", http("GET", "/cart/%2E%2e/admin"), false, false),
            ("/cart", http("GET", "/cart/..%2Fadmin"), true, false),
            ("/cart", http("GET", "/cart/..;/admin"), true, false),
            ("/cart", http("GET", "/cart/..\\admin"), true, false),
        ] {
            let parsed = MethodPattern::parse(pattern).expect("a valid pattern");
            let found = (parsed.matches(&target), parsed.matches_strictly(&target));
            assert_eq!(found, (matches, strictly), "{pattern:?} {target:?}");
        }
    }

    #[test]
    fn rejects_malformed_patterns_with_a_remedy() {
        for (pattern, remedy) in [
            ("shop.Cart.Get", "SERVICE/METHOD"),
            ("shop.Cart/", "SERVICE/METHOD"),
            ("Get*", "SERVICE/*"),
            ("POST cart", "POST /PATH"),
            (" /cart", "POST /PATH"),
            ("post /cart", "upper case"),
            ("/cart/*", "omit the *"),
            ("/cart?x=1", "omit the query"),
            ("/cart/../x", "segments"),
            ("/cart//", "segments"),
            ("/%63art", "escapes"),
            (&"a".repeat(513), "512 bytes"),
        ] {
            let message = MethodPattern::parse(pattern).expect_err(pattern).to_string();
            assert!(message.contains(remedy), "{message}");
        }
    }

    proptest! {
        #[test]
        fn a_valid_path_pattern_matches_its_own_path(text in "(/|\\.|%|2|e|F|a|;|é| |GET){0,8}") {
            if let Ok(MethodPattern { path: Some(path), method, .. }) = MethodPattern::parse(&text) {
                let path = format!("{path}/below");
                prop_assert!(MethodPattern::new(&text).matches_strictly(&http(method.unwrap_or("GET"), &path)));
            }
        }

        #[test]
        fn a_strict_match_stays_below_the_prefix(rest in "(/|\\.|%2e|%2F|%|a|é){0,10}") {
            let path = format!("/cart/{rest}");
            if MethodPattern::new("/cart").matches_strictly(&http("GET", &path)) {
                let decoded = path.replace("%2e", ".").replace("%2F", "/");
                prop_assert!(!decoded.split('/').any(|segment| segment == ".."));
            }
        }
    }
}
