//! Converts failures of JSON requests into problem details.

use axum::response::{IntoResponse, Response};
use http::StatusCode;
use http::header::{CONTENT_TYPE, HeaderValue};
use serde_json::{Value, json};
use tonic::{Code, Status};
use tonic_types::StatusExt;
use weft_api::{DOMAIN, Problem, error, from_status};
use weft_proto::v1::ErrorCode;
use weft_transcode::FieldError;

/// The failure of a JSON request.
pub(super) enum JsonApiError {
    /// An error from Weft.
    Problem(Problem),
    /// A gRPC status from a user's service.
    Service(Status),
}

/// Each gRPC status code, with its name and the equivalent HTTP status.
///
/// Source: google/rpc/code.proto.
const CODES: [(Code, &str, u16); 16] = [
    (Code::Cancelled, "CANCELLED", 499),
    (Code::Unknown, "UNKNOWN", 500),
    (Code::InvalidArgument, "INVALID_ARGUMENT", 400),
    (Code::DeadlineExceeded, "DEADLINE_EXCEEDED", 504),
    (Code::NotFound, "NOT_FOUND", 404),
    (Code::AlreadyExists, "ALREADY_EXISTS", 409),
    (Code::PermissionDenied, "PERMISSION_DENIED", 403),
    (Code::ResourceExhausted, "RESOURCE_EXHAUSTED", 429),
    (Code::FailedPrecondition, "FAILED_PRECONDITION", 400),
    (Code::Aborted, "ABORTED", 409),
    (Code::OutOfRange, "OUT_OF_RANGE", 400),
    (Code::Unimplemented, "UNIMPLEMENTED", 501),
    (Code::Internal, "INTERNAL", 500),
    (Code::Unavailable, "UNAVAILABLE", 503),
    (Code::DataLoss, "DATA_LOSS", 500),
    (Code::Unauthenticated, "UNAUTHENTICATED", 401),
];

impl JsonApiError {
    /// Returns the problem details.
    pub(super) fn json(&self) -> Value {
        match self {
            JsonApiError::Problem(problem) => problem.json(),
            JsonApiError::Service(status) => {
                let row = CODES.iter().find(|(code, ..)| *code == status.code());
                let (_, name, http) = row.copied().unwrap_or(CODES[1]);
                json!({
                    "type": format!("urn:grpc:status:{name}"),
                    "title": "The service returned this gRPC status.",
                    "status": http,
                    "detail": status.message(),
                    "code": name,
                })
            }
        }
    }
}

impl IntoResponse for JsonApiError {
    fn into_response(self) -> Response {
        if let JsonApiError::Problem(problem) = self {
            return problem.into_response();
        }
        let body = self.json();
        let status = body["status"].as_u64().and_then(|status| StatusCode::from_u16(status as u16).ok());
        let kind = HeaderValue::from_static("application/problem+json");
        (status.expect("the table has statuses only"), [(CONTENT_TYPE, kind)], body.to_string()).into_response()
    }
}

impl From<Status> for JsonApiError {
    fn from(status: Status) -> JsonApiError {
        match status.get_details_error_info().filter(|info| info.domain == DOMAIN) {
            Some(_) => JsonApiError::Problem(from_status(&status).into()),
            None => JsonApiError::Service(status),
        }
    }
}

impl From<Problem> for JsonApiError {
    fn from(problem: Problem) -> JsonApiError {
        JsonApiError::Problem(problem)
    }
}

impl From<FieldError> for JsonApiError {
    fn from(fault: FieldError) -> JsonApiError {
        JsonApiError::Problem(error(ErrorCode::InvalidArgument, fault.to_string()).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguishes_service_status_from_weft_error() {
        let from_service = JsonApiError::from(Status::not_found("no such cart"));
        let body = from_service.json();
        assert_eq!((&body["code"], &body["detail"]), (&json!("NOT_FOUND"), &json!("no such cart")));
        assert_eq!(from_service.into_response().status(), 404);
        let own = weft_api::status(error(ErrorCode::UnknownTopic, "there is no topic"));
        assert_eq!(JsonApiError::from(own).json()["code"], "UNKNOWN_TOPIC");
    }
}
