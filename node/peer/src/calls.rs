//! Dispatches calls from other nodes to the proxy for their protocol.

use bytes::Bytes;
use prost::Message;
use weft_cluster_base::ids::NodeId;
use weft_host::BoxFuture;
use weft_link::{FrameParts, LinkStream};
use weft_mesh::{CallProxy, Http1Pool, Http2Pool, ThriftPool};
use weft_proto::internal::v1::{CallHead, CallOpen, CallProtocol, call_open};

use super::unreadable;

/// The call proxy of each protocol.
#[derive(Clone)]
pub struct CallProxies {
    pub grpc: CallProxy<Http2Pool>,
    pub thrift: CallProxy<ThriftPool>,
    pub http: CallProxy<Http1Pool>,
}

impl CallProxies {
    /// Serves a small call that arrives complete in one request on the call lane.
    pub(super) fn request(&self, from: NodeId, body: Bytes) -> BoxFuture<'static, Result<FrameParts, String>> {
        let head = CallHead::decode(body).map_err(|error| unreadable("call", &error));
        match head.and_then(|head| Ok((protocol(&head)?, head))) {
            Ok((CallProtocol::Unspecified, head)) => self.grpc.serve_whole(from, head),
            Ok((CallProtocol::Thrift, head)) => self.thrift.serve_whole(from, head),
            Ok((CallProtocol::Http, head)) => self.http.serve_whole(from, head),
            Err(reason) => Box::pin(std::future::ready(Err(reason))),
        }
    }

    /// Serves a stream on the call lane. Its first frame, `first`, either opens a call or continues an earlier one.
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
            // The proxies share one table of calls that await a continuation, so any of them can resume the call.
            Ok((_, Err(id))) => self.grpc.attach_response_stream(from, id, stream),
            Err(reason) => tracing::warn!(%from, reason, "a peer violated the call protocol"),
        }
    }
}

/// Returns the call's protocol. Fails for a protocol that only a newer node supports.
fn protocol(head: &CallHead) -> Result<CallProtocol, String> {
    CallProtocol::try_from(head.protocol)
        .map_err(|_| format!("this node does not support calls of protocol {}", head.protocol))
}
