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
use weft_net::http2::headers::CONNECTION_HEADERS;

use super::Node;

/// Headers that apply to the HTTP request itself. All others, except hop-by-hop headers, become gRPC metadata.
const HTTP_ONLY_HEADERS: [HeaderName; 9] = [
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

/// The metadata and caller that an HTTP request passes to its gRPC call.
pub(super) struct CallContext {
    /// The request headers that become metadata.
    pub(super) headers: HeaderMap,
    /// Holds the `Caller`, if the request has one.
    extensions: Extensions,
}

impl CallContext {
    pub(super) fn from_request(request: &Request) -> CallContext {
        let passes = |name: &HeaderName| !HTTP_ONLY_HEADERS.contains(name) && !CONNECTION_HEADERS.contains(name);
        let headers = request.headers().iter().filter(|(name, _)| passes(name));
        let headers = headers.map(|(name, value)| (name.clone(), value.clone())).collect();
        let mut extensions = Extensions::new();
        if let Some(caller) = request.extensions().get::<Caller>() {
            extensions.insert(caller.clone());
        }
        CallContext { headers, extensions }
    }

    /// Returns the caller, which is anonymous by default.
    pub(super) fn caller(&self) -> Caller {
        self.extensions.get().cloned().unwrap_or_else(Caller::anonymous)
    }
}

/// Calls `method` with `messages`, and returns the stream of responses.
///
/// # Errors
/// Returns the call's status if it fails before sending a response.
pub(super) async fn invoke(
    node: &Node,
    method: &MethodDescriptor,
    messages: Vec<DynamicMessage>,
    context: CallContext,
) -> Result<tonic::Response<Streaming<DynamicMessage>>, Status> {
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let path = PathAndQuery::try_from(path).map_err(|error| Status::internal(format!("invalid path: {error}")))?;
    let bytes_max = usize::try_from(node.body_bytes_max).unwrap_or(usize::MAX);
    let mut client = tonic::client::Grpc::new(node.grpc.clone())
        .max_decoding_message_size(bytes_max)
        .max_encoding_message_size(bytes_max);
    client.ready().await?;
    let metadata = MetadataMap::from_headers(context.headers);
    let request = tonic::Request::from_parts(metadata, context.extensions, stream::iter(messages));
    client.streaming(request, path, DynamicCodec::new(method)).await
}
