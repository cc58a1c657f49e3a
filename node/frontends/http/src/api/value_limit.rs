//! Limits the values in a JSON request before it is parsed. Three bytes, `{},`, become a message of over 200 bytes.

use weft_api::checks::JSON_VALUES_MAX;
use weft_api::over;
use weft_proto::v1::{Error, ErrorCode};

/// Counts the values in `body` without allocating. Malformed JSON is left to the parser.
pub(super) fn check(body: &[u8]) -> Result<(), Error> {
    let mut values = 0;
    let mut in_string = false;
    let mut is_escaped = false;
    for byte in body {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' if in_string => is_escaped = true,
            b'"' => in_string = !in_string,
            // Each value of an array or object follows one of these.
            b'[' | b'{' | b',' if !in_string => values += 1,
            _ => {}
        }
        if values > JSON_VALUES_MAX {
            let message = format!("the request has more than {JSON_VALUES_MAX} JSON values (json_values_max)");
            return Err(over(ErrorCode::TooLarge, "json_values_max", JSON_VALUES_MAX as u64, message));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use http::header::CONTENT_TYPE;
    use http::{HeaderMap, HeaderValue};

    use super::super::check_json;
    use super::*;

    #[test]
    fn rejects_many_tiny_values_before_parsing() {
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static("application/json"))]);
        let status = |body: String| check_json(&headers, body.as_bytes()).map_err(|problem| problem.status().as_u16());
        assert_eq!(status(format!(r#"{{"events":[{}{{}}]}}"#, "{},".repeat(JSON_VALUES_MAX / 2))), Err(413));
        assert_eq!(status("{}".repeat(JSON_VALUES_MAX + 1)), Err(413), "a stream of messages");
        assert_eq!(status(format!(r#"{{"data":"\"{}"}}"#, "{},".repeat(JSON_VALUES_MAX))), Ok(()));
    }
}
