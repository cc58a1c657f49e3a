//! Makes one dynamically typed gRPC call on behalf of an HTTP request.

use axum::extract::Request;
use futures::stream;
use http::header::{self, HeaderName};
use http::uri::PathAndQuery;
use http::{Extensions, HeaderMap};
use prost_reflect::{DynamicMessage, MethodDescriptor};
use tonic::metadata::MetadataMap;
use tonic::{Status, Streaming};
use weft_api::reflection::DynamicCodec;
use weft_cluster_base::caller::Caller;
use weft_net::http2::headers::OF_CONNECTION;

use super::Node;

/// Headers that are for this node: metadata has all others but those of the connection.
const OF_NODE: [HeaderName; 9] = [
    header::ACCEPT,
    header::ACCEPT_ENCODING,
    header::CONTENT_ENCODING,
    header::CONTENT_LENGTH,
    header::CONTENT_TYPE,
    header::ORIGIN,
    header::PROXY_AUTHORIZATION,
    header::RANGE,
    header::REFERER,
];

/// What goes with a call.
pub(super) struct Beside {
    /// The request's headers, as far as they are metadata.
    pub(super) headers: HeaderMap,
    /// Who asks is among them.
    extensions: Extensions,
}

impl Beside {
    pub(super) fn of(request: &Request) -> Beside {
        let passes = |name: &HeaderName| !OF_NODE.contains(name) && !OF_CONNECTION.contains(name);
        let headers = request.headers().iter().filter(|(name, _)| passes(name));
        let headers = headers.map(|(name, value)| (name.clone(), value.clone())).collect();
        let mut extensions = Extensions::new();
        if let Some(caller) = request.extensions().get::<Caller>() {
            extensions.insert(caller.clone());
        }
        Beside { headers, extensions }
    }

    /// Who asks.
    pub(super) fn caller(&self) -> Caller {
        self.extensions.get().cloned().unwrap_or_else(Caller::anonymous)
    }
}

/// Calls `method` with these messages.
///
/// # Errors
/// The status that came in place of an answer.
pub(super) async fn invoke(
    node: &Node,
    method: &MethodDescriptor,
    messages: Vec<DynamicMessage>,
    beside: Beside,
) -> Result<Streaming<DynamicMessage>, Status> {
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let path = PathAndQuery::try_from(path).map_err(|error| Status::internal(format!("invalid path: {error}")))?;
    let bytes_max = usize::try_from(node.body_bytes_max).unwrap_or(usize::MAX);
    let mut client = tonic::client::Grpc::new(node.grpc.clone())
        .max_decoding_message_size(bytes_max)
        .max_encoding_message_size(bytes_max);
    client.ready().await?;
    let metadata = MetadataMap::from_headers(beside.headers);
    let request = tonic::Request::from_parts(metadata, beside.extensions, stream::iter(messages));
    Ok(client.streaming(request, path, DynamicCodec::new(method)).await?.into_inner())
}
