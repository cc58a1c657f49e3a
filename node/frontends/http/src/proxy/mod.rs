//! The proxy for users' HTTP services.

mod head;
#[cfg(test)]
mod tests;
mod upgrade;

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, HeaderName, Method, StatusCode, Uri};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tower::{Service, ServiceExt};
use weft_api::{Problem, error};
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::registry::names;
use weft_host::{BoxFuture, Tasks};
use weft_mesh::{CallError, CallProxy, CallSpec, HTTP_TIMEOUT, Http1Pool, HttpBodySource, HttpResponseSink, HttpRoute};
use weft_net::http1::InterimResponses;
use weft_net::http2::hops;
use weft_proto::v1::{Error, ErrorCode};

/// What the client calls itself.
const CALLER: HeaderName = HeaderName::from_static("weft-caller");
use super::body::broken as broken_body;

/// "true": the request may run more than once, whatever its method is.
const IDEMPOTENT: HeaderName = HeaderName::from_static("weft-idempotent");

/// The proxy for HTTP services.
pub(super) struct Proxy {
    pub(super) calls: CallProxy<Http1Pool>,
    /// Where WebSockets run.
    pub(super) tasks: Tasks,
}

impl Proxy {
    /// Brings requests that a service takes there, and all others to `routes`.
    pub(super) fn in_front_of(self, routes: Router) -> Router {
        // As one service: the router would add to a service's answers what its own routes say of themselves.
        Router::new().fallback_service(Front { proxy: Arc::new(self), routes })
    }

    /// The service that takes a request; none: it is for the node itself.
    async fn find(&self, method: &Method, uri: &Uri, headers: &HeaderMap) -> Result<Option<HttpRoute>, Error> {
        match self.calls.find(uri, headers) {
            // A tunnel nobody has here.
            _ if method == Method::CONNECT => Ok(None),
            None if !names::is_own_path(uri.path()) => Box::pin(self.calls.find_newest(uri, headers)).await,
            found => Ok(found),
        }
    }

    async fn serve(&self, found: HttpRoute, request: Request) -> Result<Response, Problem> {
        let (mut head, mut body) = request.into_parts();
        head::check_host(head.version, &head.headers)?;
        let asked = ProxyOptions::read(&head.headers, &head.method)?;
        let caller = head.extensions.get::<Caller>().cloned().unwrap_or_else(Caller::anonymous);
        let wanted = upgrade::want(&mut head).map(|(client, said)| {
            body = said;
            client
        });
        let interim = head.extensions.remove::<InterimResponses>();
        self.calls.restrict_to_feature_level(&mut head.extensions);
        let head = head::to_service(head, caller.remote, asked.hops + 1, wanted.is_some());
        let broken = Arc::<Mutex<Option<Problem>>>::default();
        let noted = broken.clone();
        let body = body.map_err(move |error| *noted.lock() = Some(broken_body(&error)));
        let calls = self.calls.clone();
        let method = head.0.method().as_str();
        let target =
            weft_cluster_registry::policy::CallTarget { service: &found.service, method, path: head.0.uri().path() };
        // A WebSocket is meant to stay.
        let default = || wanted.is_none().then(|| calls.default_deadline(&found.namespace, &target))?;
        let deadline = asked.deadline.or_else(default);
        let work = |mut client: HttpResponseSink| async move {
            if let Some(queue) = interim {
                client.forward_interim(queue);
            }
            let call = CallSpec {
                caller,
                client: &asked.client,
                namespace: &found.namespace,
                service: &found.service,
                method: head.0.method().as_str(),
                deadline,
                idempotent: asked.idempotent,
                once: false,
                key: found.key,
                hops: asked.hops,
            };
            // Pinned, so that the branches below do not each hold a copy of it.
            let carried = pin!(calls.carry(&call, &head, HttpBodySource::new(body, |_| CallError::Gone), &mut client));
            let ended = match deadline {
                Some(deadline) => timeout_at(deadline, carried).await.unwrap_or_else(|_| Err(CallError::late())),
                None => carried.await,
            };
            calls.metrics().ended(&ended);
            ended
        };
        let answer = weft_mesh::answer(work).await;
        let mut answer = answer.map_err(|failure| broken.lock().take().unwrap_or_else(|| refusal(failure)))?;
        let switches = answer.status() == StatusCode::SWITCHING_PROTOCOLS;
        weft_mesh::strip_hop_by_hop(answer.headers_mut(), switches);
        Ok(match wanted {
            Some(client) => client.answer(answer, &self.tasks),
            None => answer.map(Body::new),
        })
    }
}

/// The proxy before the node's own routes.
#[derive(Clone)]
struct Front {
    /// Shared, because the router clones its service for each request, and cloning `Tasks` takes locks.
    proxy: Arc<Proxy>,
    routes: Router,
}

impl Service<Request> for Front {
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        let Front { proxy, routes } = self.clone();
        Box::pin(async move {
            match proxy.find(request.method(), request.uri(), request.headers()).await {
                Ok(Some(found)) => Ok(proxy.serve(found, request).await.unwrap_or_else(IntoResponse::into_response)),
                Ok(None) => routes.oneshot(request).await,
                Err(refusal) => Ok(Problem::from(refusal).into_response()),
            }
        })
    }
}

/// What the client is told that gets no answer of the instance's.
fn refusal(failure: CallError) -> Problem {
    match failure {
        CallError::Failed(failed) if failed.error.code() == ErrorCode::OutcomeUnknown => {
            Problem::from(failed.error).with_status(StatusCode::BAD_GATEWAY)
        }
        CallError::Failed(failed) => failed.error.into(),
        CallError::Reset(_) => {
            let error = error(ErrorCode::OutcomeUnknown, "the instance aborted the request");
            Problem::from(error).with_status(StatusCode::BAD_GATEWAY)
        }
        // If the client is still there, its body has stopped, and has not said why.
        CallError::Gone => {
            let message = "the request body is incomplete";
            Problem::of_http(StatusCode::REQUEST_TIMEOUT, message)
        }
    }
}

/// What a request says to the nodes on its way.
struct ProxyOptions {
    deadline: Option<Instant>,
    idempotent: bool,
    hops: u32,
    client: String,
}

impl ProxyOptions {
    fn read(headers: &HeaderMap, method: &Method) -> Result<ProxyOptions, Error> {
        let invalid = |message| error(ErrorCode::InvalidArgument, message);
        let deadline = match text(headers, &HTTP_TIMEOUT) {
            "" => None,
            time => {
                let wrong = |_| invalid(format!("{HTTP_TIMEOUT} is {time:?}: use a duration such as 5s or 250ms"));
                // More than a clock holds is no deadline to speak of.
                Instant::now().checked_add(humantime::parse_duration(time).map_err(wrong)?)
            }
        };
        // RFC 9110 §9.2.2.
        let is_idempotent = [Method::GET, Method::HEAD, Method::OPTIONS, Method::PUT, Method::DELETE].contains(method);
        let idempotent = is_idempotent || text(headers, &IDEMPOTENT) == "true";
        let client = text(headers, &CALLER).to_owned();
        Ok(ProxyOptions { deadline, idempotent, hops: hops::read(headers).map_err(invalid)?, client })
    }
}

fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}
