//! Matches the value of a header route against a request's headers.

use weft_proto::v1::HeaderRoute;

/// The header whose routes select one cookie.
pub const COOKIE: &str = "cookie";

/// Returns whether one value of the route's header selects the route.
///
/// Proxies and client libraries join repeated headers with commas, so each element of a list counts as a value.
pub fn route_matches(route: &HeaderRoute, value: &[u8]) -> bool {
    let wanted = route.value.as_bytes();
    if wanted.is_empty() || value == wanted {
        return true;
    }
    match route.header == COOKIE {
        true => value.split(|byte| *byte == b';').any(|cookie| is_cookie(cookie, wanted)),
        false => value.split(|byte| *byte == b',').any(|element| element.trim_ascii() == wanted),
    }
}

/// `wanted` is `NAME=VALUE`, or `NAME` for any value.
fn is_cookie(cookie: &[u8], wanted: &[u8]) -> bool {
    let (name, value) = name_and_value(cookie);
    let (wanted_name, wanted_value) = name_and_value(wanted);
    name == wanted_name && (wanted_value.is_none() || value == wanted_value)
}

fn name_and_value(cookie: &[u8]) -> (&[u8], Option<&[u8]>) {
    let mut parts = cookie.splitn(2, |byte| *byte == b'=').map(<[u8]>::trim_ascii);
    (parts.next().unwrap_or_default(), parts.next().map(unquoted))
}

fn unquoted(value: &[u8]) -> &[u8] {
    match value {
        [b'"', inner @ .., b'"'] => inner,
        _ => value,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn matches(header: &str, wanted: &str, value: &str) -> bool {
        route_matches(&HeaderRoute { header: header.into(), value: wanted.into(), subset: None }, value.as_bytes())
    }

    #[test]
    fn matches_whole_elements_and_whole_cookies() {
        for (header, wanted, value, expected) in [
            ("x-track", "beta", "alpha, beta", true),
            ("x-track", "a, b", "a, b", true),
            ("x-track", "beta", "betamax,alpha", false),
            ("x-track", "beta", "alpha; beta", false),
            (COOKIE, "canary=yes", "id=7; canary=yes;theme=dark", true),
            (COOKIE, "canary=yes", "canary=\"yes\"", true),
            (COOKIE, "canary=yes", "nocanary=yes; canary=yesterday; note=a,canary=yes", false),
            (COOKIE, "canary", "id=7; canary=no", true),
            (COOKIE, "canary", "id=canary", false),
            (COOKIE, "token=YQ==", "id=7; token=YQ==", true),
        ] {
            assert_eq!(matches(header, wanted, value), expected, "{header}: {value} for {wanted}");
        }
    }

    proptest! {
        #[test]
        fn a_cookie_is_found_among_any_others(before in "[a=;, \"]{0,8}", after in "[a=;, \"]{0,8}") {
            let with = format!("{before}; b=1;{after}");
            let without = format!("{before}; b=2;{after}");
            prop_assert!(matches(COOKIE, "b=1", &with) && !matches(COOKIE, "b=1", &without));
        }
    }
}
