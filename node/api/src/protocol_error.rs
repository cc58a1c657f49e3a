//! Converts errors into the error type of a client protocol.

use tonic::Status;
use weft_proto::v1::Error;

/// The error type of a protocol's streams.
pub trait ProtocolError: Send + 'static {
    /// Converts an API error into this protocol's form.
    fn from_api_error(error: Error) -> Self;
}

impl ProtocolError for Error {
    fn from_api_error(error: Error) -> Error {
        error
    }
}

impl ProtocolError for Status {
    fn from_api_error(error: Error) -> Status {
        crate::status(error)
    }
}
