//! A gRPC channel that follows a client from node to node.

use std::task::{Context, Poll};

use futures::future::BoxFuture;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response, StatusCode};
use tower::{BoxError, Service, ServiceExt};

use crate::client::Client;
use crate::connect::is_forbidden;
use crate::error::{Error, was_not_processed};
use crate::transport::PeekedBody;

const NAMESPACE_HEADER: &str = "weft-namespace";
/// How often a call is repeated if no server has accepted it, as when a proxy retires the connection.
const REPEATS_MAX: u32 = 4;

/// A channel for tonic-generated clients that sends each call to the node that a [`Client`] is connected to. Cheap to
/// clone. Created by [`Client::channel`].
///
/// Calls carry the client's token and namespace. During a failover, a new call waits for the next node. A call in
/// flight when its node fails is not retried, because it may have run.
#[derive(Clone)]
pub struct FailoverChannel {
    client: Client,
}

impl Client {
    /// Returns a channel for calling services through Weft, or Weft's own API, with a generated gRPC client.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), tonic::Status> {
    /// use weft_proto::demo::v1::{GreetRequest, greeter_client::GreeterClient};
    ///
    /// let response = GreeterClient::new(client.channel()).greet(GreetRequest { name: "world".into() }).await?;
    /// println!("{}", response.into_inner().greeting);
    /// # Ok(())
    /// # }
    /// ```
    pub fn channel(&self) -> FailoverChannel {
        FailoverChannel { client: self.clone() }
    }
}

impl Service<Request<Body>> for FailoverChannel {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Response<Body>, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let client = self.client.clone();
        Box::pin(async move {
            let namespace = HeaderValue::from_str(client.configured_namespace())?;
            if !namespace.is_empty() {
                request.headers_mut().entry(NAMESPACE_HEADER).or_insert(namespace);
            }
            let (head, body) = request.into_parts();
            let body = PeekedBody::new(body);
            for tries in 0..REPEATS_MAX {
                let Some(copy) = body.try_clone() else { break };
                match send(&client, Request::from_parts(head.clone(), Body::new(copy))).await {
                    Err(error) if was_not_processed(&*error) => tokio::time::sleep(client.backoff(tries)).await,
                    outcome => return outcome,
                }
            }
            send(&client, Request::from_parts(head, Body::new(body))).await
        })
    }
}

async fn send(client: &Client, request: Request<Body>) -> Result<Response<Body>, BoxError> {
    let connection = client.connection(Instant::now() + client.timeout()).await.map_err(|error| {
        let code = if is_forbidden(&error) { tonic::Code::Unauthenticated } else { tonic::Code::Unavailable };
        Status::new(code, error.to_string())
    })?;
    let response = connection.channel.clone().oneshot(request).await?;
    // nginx completes the handshake with an expired certificate, and then responds to every request with 400.
    if response.status() == StatusCode::BAD_REQUEST {
        client.fail_over_on(&connection, &Error::Unreachable("a proxy rejects the connection".into()));
    }
    if response.headers().get("weft-code").is_some_and(|code| code == "NOT_READY") {
        client.fail_over_on(&connection, &Error::Unreachable("the node is not ready".into()));
    }
    Ok(response)
}
