//! Starts and inspects the scrubs of this node and of its peers.

use weft_cluster_base::errors::error;
use weft_cluster_base::ids::NodeId;
use weft_host::BoxFuture;
use weft_proto::internal::v1::ScrubRequest;
use weft_proto::internal::v1::control_request::Request;
use weft_proto::internal::v1::control_response::Response;
use weft_proto::v1::{Error, ErrorCode, NodeScrub};

use super::{CONTROL_TIMEOUT, ReplicaManager};

impl ReplicaManager {
    /// Serves a request about this node's scrub.
    pub fn scrub_here(&self, request: ScrubRequest) -> NodeScrub {
        if request.starts {
            tracing::info!(bytes_per_second = request.bytes_per_second, "starting a scrub on request");
            self.context.storage.start_scrub(request.bytes_per_second);
        }
        self.context.storage.scrub_status()
    }

    /// Serves a request about any node's scrub.
    ///
    /// # Errors
    /// `NOT_READY` if the node does not respond.
    pub fn scrub(&self, node: NodeId, request: ScrubRequest) -> BoxFuture<'_, Result<NodeScrub, Error>> {
        Box::pin(async move {
            let context = &self.context;
            if node == context.me {
                return Ok(self.scrub_here(request));
            }
            match context.request(node, Request::Scrub(request), CONTROL_TIMEOUT).await? {
                Response::Scrub(scrub) => Ok(scrub),
                _ => Err(error(ErrorCode::Internal, "cannot decode the peer's response")),
            }
        })
    }
}
