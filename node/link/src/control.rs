//! Typed requests on the control lane.

use std::time::Duration;

use weft_cluster_base::ids::NodeId;
use weft_host::BoxFuture;
use weft_proto::internal::v1::{ControlRequest, ControlResponse, control_request, control_response};

use super::{Lane, LinkError, Links};

impl Links {
    /// Sends a request on the control lane and waits for its response, which may be an error from the peer. Returns
    /// `None` if this version cannot decode the response.
    ///
    /// # Errors
    /// See `request`.
    pub fn control_request(
        &self,
        to: NodeId,
        request: control_request::Request,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Option<control_response::Response>, LinkError>> {
        Box::pin(async move {
            let body = ControlRequest { request: Some(request) }.encode_to_vec();
            let answer = self.request(to, Lane::Control, vec![body.into()], timeout).await?;
            Ok(ControlResponse::decode(answer).ok().and_then(|answer| answer.response))
        })
    }
}
