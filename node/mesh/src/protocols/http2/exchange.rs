//! One gRPC call to an instance, and its result.

use std::pin::pin;
use std::sync::Arc;

use http::Response;
use tokio::time::Instant;
use weft_net::http2::SendBody;
use weft_proto::v1::ErrorCode;

use super::body::H2Source;
use super::pool::{Http2Pool, Lease};
use super::response::CheckedResponse;
use super::{failure, request};
use crate::call::body::{BodySource, CallClient, ReplayableRequest, send_request_body};
use crate::call::failure::CallError;
use crate::call::relay::{relay, while_connected};
use crate::call::trusted::TrustedHeaders;

/// Sends a call to the instance over any connection with capacity.
pub(super) async fn send(
    pool: &Arc<Http2Pool>,
    request: &mut ReplayableRequest<'_, Http2Pool, impl BodySource<Http2Pool>>,
    trusted: TrustedHeaders<'_>,
    client: &mut impl CallClient<Http2Pool>,
) -> Result<(), CallError> {
    let mut lease = while_connected(client, pin!(pool.lease())).await??;
    let ended = send_over(&mut lease, request, trusted, client).await;
    match ended {
        Err(CallError::Failed(failed)) if !failed.not_sent && !client.is_answered() && lease.is_unwritten() => {
            lease.close();
            Err(CallError::refused(ErrorCode::Unreachable, failed.error.message))
        }
        Err(CallError::Failed(failed)) if failed.is_stale() => {
            lease.close();
            Err(CallError::Failed(failed))
        }
        ended => ended,
    }
}

/// Sends the call over a leased connection and relays its response.
async fn send_over(
    lease: &mut Lease,
    request: &mut ReplayableRequest<'_, Http2Pool, impl BodySource<Http2Pool>>,
    trusted: TrustedHeaders<'_>,
    client: &mut impl CallClient<Http2Pool>,
) -> Result<(), CallError> {
    let mut head = request::to_instance(request.head(), request.time_left(Instant::now())?, lease.endpoint());
    trusted.write_http(head.headers_mut());
    lease.check_headers(&head)?;
    request.start_timer();
    let ended = request.is_empty();
    let (response, stream) = lease.sender().send_request(head, ended).map_err(not_taken)?;
    let unread = lease.unread().clone();
    let header_bytes_max = lease.header_bytes_max();
    let broken = lease.broken();
    // The lease owns the stream, so that it can pace the reset if the call is cancelled.
    let window = lease.window();
    let target = lease.hold(if ended { SendBody::ended(stream) } else { SendBody::sharing(stream, window) });
    let begin = async {
        let (head, body) = response.await.map_err(failure::of_instance)?.into_parts();
        let head = Response::from_parts(head, ());
        let body = H2Source::new(body, &unread, failure::of_response);
        let end = body.is_ended();
        let checked = CheckedResponse::new(&head, body, end, header_bytes_max, broken)?;
        Ok((head, checked, end))
    };
    let relayed = relay(pin!(send_request_body(request, target, ended)), pin!(begin), client).await;
    if matches!(relayed, Ok(()) | Err(CallError::Reset(_))) {
        lease.complete();
    }
    relayed
}

/// Converts an error from opening the stream, when no byte has been sent.
fn not_taken(error: h2::Error) -> CallError {
    if error.is_io() || error.is_go_away() {
        return CallError::refused(
            ErrorCode::Unreachable,
            format!("the connection to the instance was closed: {error}"),
        );
    }
    CallError::refused(ErrorCode::Internal, format!("the call cannot be forwarded: {error}"))
}
