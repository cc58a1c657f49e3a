//! Error responses for invalid messages and failed calls.

use bytes::Buf;
use tokio_util::sync::CancellationToken;
use weft_api::{over, reason};
use weft_cluster_base::errors::{Thrift, thrift_of};
use weft_mesh::ThriftAnswer;
use weft_proto::v1::{Error, ErrorCode};
use weft_thrift_wire::{self as wire, Envelope, Exception, Head, Header, Http, MessageType, NAME_BYTES_MAX, Transport};

use super::connection::{Served, Then};
use super::metrics::Ending;

/// The longest head of a message.
const HEAD_BYTES_MAX: usize = NAME_BYTES_MAX + 64;
/// An HTTP body is passed over if it has at most so many times the bytes that a message may have.
const PASSED_TIMES_MAX: u64 = 4;

/// A failure as Thrift says it. `node`: the name of this one.
pub(super) fn exception(node: &str, failure: &Error) -> Exception {
    let code = failure.code();
    Exception { kind: thrift_of(code) as i32, message: format!("{}: {} (node {node})", reason(code), failure.message) }
}

/// Says what is wrong with what a client has sent, if it can be said. A frame or an HTTP body that is too large is passed
/// over, and its connection lives; after anything else nobody knows where the next message begins.
pub(super) async fn answer(served: &mut Served<'_>, transport: Transport, wrong: wire::Error) -> Result<Then, Ending> {
    if wrong == wire::Error::Fbthrift {
        let call = served.buffer.split();
        return answer_fbthrift(served, Envelope::Unframed, &call).await;
    }
    served.fault = Some(wrong.to_string());
    let mut left = 0;
    let mut envelope = Envelope::Unframed;
    if transport == Transport::Http {
        let is_large = matches!(wrong, wire::Error::TooLarge { what: "a message", .. });
        let is_modest =
            matches!(wrong, wire::Error::TooLarge { bytes, max, .. } if bytes / PASSED_TIMES_MAX <= max as u64);
        let is_passed = is_large && is_modest && !expects(&served.buffer);
        let Some((http, length)) = is_passed.then(|| Http::begin(&mut served.buffer)).flatten() else {
            return reject_http(served, &wrong).await;
        };
        (left, envelope) = (length, Envelope::Http(http));
    } else if matches!(wrong, wire::Error::TooLarge { what: "a frame", .. }) {
        (left, envelope) = (served.buffer.get_u32() as usize, Envelope::Framed);
    } else if transport != Transport::Unframed {
        // What was wrong has left the buffer with its frame.
        return Err(Ending::Protocol);
    }
    while transport == Transport::Header && envelope == Envelope::Framed {
        match Header::begin(&served.buffer) {
            Ok((header, at)) if at < left => {
                served.buffer.advance(at);
                (left, envelope) = (left - at, Envelope::Header(header));
            }
            Err(wire::Error::Incomplete) => {
                if served.read(&CancellationToken::new()).await? == Then::End {
                    return Ok(Then::End);
                }
            }
            _ => return Err(Ending::Protocol),
        }
    }
    // The head says whom to answer, and in which protocol.
    while left > 0 && matches!(Head::read(&served.buffer), Err(wire::Error::Incomplete)) {
        if served.read(&CancellationToken::new()).await? == Then::End {
            return Ok(Then::End);
        }
    }
    let start = served.buffer[..served.buffer.len().min(HEAD_BYTES_MAX)].to_vec();
    let Ok((head, _)) = Head::read(&start) else {
        return if transport == Transport::Http { reject_http(served, &wrong).await } else { Err(Ending::Protocol) };
    };
    let goes_on = left > 0;
    while left > 0 {
        let passed = left.min(served.buffer.len());
        served.buffer.advance(passed);
        left -= passed;
        if left > 0 && served.read(&CancellationToken::new()).await? == Then::End {
            return Ok(Then::End);
        }
    }
    let failure = match &wrong {
        wire::Error::TooLarge { max, .. } => over(
            ErrorCode::TooLarge,
            "thrift.message_bytes_max",
            *max as u64,
            format!("{wrong} (thrift.message_bytes_max)"),
        ),
        _ => weft_api::error(ErrorCode::InvalidArgument, wrong.to_string()),
    };
    debug_assert_eq!(thrift_of(failure.code()), Thrift::ProtocolError);
    if goes_on {
        served.fault = None;
        let (told, exception) = served.failed(served.service, &head, failure);
        return served.answer(&head, envelope, told, &exception).await;
    }
    let told = ThriftAnswer { kind: MessageType::Exception, info: Vec::new() };
    let exception = exception(&served.frontend.node, &failure).write(head.protocol);
    served.answer(&head, envelope, told, &exception).await?;
    Err(Ending::Protocol)
}

/// Responds with an HTTP error and closes the connection.
async fn reject_http(served: &mut Served<'_>, error: &wire::Error) -> Result<Then, Ending> {
    let is_large = matches!(error, wire::Error::TooLarge { what: "a message" | "an unpacked message", .. });
    let status = if is_large { "413 Content Too Large" } else { "400 Bad Request" };
    let head = format!("HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nConnection: close");
    let text = format!("{error}\n");
    served.write(format!("{head}\r\nContent-Length: {}\r\n\r\n{text}", text.len()).as_bytes()).await?;
    Err(Ending::Protocol)
}

/// Whether the request at the start of `buffer` has the header `Expect`: its client waits for an answer before it sends the body.
fn expects(buffer: &[u8]) -> bool {
    let mut head = buffer.split(|byte| *byte == b'\n').take_while(|line| !line.trim_ascii().is_empty());
    head.any(|line| line.split(|byte| *byte == b':').next().is_some_and(|name| name.eq_ignore_ascii_case(b"expect")))
}

/// Tells a client that speaks the compact protocol of fbthrift what it may speak, in that protocol, and ends its connection.
pub(super) async fn answer_fbthrift(served: &mut Served<'_>, envelope: Envelope, call: &[u8]) -> Result<Then, Ending> {
    served.fault = Some(wire::Error::Fbthrift.to_string());
    let failure = weft_api::error(ErrorCode::InvalidArgument, wire::Error::Fbthrift.to_string());
    if let Some(answer) = Head::refuse_fbthrift(call, &exception(&served.frontend.node, &failure)) {
        served.write(&envelope.into_response(Vec::new()).wrap(answer)).await?;
    }
    Err(Ending::Protocol)
}
