//! Encodes `weft.v1.Error` as HTTP problem details.
//!
//! Source: RFC 9457.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use http::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use serde_json::{Value, json};
use weft_cluster_base::errors::retry_of;
use weft_proto::v1::{Error, ErrorCode, Retry};

use super::{code_of, error, reason, retry_name, row_of, status};

/// The media type of problem details.
const PROBLEM: HeaderValue = HeaderValue::from_static("application/problem+json");

/// The prefix of the `type` of Weft's own problems.
const TYPE: &str = "urn:weft:error:";

/// A response extension that makes the listener close the connection gracefully. Behind a load balancer, a retry on the same
/// connection would reach the same node.
#[derive(Clone, Copy, Debug)]
pub struct CloseConnection;

/// An HTTP error response with problem details.
#[derive(Clone, Debug)]
pub struct Problem {
    status: StatusCode,
    error: Error,
    /// For a request with several items: the result of each.
    results: Option<Box<Value>>,
}

impl Problem {
    /// Creates a problem with an HTTP-specific status, such as 405 or 406.
    pub fn from_http_status(status: StatusCode, message: impl Into<String>) -> Problem {
        let code = match status {
            StatusCode::NOT_FOUND => ErrorCode::NotFound,
            StatusCode::PAYLOAD_TOO_LARGE | StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => ErrorCode::TooLarge,
            StatusCode::REQUEST_TIMEOUT => ErrorCode::Deadline,
            _ => ErrorCode::InvalidArgument,
        };
        Problem { status, ..error(code, message).into() }
    }

    /// Replaces the HTTP status.
    pub fn with_status(self, status: StatusCode) -> Problem {
        Problem { status, ..self }
    }

    /// Adds the result of each item in the request.
    pub fn with_results(self, results: Vec<Value>) -> Problem {
        Problem { results: Some(Box::new(results.into())), ..self }
    }

    /// The HTTP status.
    pub fn status(&self) -> StatusCode {
        self.status
    }

    /// Marks a response that reports this problem, if its client should retry on another node.
    pub fn mark_response(&self, response: &mut Response) {
        if self.error.code() == ErrorCode::NotReady {
            response.extensions_mut().insert(CloseConnection);
        }
    }

    /// Parses a body that [`Problem::json`] produced. Returns `None` for any other body.
    pub fn read(body: &Value) -> Option<Error> {
        let text = |name: &str| body[name].as_str().unwrap_or_default();
        let code = code_of(text("type").strip_prefix(TYPE)?)?;
        Some(Error {
            retry: retry_of(text("retry"))?.into(),
            limit: text("limit").to_owned(),
            limit_max: body["limit_max"].as_u64().unwrap_or_default(),
            ..error(code, text("detail"))
        })
    }

    /// The JSON body, which is also used for a failed item within a larger response.
    pub fn json(&self) -> Value {
        let error = &self.error;
        let row = row_of(error.code());
        let retry = retry(error);
        let mut body = json!({
            "type": format!("{TYPE}{}", reason(row.code)),
            "title": row.meaning(),
            "status": self.status.as_u16(),
            "detail": error.message,
            "code": reason(row.code),
            "retry": retry_name(retry),
        });
        if retry == Retry::Same {
            body["retry_after"] = json!(status::retry_after(error).as_secs_f64());
        }
        if error.owner != 0 {
            body["owner"] = json!(format!("{:016x}", error.owner));
        }
        if !error.limit.is_empty() {
            body["limit"] = json!(error.limit);
            body["limit_max"] = json!(error.limit_max);
        }
        if let Some(results) = &self.results {
            body["results"] = Value::clone(results);
        }
        body
    }
}

fn retry(error: &Error) -> Retry {
    match error.retry() {
        Retry::Unspecified => row_of(error.code()).retry,
        retry => retry,
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Problem {
        let status = StatusCode::from_u16(row_of(error.code()).http).expect("the table has statuses only");
        Problem { status, error, results: None }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = Response::new(Body::from(self.json().to_string()));
        *response.status_mut() = self.status;
        response.headers_mut().insert(CONTENT_TYPE, PROBLEM);
        self.mark_response(&mut response);
        if self.status == StatusCode::UNAUTHORIZED {
            // RFC 9110 §15.5.2.
            response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if retry(&self.error) == Retry::Same {
            // The header has only whole seconds, so round up.
            let seconds = status::retry_after(&self.error).as_millis().div_ceil(1_000);
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(seconds as u64));
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::over;

    #[test]
    fn problem_has_status_and_all_fields_of_error() {
        let full = over(ErrorCode::Overloaded, "events.publish_bytes_max", 7, "limit reached");
        let problem = Problem::from(full);
        assert_eq!(problem.status(), StatusCode::TOO_MANY_REQUESTS);
        let wanted = json!({
            "type": "urn:weft:error:OVERLOADED",
            "title": "The limit named in the message has been reached.",
            "status": 429,
            "detail": "limit reached",
            "code": "OVERLOADED",
            "retry": "SAME",
            "retry_after": 0.05,
            "limit": "events.publish_bytes_max",
            "limit_max": 7,
        });
        assert_eq!(problem.json(), wanted);
        let response = problem.into_response();
        assert_eq!(response.headers()[RETRY_AFTER], "1");
        assert_eq!(response.headers()[CONTENT_TYPE], "application/problem+json");
        let later = Error { retry_after_ms: 94_001, ..over(ErrorCode::Overloaded, "quota.calls_per_second", 7, "no") };
        assert_eq!(Problem::from(later.clone()).json()["retry_after"], 94.001);
        assert_eq!(Problem::from(later).into_response().headers()[RETRY_AFTER], "95");
        let missing = Problem::from_http_status(StatusCode::NOT_ACCEPTABLE, "no such form");
        assert_eq!(
            (missing.json()["status"].as_u64(), missing.json()["code"].as_str()),
            (Some(406), Some("INVALID_ARGUMENT"))
        );
    }
}
