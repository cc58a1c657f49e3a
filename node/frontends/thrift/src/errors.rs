//! Error responses for invalid messages and failed calls.

use bytes::Buf;
use weft_api::{over, reason};
use weft_cluster_base::errors::{Thrift, thrift_of};
use weft_mesh::{CallError, ThriftResponse};
use weft_proto::v1::{Error, ErrorCode};
use weft_thrift_wire::{
    self as wire, Envelope, Exception, Header, Http, MessageHeader, MessageType, NAME_BYTES_MAX, Transport,
};

use super::connection::{NextStep, ThriftConnection};
use super::metrics::CloseReason;

/// The maximum size of a message's head.
const HEAD_BYTES_MAX: usize = NAME_BYTES_MAX + 64;
/// An oversized HTTP body is skipped only if it is at most about this many times the message size limit.
const SKIP_FACTOR_MAX: u64 = 4;

/// Converts an error to a Thrift exception that names this `node`.
pub(super) fn exception(node: &str, failure: &Error) -> Exception {
    let code = failure.code();
    Exception { kind: thrift_of(code) as i32, message: format!("{}: {} (node {node})", reason(code), failure.message) }
}

/// Returns the error to report for a call that has no response.
pub(super) fn of_call(failure: CallError) -> Error {
    match failure {
        CallError::Failed(failed) => failed.error,
        CallError::Reset(_) | CallError::Gone => weft_api::error(ErrorCode::Internal, "the call was interrupted"),
    }
}

/// Reports an invalid message to the client, if its head can be parsed.
///
/// An oversized frame or HTTP body is skipped, and the connection stays open. Any other error closes it, because the
/// start of the next message is unknown.
pub(super) async fn reject_message(
    connection: &mut ThriftConnection<'_>,
    transport: Transport,
    error: wire::Error,
) -> Result<NextStep, CloseReason> {
    if error == wire::Error::Fbthrift {
        let call = connection.buffer.split();
        return reject_fbthrift(connection, Envelope::Unframed, &call).await;
    }
    connection.fault = Some(error.to_string());
    let mut remaining = 0;
    let mut envelope = Envelope::Unframed;
    if transport == Transport::Http {
        let is_large = matches!(error, wire::Error::TooLarge { what: "a message", .. });
        let is_small_enough =
            matches!(error, wire::Error::TooLarge { bytes, max, .. } if bytes / SKIP_FACTOR_MAX <= max as u64);
        let can_skip = is_large && is_small_enough && !has_expect_header(&connection.buffer);
        let Some((http, length)) = can_skip.then(|| Http::begin(&mut connection.buffer)).flatten() else {
            return reject_http(connection, &error).await;
        };
        (remaining, envelope) = (length, Envelope::Http(http));
    } else if matches!(error, wire::Error::TooLarge { what: "a frame", .. }) {
        (remaining, envelope) = (connection.buffer.get_u32() as usize, Envelope::Framed);
    } else if transport != Transport::Unframed {
        // The invalid frame has already been consumed, so there is no head to respond to.
        return Err(CloseReason::Protocol);
    }
    while transport == Transport::Header && envelope == Envelope::Framed {
        match Header::begin(&connection.buffer) {
            Ok((header, at)) if at < remaining => {
                connection.buffer.advance(at);
                (remaining, envelope) = (remaining - at, Envelope::Header(header));
            }
            Err(wire::Error::Incomplete) => {
                if connection.read().await? == NextStep::Close {
                    return Ok(NextStep::Close);
                }
            }
            _ => return Err(CloseReason::Protocol),
        }
    }
    // The response needs the head's method name, sequence ID and protocol.
    while remaining > 0 && matches!(MessageHeader::read(&connection.buffer), Err(wire::Error::Incomplete)) {
        if connection.read().await? == NextStep::Close {
            return Ok(NextStep::Close);
        }
    }
    let start = connection.buffer[..connection.buffer.len().min(HEAD_BYTES_MAX)].to_vec();
    let Ok((head, _)) = MessageHeader::read(&start) else {
        return if transport == Transport::Http {
            reject_http(connection, &error).await
        } else {
            Err(CloseReason::Protocol)
        };
    };
    // Skipping would expand a thousand times the bytes that the client has sent.
    let is_recoverable = remaining > 0 && connection.zlib.is_none();
    while is_recoverable && remaining > 0 {
        let skipped = remaining.min(connection.buffer.len());
        connection.buffer.advance(skipped);
        remaining -= skipped;
        if remaining > 0 && connection.read().await? == NextStep::Close {
            return Ok(NextStep::Close);
        }
    }
    let failure = match &error {
        wire::Error::TooLarge { max, .. } => over(
            ErrorCode::TooLarge,
            "thrift.message_bytes_max",
            *max as u64,
            format!("{error} (thrift.message_bytes_max)"),
        ),
        _ => weft_api::error(ErrorCode::InvalidArgument, error.to_string()),
    };
    debug_assert_eq!(thrift_of(failure.code()), Thrift::ProtocolError);
    if is_recoverable {
        connection.fault = None;
        let (response, exception) =
            connection.frontend.report_failure(connection.remote, connection.service, &head, failure);
        return connection.respond(&head, envelope, response, &exception).await;
    }
    let response = ThriftResponse { kind: MessageType::Exception, info: Vec::new() };
    let exception = exception(&connection.frontend.node, &failure).write(head.protocol);
    connection.respond(&head, envelope, response, &exception).await?;
    Err(CloseReason::Protocol)
}

/// Responds with an HTTP error and closes the connection.
async fn reject_http(connection: &mut ThriftConnection<'_>, error: &wire::Error) -> Result<NextStep, CloseReason> {
    let is_large = matches!(error, wire::Error::TooLarge { what: "a message" | "an unpacked message", .. });
    let status = if is_large { "413 Content Too Large" } else { "400 Bad Request" };
    let head = format!("HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nConnection: close");
    let text = format!("{error}\n");
    connection.write(format!("{head}\r\nContent-Length: {}\r\n\r\n{text}", text.len()).as_bytes()).await?;
    Err(CloseReason::Protocol)
}

/// Whether the request at the start of `buffer` has an `Expect` header, so that its client waits for a response before
/// sending the body.
fn has_expect_header(buffer: &[u8]) -> bool {
    let mut head = buffer.split(|byte| *byte == b'\n').take_while(|line| !line.trim_ascii().is_empty());
    head.any(|line| line.split(|byte| *byte == b':').next().is_some_and(|name| name.eq_ignore_ascii_case(b"expect")))
}

/// Rejects a call in fbthrift's compact protocol with an exception, in that protocol, that lists the supported ones.
/// Closes the connection.
pub(super) async fn reject_fbthrift(
    connection: &mut ThriftConnection<'_>,
    envelope: Envelope,
    call: &[u8],
) -> Result<NextStep, CloseReason> {
    connection.fault = Some(wire::Error::Fbthrift.to_string());
    let failure = weft_api::error(ErrorCode::InvalidArgument, wire::Error::Fbthrift.to_string());
    if let Some(response) = MessageHeader::refuse_fbthrift(call, &exception(&connection.frontend.node, &failure)) {
        connection.write(&envelope.into_response(Vec::new()).wrap(response)).await?;
    }
    Err(CloseReason::Protocol)
}
