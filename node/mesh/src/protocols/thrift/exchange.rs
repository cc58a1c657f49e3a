//! One Thrift call to an instance, and its result.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;
use weft_cluster_base::errors::{error, over};
use weft_net::budget::MemoryGrant;
use weft_net::endpoint::thrift;
use weft_proto::v1::{ErrorCode, ThriftInstance};
use weft_thrift_wire::{Envelope, Error, Message, MessageHeader, MessageType, translate};

use super::connection::{BYTES_MAX, ConnectionUser, MessageBuffer, unreadable};
use super::head::{ThriftRequest, ThriftResponse};
use super::oneway;
use super::pool::{Lease, ThriftPool};
use crate::call::body::{BodyPart, BodySource, CallClient, ReplayableRequest};
use crate::call::failure::CallError;
use crate::call::relay::{relay, while_connected};
use crate::call::trusted::TrustedHeaders;

/// Sends a call to the instance, and its response to `client`.
pub(super) async fn proxy_call(
    pool: &Arc<ThriftPool>,
    request: &mut ReplayableRequest<'_, ThriftPool, impl BodySource<ThriftPool>>,
    trusted: TrustedHeaders<'_>,
    client: &mut impl CallClient<ThriftPool>,
) -> Result<(), CallError> {
    // Get the connection first: until the arguments are read from their source, the call can be retried elsewhere
    // whatever their size.
    let head = request.head();
    let user = match head.client {
        Some(client) => ConnectionUser::Client(client.connection()),
        None => ConnectionUser::Principal(trusted.caller.principal.clone()),
    };
    let mut lease = while_connected(client, pin!(pool.lease(head, &user))).await??;
    let now = Instant::now();
    let deadline = request.time_left(now)?.and_then(|left| now.checked_add(left));
    request.start_timer();
    let arguments = while_connected(client, pin!(gather(pool, request))).await??;
    let seqid = lease.connection.next_seqid();
    let message = message(pool, &lease.connection.format, head, trusted, &arguments, seqid)?;
    drop(arguments);
    let begin = async {
        let probe = pool.idle.probe();
        lease.connection.send(&message).await?;
        drop(message);
        if !head.is_oneway {
            let (answer, result) = receive(pool, lease, head, seqid).await?;
            probe.passed();
            return Ok((answer, result, false));
        }
        probe.passed();
        if trusted.is_serial() {
            Box::pin(oneway::finish_serial(pool, lease)).await?;
        } else {
            Box::pin(oneway::finish(pool, lease, user, deadline)).await;
        }
        Ok((ThriftResponse { kind: MessageType::Oneway, info: Vec::new() }, ResultBody(None), true))
    };
    let up = request.read_ahead();
    let relayed = relay(pin!(up), pin!(begin), client).await;
    if let Err(CallError::Failed(failed)) = &relayed
        && !failed.not_sent
        // Hitting one of this node's limits is not the instance's fault.
        && failed.error.limit.is_empty()
    {
        pool.failed(&format!("{}: {}", pool.endpoint, failed.error.message));
    }
    relayed
}

/// Reads the complete arguments.
async fn gather(
    pool: &ThriftPool,
    request: &mut ReplayableRequest<'_, ThriftPool, impl BodySource<ThriftPool>>,
) -> Result<Bytes, CallError> {
    let mut arguments = MessageBuffer::new(pool.unread());
    loop {
        let (data, end) = match request.next().await? {
            BodyPart::Data(data, end) => (data, end),
            BodyPart::Trailers(_) | BodyPart::End => (Bytes::new(), true),
        };
        let bytes = data.len();
        if bytes > 0 && !arguments.push(data) {
            return Err(error(ErrorCode::Overloaded, "buffered call data has reached calls.unread_bytes_max").into());
        }
        request.release(bytes);
        if end {
            return Ok(arguments.join());
        }
    }
}

/// Encodes the call in the instance's format.
///
/// # Errors
/// The arguments cannot be translated to the instance's protocol.
pub(super) fn message(
    pool: &ThriftPool,
    format: &ThriftInstance,
    request: &ThriftRequest,
    trusted: TrustedHeaders<'_>,
    arguments: &Bytes,
    seqid: i32,
) -> Result<Vec<u8>, CallError> {
    let from = request.protocol;
    let to = thrift::protocol(format);
    let arguments = translate(from, to, arguments, pool.limits()).map_err(|reason| {
        let message =
            format!("the arguments cannot be converted for {}, which uses {}: {reason}", pool.endpoint, to.name());
        match reason {
            Error::TooLarge { max, .. } => {
                over(ErrorCode::TooLarge, BYTES_MAX, max as u64, format!("{message} ({BYTES_MAX})"))
            }
            _ => error(ErrorCode::InvalidArgument, message),
        }
    })?;
    let name = thrift::method(format, request.service(), request.method());
    let kind = if request.is_oneway { MessageType::Oneway } else { MessageType::Call };
    let message = MessageHeader { protocol: to, kind, name: &name, seqid }.join(&arguments);
    let rewritten = trusted.rewrite_thrift(&request.info);
    Ok(thrift::wrap(format, &pool.endpoint.address, message, seqid, rewritten.as_ref().unwrap_or(&request.info)))
}

/// Reads the response, checks that it belongs to this call, and translates it to the client's protocol.
async fn receive(
    pool: &ThriftPool,
    mut lease: Lease,
    request: &ThriftRequest,
    seqid: i32,
) -> Result<(ThriftResponse, ResultBody), CallError> {
    let (Message { payload, envelope }, grant) = lease.connection.receive(pool.unread()).await?;
    match &envelope {
        Envelope::Http(http) if !(200..300).contains(&http.status) => {
            return Err(CallError::unknown(format!("the instance responded with HTTP status {}", http.status)));
        }
        Envelope::Http(_) if payload.is_empty() => {
            return Err(CallError::unknown(format!("the instance's response is empty; {}", request.oneway_hint())));
        }
        _ => {}
    }
    let (head, result) = MessageHeader::split(&payload).map_err(unreadable)?;
    check(&head, request, seqid)?;
    let result = translate(head.protocol, request.protocol, &result, pool.limits()).map_err(unreadable)?;
    let info = envelope.headers();
    lease.release(&envelope);
    Ok((ThriftResponse { kind: head.kind, info }, ResultBody(Some((result, grant)))))
}

/// Checks that a response belongs to this call. Some servers omit the method name from an exception.
fn check(head: &MessageHeader<'_>, request: &ThriftRequest, seqid: i32) -> Result<(), CallError> {
    let name = head.name.rsplit(':').next().unwrap_or_default();
    let is_nameless = head.kind == MessageType::Exception && name.is_empty();
    let mismatch = match head.kind {
        MessageType::Call | MessageType::Oneway => "with a call",
        _ if is_nameless => return Ok(()),
        _ if name != request.method() => "to another method",
        _ if head.seqid != seqid => "to another call",
        _ => return Ok(()),
    };
    Err(CallError::unknown(format!("the instance responded {mismatch}: {:?} with seqid {}", head.name, head.seqid)))
}

/// A complete result struct, with its memory grant.
struct ResultBody(Option<(Bytes, MemoryGrant)>);

impl BodySource<ThriftPool> for ResultBody {
    async fn next(&mut self) -> Result<BodyPart<ThriftPool>, CallError> {
        Ok(self.0.as_ref().map_or(BodyPart::End, |(result, _)| BodyPart::Data(result.clone(), true)))
    }

    fn release(&mut self, _bytes: usize) {
        self.0 = None;
    }
}
