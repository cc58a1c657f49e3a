//! The proxy for users' HTTP services.

mod durable;
mod head;
mod route;
mod session_cookie;
#[cfg(test)]
mod tests;
mod upgrade;

use std::pin::pin;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use futures::future::Either;
use http::header::{RETRY_AFTER, TRANSFER_ENCODING};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, Version};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tower::ServiceExt;
use weft_api::{Problem, error};
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::policy::CallTarget;
use weft_cluster_registry::registry::names;
use weft_cluster_routing::route::affinity::{SessionRequest, assign_session};
use weft_cluster_routing::route::{PUBLIC_ROUTES, unknown_alias};
use weft_durable::{DurableCalls, may_be_durable};
use weft_host::{BoxFuture, Tasks};
use weft_mesh::{CallError, CallProxy, CallSpec, HTTP_TIMEOUT, Http1Pool, HttpBodySource, HttpResponseSink};
use weft_net::forwarding::ForwardingCache;
use weft_net::http1::InterimResponses;
use weft_net::http2::hops;
use weft_proto::v1::{Error, ErrorCode};

use super::body::read_error as broken_body;
use route::{DESTINATION, HttpRoute, NAMESPACE};

/// The client's self-reported name.
const CALLER: HeaderName = HeaderName::from_static("weft-caller");

/// If `true`, the request may be retried even if it may have run, whatever its method.
const IDEMPOTENT: HeaderName = HeaderName::from_static("weft-idempotent");

/// The proxy for HTTP services.
pub(super) struct Proxy {
    pub(super) calls: CallProxy<Http1Pool>,
    /// Serves requests that have an idempotency key or are queued.
    pub(super) durable: Option<DurableCalls>,
    /// Runs upgraded connections, such as WebSockets.
    pub(super) tasks: Tasks,
}

impl Proxy {
    /// Returns a router that proxies requests for users' services, and passes all others to `routes`.
    pub(super) fn in_front_of(self, routes: Router) -> HttpRouter {
        HttpRouter(Arc::new((self, routes)))
    }

    /// Finds the service that a request is for. Returns `None` if it is for the node itself.
    async fn find(
        &self,
        method: &Method,
        uri: &Uri,
        headers: &HeaderMap,
        destination: &str,
    ) -> Result<Option<HttpRoute>, Error> {
        let found = route::find(&self.calls.view(), method, uri, headers, destination);
        let newest = || Box::pin(self.calls.find_newest(|view| route::find(view, method, uri, headers, destination)));
        match (found, destination) {
            // CONNECT tunnels are not supported.
            _ if method == Method::CONNECT => Ok(None),
            // Visitors must not cause requests to the registry's leader.
            (found, PUBLIC_ROUTES) => Ok(found),
            _ if super::api::queued::is_call_path(uri.path()) => Ok(None),
            (Some(found), _) => Ok(Some(found)),
            (None, "") if names::is_own_path(uri.path()) => Ok(None),
            (None, "") => newest().await,
            (None, destination) => {
                let unknown = || unknown_alias("HTTP service", text(headers, &NAMESPACE), destination);
                newest().await?.ok_or_else(unknown).map(Some)
            }
        }
    }

    /// Returns the key and the cookie of a sticky session that is new, or has lost its instance.
    fn assign_session(&self, found: &HttpRoute, head: &Parts, key: Option<u64>) -> Option<(u64, HeaderValue)> {
        let view = self.calls.view();
        let service = view.registry.service(&found.namespace, &found.service)?;
        let target = CallTarget { service: &found.service, method: head.method.as_str(), path: head.uri.path() };
        let request =
            SessionRequest { target, headers: &head.headers, key, is_encrypted: session_cookie::is_encrypted(head) };
        assign_session(&view, service, &request, self.calls.random_id())
    }

    async fn forward(
        &self,
        found: HttpRoute,
        request: Request,
        forwarding: &ForwardingCache,
    ) -> Result<Response, Problem> {
        let (mut head, mut body) = request.into_parts();
        let version = head.version;
        head::check_host(version, &head.headers)?;
        let key = found.key.clone().map_err(|ambiguous| *ambiguous)?.map(|key| key.apply(&mut head.headers));
        let affinity = if found.has_affinity_cookie { self.assign_session(&found, &head, key) } else { None };
        let key = affinity.as_ref().map(|(key, _)| *key).or(key);
        head.headers.remove(DESTINATION);
        let options = ProxyOptions::read(&head.headers, &head.method)?;
        let caller = head.extensions.remove::<Caller>().unwrap_or_else(Caller::anonymous);
        let pending_upgrade = upgrade::intercept(&mut head).map(|(client, upgraded_body)| {
            body = upgraded_body;
            client
        });
        let interim = head.extensions.remove::<InterimResponses>();
        // A server that trusts a number of proxies would take the last of them for the visitor.
        let is_transparent = found.is_implicit && caller.has_agent && head::is_forwarded(&head.headers);
        let client = head::Client { remote: caller.remote.filter(|_| !is_transparent), has_agent: caller.has_agent };
        let mut head = head::to_service(head, client, forwarding, options.hops + 1, pending_upgrade.is_some());
        if found.is_external {
            weft_mesh::remove_origin_headers(head.0.headers_mut());
        }
        let broken = Arc::<Mutex<Option<Problem>>>::default();
        let recorded = broken.clone();
        let body = body.map_err(move |error| *recorded.lock() = Some(broken_body(&error)));
        let calls = self.calls.clone();
        let is_durable = pending_upgrade.is_none() && may_be_durable(head.0.headers());
        let durable = self.durable.as_ref().filter(|_| is_durable).cloned();
        let method = head.0.method().as_str();
        let target = CallTarget { service: &found.service, method, path: head.0.uri().path() };
        // Upgraded connections are long-lived, so the service's default timeout does not apply.
        let default = || pending_upgrade.is_none().then(|| calls.default_deadline(&found.namespace, &target))?;
        let deadline = options.deadline.or_else(default);
        let work = |mut client: HttpResponseSink| async move {
            if let Some(queue) = interim {
                client.forward_interim(queue);
            }
            let call = CallSpec {
                caller,
                client: &options.client,
                namespace: &found.namespace,
                service: &found.service,
                method: head.0.method().as_str(),
                deadline,
                idempotent: options.idempotent,
                once: false,
                key,
                hops: options.hops,
            };
            let body = HttpBodySource::new(body, |_| CallError::Gone);
            // Pinned, so that the branches below do not each hold a copy of it.
            let proxied = pin!(match &durable {
                Some(durable) =>
                    Either::Left(Box::pin(durable::proxy(durable, &calls, &call, &head, body, &mut client))),
                None => Either::Right(calls.proxy(&call, &head, body, &mut client)),
            });
            let outcome = match deadline {
                Some(deadline) => {
                    timeout_at(deadline, proxied).await.unwrap_or_else(|_| Err(CallError::deadline_exceeded()))
                }
                None => proxied.await,
            };
            calls.metrics().ended(&outcome);
            outcome
        };
        let response = weft_mesh::start_response(work).await;
        let mut response = response.map_err(|failure| broken.lock().take().unwrap_or_else(|| to_problem(failure)))?;
        let switches = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        let codings = response.headers().get_all(TRANSFER_ENCODING).iter();
        let codings: Vec<_> = codings.filter(|it| !it.as_bytes().eq_ignore_ascii_case(b"chunked")).cloned().collect();
        weft_mesh::strip_hop_by_hop(response.headers_mut(), switches);
        for coding in codings {
            // The body is still encoded, and only HTTP/1.1 can say so.
            if version != Version::HTTP_11 {
                let message = "the service's response has a transfer coding, which needs HTTP/1.1";
                return Err(Problem::from_http_status(StatusCode::BAD_GATEWAY, message));
            }
            response.headers_mut().append(TRANSFER_ENCODING, coding);
        }
        if let Some((_, cookie)) = affinity {
            session_cookie::set(response.headers_mut(), cookie);
        }
        Ok(match pending_upgrade {
            Some(client) => client.respond(response, &self.tasks),
            None => response.map(Body::new),
        })
    }
}

/// Passes requests for users' services to the proxy, and all others to the node's own routes. Cheap to clone.
///
/// Proxied requests bypass axum, whose routing would cost each of them two path lookups and several allocations.
#[derive(Clone)]
pub struct HttpRouter(Arc<(Proxy, Router)>);

impl HttpRouter {
    /// Serves a request. `forwarding` belongs to its connection.
    pub fn handle(&self, request: Request, forwarding: ForwardingCache) -> BoxFuture<'static, Response> {
        let router = self.0.clone();
        weft_mesh::pin_in_place(|| async move {
            let (proxy, routes) = &*router;
            let destination = text(request.headers(), &DESTINATION);
            let is_public = destination == PUBLIC_ROUTES;
            let result = match proxy.find(request.method(), request.uri(), request.headers(), destination).await {
                Ok(Some(found)) => proxy.forward(found, request, &forwarding).await,
                Ok(None) if request.method() == Method::CONNECT && request.uri().path().is_empty() => {
                    let message = "nodes do not proxy CONNECT: serve the port as a TCP service";
                    Err(Problem::from_http_status(StatusCode::NOT_IMPLEMENTED, message))
                }
                Ok(None) if is_public => Err(Problem::from_http_status(StatusCode::NOT_FOUND, "no public route")),
                Ok(None) => {
                    let Ok(response) = routes.clone().oneshot(request).await;
                    Ok(response)
                }
                Err(error) => Err(Problem::from(error)),
            };
            result.unwrap_or_else(if is_public { without_details } else { Problem::into_response })
        })
    }

    /// Returns whether a request is for a user's service.
    pub fn matches(&self, uri: &Uri, headers: &HeaderMap) -> bool {
        let (proxy, _) = &*self.0;
        route::find(&proxy.calls.view(), &Method::GET, uri, headers, text(headers, &DESTINATION)).is_some()
    }
}

/// Returns only the status of a problem, whose message can name nodes, instances and namespaces.
fn without_details(problem: Problem) -> Response {
    let status = problem.status();
    let retry_after = problem.into_response().headers_mut().remove(RETRY_AFTER);
    (status, retry_after.map(|value| [(RETRY_AFTER, value)]), format!("{status}\n")).into_response()
}

/// Converts a call that failed without a response from the instance into problem details.
fn to_problem(failure: CallError) -> Problem {
    match failure {
        CallError::Failed(failed) if failed.error.code() == ErrorCode::OutcomeUnknown => {
            Problem::from(failed.error).with_status(StatusCode::BAD_GATEWAY)
        }
        CallError::Failed(failed) => failed.error.into(),
        CallError::Reset(_) => {
            let error = error(ErrorCode::OutcomeUnknown, "the instance aborted the request");
            Problem::from(error).with_status(StatusCode::BAD_GATEWAY)
        }
        // A client that can still receive this has stopped sending its body.
        CallError::Gone => {
            let message = "the request body is incomplete";
            Problem::from_http_status(StatusCode::REQUEST_TIMEOUT, message)
        }
    }
}

/// The options that a request sets for the proxy through `weft-*` headers.
struct ProxyOptions {
    deadline: Option<Instant>,
    idempotent: bool,
    hops: u32,
    client: String,
}

impl ProxyOptions {
    fn read(headers: &HeaderMap, method: &Method) -> Result<ProxyOptions, Error> {
        // RFC 9110 §9.2.2.
        let is_idempotent = [Method::GET, Method::HEAD, Method::OPTIONS, Method::PUT, Method::DELETE].contains(method);
        // One pass over the names is cheaper than a lookup for each option.
        if !headers.keys().any(|name| name.as_str().starts_with("weft-")) {
            return Ok(ProxyOptions { deadline: None, idempotent: is_idempotent, hops: 0, client: String::new() });
        }
        let invalid = |message| error(ErrorCode::InvalidArgument, message);
        let deadline = match text(headers, &HTTP_TIMEOUT) {
            "" => None,
            time => {
                let wrong = |_| invalid(format!("{HTTP_TIMEOUT} is {time:?}: use a duration such as 5s or 250ms"));
                // A timeout that overflows `Instant` is treated as no deadline.
                Instant::now().checked_add(humantime::parse_duration(time).map_err(wrong)?)
            }
        };
        let idempotent = is_idempotent || text(headers, &IDEMPOTENT) == "true";
        let client = text(headers, &CALLER).to_owned();
        let hops = hops::read(headers).map_err(|wrong| invalid(wrong.to_string()))?;
        Ok(ProxyOptions { deadline, idempotent, hops, client })
    }
}

fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}
