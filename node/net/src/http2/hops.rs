//! The `weft-hops` header, which counts how often a call has passed through Weft to an instance.
//!
//! The node that accepts a call increments the count. It returns to Weft if the instance is a node or forwards metadata with
//! its own calls, which is how loops are detected.

use http::{HeaderMap, HeaderName, HeaderValue};

/// The header's name.
pub const NAME: HeaderName = HeaderName::from_static("weft-hops");
/// The largest hop count that the header can hold.
pub const HOPS_MAX: u32 = 99;

/// An invalid `weft-hops` header. The message includes the remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct HopsError(String);

impl From<HopsError> for String {
    fn from(error: HopsError) -> String {
        error.to_string()
    }
}

/// Returns a request's hop count, or 0 if the header is absent.
///
/// # Errors
/// Returns a message if the value is not a number of 1 or 2 digits.
pub fn read(headers: &HeaderMap) -> Result<u32, HopsError> {
    let Some(value) = headers.get(NAME) else { return Ok(0) };
    let digits = value.to_str().ok().filter(|text| text.len() <= 2 && text.bytes().all(|byte| byte.is_ascii_digit()));
    let count = digits.and_then(|digits| digits.parse().ok());
    count
        .ok_or_else(|| HopsError(format!("{NAME} is not a number of 1 or 2 digits: nodes set this header, so omit it")))
}

/// Encodes a hop count as a header value.
pub fn write(count: u32) -> HeaderValue {
    match count {
        // The usual count, without an allocation.
        1 => const { HeaderValue::from_static("1") },
        _ => HeaderValue::from(count),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hops_are_read_and_written() {
        assert_eq!(read(&HeaderMap::new()), Ok(0));
        for count in [1, 8, HOPS_MAX] {
            assert_eq!(read(&HeaderMap::from_iter([(NAME, write(count))])), Ok(count));
        }
        for wrong in ["", "+1", "-1", "100", "x", " 1"] {
            let headers = HeaderMap::from_iter([(NAME, HeaderValue::from_static(wrong))]);
            assert!(read(&headers).is_err_and(|error| error.to_string().contains("weft-hops")), "{wrong:?}");
        }
    }
}
