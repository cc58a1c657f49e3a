//! Maps HTTP/2 stream errors to call errors.

use h2::Reason;
use weft_proto::v1::ErrorCode;

use crate::call::failure::CallError;

/// Converts an error on a client's stream. Any such error means that the client is gone.
pub(crate) fn of_client(_: h2::Error) -> CallError {
    CallError::Gone
}

/// Converts an error on a stream to an instance, after the call was sent and before the response headers.
pub(crate) fn of_instance(error: h2::Error) -> CallError {
    if error.is_remote() && (error.is_go_away() || error.reason() == Some(Reason::REFUSED_STREAM)) {
        // RFC 9113 §6.8 and §8.7: streams above the last one named by GOAWAY, and refused ones, were not processed.
        return CallError::refused(ErrorCode::Unreachable, format!("the instance did not accept the call: {error}"));
    }
    of_response(error)
}

/// Converts an error after the response headers. The call has run by then, whatever the error claims.
pub(crate) fn of_response(error: h2::Error) -> CallError {
    if error.is_remote() && error.is_reset() {
        return CallError::Reset(error.reason().unwrap_or(Reason::INTERNAL_ERROR).into());
    }
    if error.is_reset() && !error.is_library() {
        // This node reset the stream in `SendWindow::shed`.
        return CallError::unknown(
            "call aborted: the instance is not reading the request, and other calls need the connection capacity \
             (calls.stalled_connections_max)",
        );
    }
    CallError::unknown(format!("the connection to the instance failed before the response was complete: {error}"))
}
