//! The client side of an in-process call, which uses HTTP bodies instead of HTTP/2 streams.

use http::{HeaderMap, Request, Response};
use tonic::Status;
use tonic::body::Body;
use weft_cluster_base::caller::Caller;
use weft_mesh::{BodyPart, BodySink, CallClient, CallError, Http2Pool, HttpBodySource, HttpResponseSink};

use super::GrpcProxy;

/// Makes the call; the body that is returned drives it on as it is read.
pub(super) async fn answer(proxy: GrpcProxy, request: Request<Body>, caller: Caller) -> Response<Body> {
    let (head, body) = request.into_parts();
    let work = |mut client: HttpResponseSink| async move {
        // Who makes a body that breaks gives the call up.
        let body = HttpBodySource::new(body, |_| CallError::Gone);
        match proxy.carry(Request::from_parts(head, ()), caller, body, &mut client).await {
            Ok(()) | Err(CallError::Gone) => Ok(()),
            Err(CallError::Reset(code)) => {
                fail(&mut client, &Status::from_error(Box::new(h2::Error::from(h2::Reason::from(code))))).await
            }
            Err(CallError::Failed(failed)) => fail(&mut client, &weft_api::status(failed.error)).await,
        }
    };
    match weft_mesh::answer(work).await {
        Ok(answer) => answer.map(Body::new),
        Err(_) => Status::internal("the call ended without a response").into_http(),
    }
}

/// Ends the call with a status: as an answer without a body, or as the trailers of one that has begun.
async fn fail(client: &mut HttpResponseSink, status: &Status) -> Result<(), CallError> {
    if !CallClient::<Http2Pool>::is_answered(client) {
        return CallClient::<Http2Pool>::head(client, status.clone().into_http(), true).await;
    }
    let mut trailers = HeaderMap::new();
    // Refused only if the message is no header value, and it is percent-encoded.
    let _ = status.add_header(&mut trailers);
    BodySink::<Http2Pool>::put(client, BodyPart::Trailers(trailers)).await
}
