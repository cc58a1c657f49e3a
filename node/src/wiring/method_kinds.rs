//! Gives the mesh the kinds of gRPC methods, from registered descriptors or reflection.

use futures::{StreamExt, stream};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tower::ServiceExt;
use weft_api::reflection::GrpcChannel;
use weft_cluster_base::caller::Caller;
use weft_cluster_routing::route;
use weft_frontend_http::HttpState;
use weft_mesh::MethodKindQuery;

use super::listeners::REFLECTION_TIMEOUT;

/// The number of concurrent lookups, so that one slow service does not delay the others.
const LOOKUPS_MAX: usize = 16;

/// Responds to queries as the node `caller`, until the node stops.
pub(super) async fn serve(mut queries: mpsc::Receiver<MethodKindQuery>, state: HttpState, caller: Caller) {
    let queries = stream::poll_fn(|cx| queries.poll_recv(cx));
    queries.for_each_concurrent(LOOKUPS_MAX, |query| respond(query, &state, &caller)).await;
}

async fn respond(query: MethodKindQuery, state: &HttpState, caller: &Caller) {
    let found = timeout(REFLECTION_TIMEOUT, is_stream(&query, state, caller)).await;
    // The call may have ended.
    let _ = query.is_stream.send(found == Ok(Some(true)));
}

async fn is_stream(query: &MethodKindQuery, state: &HttpState, caller: &Caller) -> Option<bool> {
    let (service, method) = route::method_of(&query.path)?;
    let mut metadata = MetadataMap::new();
    metadata.insert("weft-namespace", query.namespace.parse().ok()?);
    let node = caller.clone();
    let grpc = GrpcChannel::new(state.grpc.clone().map_request(move |mut request: http::Request<Body>| {
        request.extensions_mut().insert(node.clone());
        request
    }));
    let descriptor = state.descriptors.service(caller, grpc, &query.namespace, service, &metadata).await.ok()?;
    Some(descriptor.methods().any(|it| it.name() == method && it.is_server_streaming()))
}
