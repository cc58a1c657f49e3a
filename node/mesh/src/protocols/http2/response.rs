//! Validates an instance's gRPC response. An invalid status or malformed metadata could break more at the client than this
//! call.
//!
//! A response that fails after part of its body ends with an error status in its trailers. A reset would overtake buffered
//! data, which the client would then never receive.
//!
//! Source: the gRPC over HTTP/2 specification, "Responses", "Custom-Metadata" and "Errors".

use h2::Reason;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use weft_api::status;
use weft_net::http2::headers::list_bytes;

use prometheus_client::metrics::counter::Counter;
use tonic::{Code, Status};

use super::body::H2Source;
use super::pool::Http2Pool;
use crate::call::body::{BodyPart, BodySource};
use crate::call::failure::CallError;

const STATUS: HeaderName = HeaderName::from_static("grpc-status");
/// The name suffix of binary metadata.
const BINARY: &str = "-bin";
/// The highest gRPC status code.
const STATUS_MAX: u8 = 16;
/// Maximum bytes of an invalid value to include in an error message.
const SHOWN_BYTES_MAX: usize = 64;

/// The body of an instance's response, checked to end with a `grpc-status` in its trailers.
pub(super) struct CheckedResponse {
    body: H2Source,
    header_bytes_max: u64,
    /// Whether the response is gRPC, and so must end with a status.
    wants_status: bool,
    /// Whether the data has ended the stream without trailers.
    short: bool,
    /// Whether part of the body has been forwarded.
    begun: bool,
    /// Counts responses that fail after part of their body was forwarded.
    broken: Counter,
}

impl CheckedResponse {
    /// Validates the response headers `head` and wraps the body. `end` means that there is no body. The headers and the
    /// trailers are each limited to `header_bytes_max` (`calls.header_bytes_max`).
    ///
    /// # Errors
    /// Fails if the headers are too large or are not valid gRPC.
    pub(super) fn new(
        head: &Response<()>,
        body: H2Source,
        end: bool,
        header_bytes_max: u64,
        broken: Counter,
    ) -> Result<CheckedResponse, CallError> {
        let headers = head.headers();
        check_size("metadata", headers, header_bytes_max)?;
        check(headers)?;
        let content_type = headers.get(CONTENT_TYPE).map_or(&b""[..], |value| value.as_bytes());
        let wants_status = head.status() == StatusCode::OK && content_type.starts_with(b"application/grpc");
        if end && wants_status && !headers.contains_key(STATUS) {
            return Err(no_status());
        }
        Ok(CheckedResponse { body, header_bytes_max, wants_status, short: false, begun: false, broken })
    }

    /// Returns the next part after validating it.
    async fn checked(&mut self) -> Result<BodyPart<Http2Pool>, CallError> {
        if self.short {
            return Err(no_status());
        }
        match self.body.next().await? {
            BodyPart::Data(data, true) if self.wants_status => {
                self.short = true;
                Ok(BodyPart::Data(data, false))
            }
            BodyPart::Trailers(trailers) => {
                check_size("trailers", &trailers, self.header_bytes_max)?;
                check(&trailers)?;
                match self.wants_status && !trailers.contains_key(STATUS) {
                    true => Err(no_status()),
                    false => Ok(BodyPart::Trailers(trailers)),
                }
            }
            BodyPart::End if self.wants_status => Err(no_status()),
            part => Ok(part),
        }
    }
}

impl BodySource<Http2Pool> for CheckedResponse {
    async fn next(&mut self) -> Result<BodyPart<Http2Pool>, CallError> {
        match self.checked().await {
            Err(failure) if self.begun && self.wants_status => {
                self.broken.inc();
                Ok(BodyPart::Trailers(trailers(failure)))
            }
            part => {
                self.begun |= matches!(part, Ok(BodyPart::Data(..)));
                part
            }
        }
    }

    fn release(&mut self, bytes: usize) {
        self.body.release(bytes);
    }

    fn read_ahead(&mut self) -> impl Future<Output = CallError> + Send {
        self.body.read_ahead()
    }
}

/// Returns the trailers that end a failed response.
fn trailers(failure: CallError) -> HeaderMap {
    let status = match failure {
        CallError::Failed(failed) => status(failed.error),
        CallError::Reset(code) => {
            let reason = Reason::from(code);
            Status::new(
                code_of(reason),
                format!("the instance reset the call before the response was complete: {reason}"),
            )
        }
        CallError::Gone => Status::new(Code::Internal, "the instance's response is incomplete"),
    };
    let mut trailers = HeaderMap::new();
    // This fails only for an invalid header value, and the message is percent-encoded.
    let _ = status.add_header(&mut trailers);
    trailers
}

/// Returns the status to which gRPC clients map a reset.
fn code_of(reason: Reason) -> Code {
    match reason {
        Reason::REFUSED_STREAM => Code::Unavailable,
        Reason::CANCEL => Code::Cancelled,
        Reason::ENHANCE_YOUR_CALM => Code::ResourceExhausted,
        Reason::INADEQUATE_SECURITY => Code::PermissionDenied,
        _ => Code::Internal,
    }
}

fn no_status() -> CallError {
    CallError::unknown("the instance ended its response without a grpc-status")
}

/// Rejects headers that exceed `calls.header_bytes_max`.
fn check_size(kind: &str, headers: &HeaderMap, bytes_max: u64) -> Result<(), CallError> {
    let bytes = list_bytes(headers);
    if bytes as u64 <= bytes_max {
        return Ok(());
    }
    let message =
        format!("the instance responded with {kind} of {bytes} bytes, more than calls.header_bytes_max ({bytes_max})");
    Err(CallError::over("calls.header_bytes_max", bytes_max, message))
}

/// Checks `grpc-status` and binary metadata in response headers or trailers.
fn check(headers: &HeaderMap) -> Result<(), CallError> {
    let mut statuses = 0;
    for (name, value) in headers {
        let is_status = name == STATUS;
        statuses += usize::from(is_status);
        let rule = match is_status {
            true if statuses > 1 => "only one is allowed",
            true if !is_status_code(value.as_bytes()) => "use a number from 0 to 16",
            false if name.as_str().ends_with(BINARY) && !is_base64(value.as_bytes()) => "the value must be base64",
            _ => continue,
        };
        return Err(CallError::unknown(format!("the instance responded with {name} {}: {rule}", shown(value))));
    }
    Ok(())
}

fn shown(value: &HeaderValue) -> String {
    let bytes = value.as_bytes();
    format!("{:?}", String::from_utf8_lossy(&bytes[..bytes.len().min(SHOWN_BYTES_MAX)]))
}

fn is_status_code(value: &[u8]) -> bool {
    match value {
        [digit] => digit.is_ascii_digit(),
        [b'1', digit] => digit.is_ascii_digit() && 10 + (digit - b'0') <= STATUS_MAX,
        _ => false,
    }
}

/// Accepts values with or without padding, and comma-separated lists of them.
fn is_base64(value: &[u8]) -> bool {
    let plain = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/');
    value.split(|byte| *byte == b',').all(|part| {
        let part = part.trim_ascii();
        let padding = part.iter().rev().take_while(|byte| **byte == b'=').count();
        let digits = &part[..part.len() - padding];
        let whole = part.len() % 4 == 0;
        digits.iter().all(plain) && digits.len() % 4 != 1 && (padding == 0 || (padding <= 2 && whole))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_grpc_status_and_binary_metadata() {
        for status in ["0", "7", "10", "16"] {
            assert_eq!(checked("grpc-status", status.as_bytes()), Ok(()), "{status}");
        }
        for status in ["", "17", "-1", "00", "016", "OK", "1 ", "99999999999", "0x1"] {
            assert!(checked("grpc-status", status.as_bytes()).is_err(), "{status}");
        }
        for value in ["", "AAEC", "CAU", "CAU=", "AA==", "AAEC,CAU", "AAEC, CAU=", "+/+/"] {
            assert_eq!(checked("some-bin", value.as_bytes()), Ok(()), "{value}");
        }
        for value in ["A", "AAEC=", "A===", "====", "AA-_", "hällo", "AA=A", "AAAAA"] {
            assert!(checked("some-bin", value.as_bytes()).is_err(), "{value}");
        }
        assert_eq!(checked("some", b"\xff\xfe"), Ok(()), "not valid gRPC, but harmless to clients");
        let mut two = HeaderMap::new();
        two.append(STATUS, HeaderValue::from_static("0"));
        two.append(STATUS, HeaderValue::from_static("0"));
        assert!(check(&two).is_err());
    }

    fn checked(name: &'static str, value: &[u8]) -> Result<(), CallError> {
        let value = HeaderValue::from_bytes(value).expect("a header's value");
        check(&HeaderMap::from_iter([(HeaderName::from_static(name), value)]))
    }
}
