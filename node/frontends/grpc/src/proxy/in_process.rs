//! Calls that come from within this node: their ends are HTTP bodies, not streams of a connection.

use weft_cluster::caller::Caller;
use weft_mesh::{Client, Failure, Given, Http2, Part, Taker, Target};
use http::{HeaderMap, Request, Response};
use tonic::Status;
use tonic::body::Body;

use super::Proxy;

/// Makes the call; the body that is returned drives it on as it is read.
pub(super) async fn answer(proxy: Proxy, request: Request<Body>, caller: Caller) -> Response<Body> {
    let (head, body) = request.into_parts();
    let work = |mut client: Taker| async move {
        // Who makes a body that breaks gives the call up.
        let body = Given::new(body, |_| Failure::Gone);
        match proxy.carry(Request::from_parts(head, ()), caller, body, &mut client).await {
            Ok(()) | Err(Failure::Gone) => Ok(()),
            Err(Failure::Reset(code)) => {
                fail(&mut client, &Status::from_error(Box::new(h2::Error::from(h2::Reason::from(code))))).await
            }
            Err(Failure::Failed(failed)) => fail(&mut client, &weft_api::status(failed.error)).await,
        }
    };
    match weft_mesh::answer(work).await {
        Ok(answer) => answer.map(Body::new),
        Err(_) => Status::internal("the call ended without an answer").into_http(),
    }
}

/// Ends the call with a status: as an answer without a body, or as the trailers of one that has begun.
async fn fail(client: &mut Taker, status: &Status) -> Result<(), Failure> {
    if !Client::<Http2>::is_answered(client) {
        return Client::<Http2>::head(client, status.clone().into_http(), true).await;
    }
    let mut trailers = HeaderMap::new();
    // Refused only if the message is no header value, and it is percent-encoded.
    let _ = status.add_header(&mut trailers);
    Target::<Http2>::put(client, Part::Trailers(trailers)).await
}
