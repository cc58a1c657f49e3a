//! Dispatches calls from other nodes to the proxy for their protocol.

use bytes::Bytes;
use prost::Message;
use weft_cluster_base::ids::NodeId;
use weft_host::BoxFuture;
use weft_link::{LinkStream, Parts};
use weft_mesh::{CallProxy, Http1Pool, Http2Pool, ThriftPool};
use weft_proto::internal::v1::{CallHead, CallOpen, CallProtocol, call_open};

use super::unreadable;

/// Who carries calls, by their protocol.
#[derive(Clone)]
pub(crate) struct CallProxies {
    /// gRPC.
    pub grpc: CallProxy<Http2Pool>,
    /// Thrift.
    pub thrift: CallProxy<ThriftPool>,
    /// HTTP.
    pub http: CallProxy<Http1Pool>,
}

impl CallProxies {
    /// A request of the call lane: a whole call.
    pub(super) fn request(&self, from: NodeId, body: Bytes) -> BoxFuture<'static, Result<Parts, String>> {
        let head = CallHead::decode(body).map_err(|error| unreadable("call", &error));
        match head.and_then(|head| Ok((protocol(&head)?, head))) {
            Ok((CallProtocol::Unspecified, head)) => self.grpc.serve_whole(from, head),
            Ok((CallProtocol::Thrift, head)) => self.thrift.serve_whole(from, head),
            Ok((CallProtocol::Http, head)) => self.http.serve_whole(from, head),
            Err(reason) => Box::pin(std::future::ready(Err(reason))),
        }
    }

    /// A stream of the call lane, whose first frame is `first`: a call, or what follows of one.
    pub(super) async fn stream(&self, from: NodeId, first: Bytes, stream: LinkStream) {
        let open = CallOpen::decode(first).map_err(|error| unreadable("call's first frame", &error));
        let opened = open.and_then(|open| match open.open.ok_or("a call's first frame is empty")? {
            call_open::Open::Head(head) => Ok((protocol(&head)?, Ok(head))),
            call_open::Open::Continued(id) => Ok((CallProtocol::Unspecified, Err(id))),
        });
        match opened {
            Ok((CallProtocol::Unspecified, Ok(head))) => self.grpc.serve_stream(head, stream).await,
            Ok((CallProtocol::Thrift, Ok(head))) => self.thrift.serve_stream(head, stream).await,
            Ok((CallProtocol::Http, Ok(head))) => self.http.serve_stream(head, stream).await,
            // Calls of all protocols wait in one place.
            Ok((_, Err(id))) => self.grpc.go_on(from, id, stream),
            Err(reason) => tracing::warn!(%from, reason, "a peer violated the call protocol"),
        }
    }
}

/// What a call is carried in. A newer node may know more.
fn protocol(head: &CallHead) -> Result<CallProtocol, String> {
    CallProtocol::try_from(head.protocol)
        .map_err(|_| format!("this node does not support calls of protocol {}", head.protocol))
}
