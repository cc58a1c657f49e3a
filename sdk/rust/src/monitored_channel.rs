//! The channel of long-lived streams.

use std::task::{Context, Poll};

use futures::future::BoxFuture;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::transport;
use tower::Service;

use crate::token::Channel;
use crate::transport::MonitoredBody;

/// A channel whose responses fail if they go silent. Its requests must enable heartbeats.
pub(crate) struct MonitoredChannel(pub(crate) Channel);

impl Service<Request<Body>> for MonitoredChannel {
    type Response = Response<MonitoredBody>;
    type Error = transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let keep_alive = self.0.liveness.keep_alive;
        let responding = self.0.call(request);
        Box::pin(async move { Ok(responding.await?.map(|body| MonitoredBody::new(body, keep_alive))) })
    }
}
