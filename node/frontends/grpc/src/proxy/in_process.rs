//! The client side of an in-process call, which uses HTTP bodies instead of HTTP/2 streams.

use http::{HeaderMap, Request, Response};
use tonic::Status;
use tonic::body::Body;
use weft_cluster_base::caller::Caller;
use weft_mesh::{BodyPart, BodySink, CallClient, CallError, Http2Pool, HttpBodySource, HttpResponseSink};

use super::GrpcProxy;

/// Starts the call and returns its response. Reading the response body drives the rest of the call.
pub(super) async fn proxy_call(proxy: GrpcProxy, request: Request<Body>, caller: Caller) -> Response<Body> {
    let (head, body) = request.into_parts();
    let work = |mut client: HttpResponseSink| async move {
        // An error in the request body means that the caller has abandoned the call.
        let body = HttpBodySource::new(body, |_| CallError::Gone);
        match proxy.proxy(&mut Request::from_parts(head, ()), caller, body, &mut client).await {
            Ok(()) | Err(CallError::Gone) => Ok(()),
            Err(CallError::Reset(code)) => {
                fail(&mut client, &Status::from_error(Box::new(h2::Error::from(h2::Reason::from(code))))).await
            }
            Err(CallError::Failed(failed)) => fail(&mut client, &weft_api::status(failed.error)).await,
        }
    };
    match weft_mesh::start_response(work).await {
        Ok(response) => response.map(Body::new),
        Err(_) => Status::internal("the call ended without a response").into_http(),
    }
}

/// Ends the call with `status`: as a trailers-only response, or as trailers if the headers have been sent.
async fn fail(client: &mut HttpResponseSink, status: &Status) -> Result<(), CallError> {
    if !CallClient::<Http2Pool>::is_answered(client) {
        return CallClient::<Http2Pool>::head(client, status.clone().into_http(), true).await;
    }
    let mut trailers = HeaderMap::new();
    // This fails only if the message is not a valid header value, which percent-encoding rules out.
    let _ = status.add_header(&mut trailers);
    BodySink::<Http2Pool>::put(client, BodyPart::Trailers(trailers)).await
}
