//! Handlers on HTTP services, which receive a webhook's requests through the mesh.

use bytes::Bytes;
use http::header::HOST;
use http::{HeaderValue, Request, Response};
use http_body_util::Full;
use tokio::time::timeout_at;
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::policy::CallTarget;
use weft_mesh::{CallError, CallProxy, CallSpec, Http1Pool, HttpBodySource, HttpRequest, PendingResponse};
use weft_net::http2::hops;
use weft_proto::internal::v1::SigningKeys;
use weft_proto::v1::HandleResponse;

use super::WebhookClient;
use crate::handlers::call::{Invocation, InvokeError, explain_timeout, from_call_error};

impl WebhookClient {
    /// Posts the invocation's event to an instance of its service, as `caller`. `key` is the event's routing key.
    ///
    /// # Errors
    /// No instance responded, or one returned a failure status.
    pub(in crate::handlers) async fn handle_at_service(
        &self,
        calls: CallProxy<Http1Pool>,
        caller: Caller,
        key: Option<u64>,
        mut invocation: Invocation,
        signing_keys: Option<&SigningKeys>,
    ) -> Result<HandleResponse, InvokeError> {
        let service = invocation.handler.service.clone();
        let mut post = self.post(&invocation, &caller.trace, signing_keys)?;
        if let Some(host) = self.host_of(&invocation.namespace, &service) {
            post.headers_mut().insert(HOST, host);
        }
        let target = CallTarget { service: &service, method: post.method().as_str(), path: post.uri().path() };
        if let Some(deadline) = calls.default_deadline(&invocation.namespace, &target) {
            invocation.deadline = invocation.deadline.min(deadline);
        }

        let response = timeout_at(invocation.deadline, call(calls, caller, key, &invocation, post)).await;
        let response = response.unwrap_or_else(|_| Err(CallError::deadline_exceeded()));
        let response = response.map_err(|failure| {
            let remedy = "raise the service's timeout (a job gets at most 1 hour)";
            explain_timeout(from_call_error(failure, &service), invocation.deadline, remedy)
        })?;
        self.read_response(&service, invocation, response).await
    }

    /// Returns the first host name in a service's routes. Without one, the mesh sends the instance's address, which frameworks
    /// that check the host reject.
    fn host_of(&self, namespace: &str, service: &str) -> Option<HeaderValue> {
        let view = self.registry.view().borrow().clone();
        let routes = view.registry.service(namespace, service)?.http_routes();
        let mut hosts = routes.iter().filter_map(|route| route.strip_prefix("http://")?.split('/').next());
        HeaderValue::from_str(hosts.find(|host| !host.contains('*'))?).ok()
    }
}

/// Sends a request through the mesh, and returns the response once its headers have arrived.
async fn call(
    calls: CallProxy<Http1Pool>,
    caller: Caller,
    key: Option<u64>,
    invocation: &Invocation,
    request: Request<Bytes>,
) -> Result<Response<PendingResponse>, CallError> {
    let (mut head, body) = request.into_parts();
    head.headers.insert(hops::NAME, hops::write(1));
    let head = HttpRequest(Request::from_parts(head, ()));
    let namespace = invocation.namespace.clone();
    let service = invocation.handler.service.clone();
    let deadline = Some(invocation.deadline);

    weft_mesh::start_response(move |mut client| async move {
        // The group's settings decide on retries, so the mesh must not repeat a call that may have run.
        let call = CallSpec {
            caller,
            client: "",
            namespace: &namespace,
            service: &service,
            method: head.0.method().as_str(),
            deadline,
            idempotent: false,
            once: true,
            key,
            hops: 0,
        };
        let body = HttpBodySource::new(Full::new(body), |never| match never {});
        Box::pin(calls.proxy(&call, &head, body, &mut client)).await
    })
    .await
}
