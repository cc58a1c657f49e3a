//! Dispatches a request to Weft's own services or to a user's service.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::FutureExt;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http::{HeaderMap, HeaderName, Request, Response};
use weft_cluster_base::caller::{Caller, Trace};
use weft_host::{Bundle, Stage};
use weft_net::budget::MemoryGrant;
use weft_net::http2::headers::request_bytes;
use weft_proto::v1::{Error, ErrorCode};
use weft_telemetry::{GaugeGuard, TRACESTATE};

use super::handshake::Peer;
use super::origin::Origin;
use super::stream_windows::{StreamWindows, TrackedWindow};
use super::{ListenerState, budget, builtin, grpc_checks, http_requests, websocket};

/// Starts serving an HTTP/2 request. Returns false if a gRPC request was rejected for lack of memory.
///
/// Proxied calls and publish streams mostly pass data to the connection, so they run in its `bundle`. Other requests
/// get their own tasks.
pub(super) fn dispatch(
    listener: &Arc<ListenerState>,
    mut request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    peer: &Peer,
    bundle: &Bundle,
    windows: &StreamWindows,
) -> bool {
    let window = windows.track(request.body_mut());
    if websocket::is_extended_connect(&request) {
        websocket::dispatch(listener, request, respond, peer.clone(), window);
        return true;
    }
    peer.origin.rewrite(request.headers_mut());
    listener.proxies.filter(&mut request, &peer.origin, peer.remote.ip(), peer.scheme());
    if matches!(peer.origin, Origin::PublicPort)
        || !grpc_checks::is_for_grpc(&request, |request| (listener.http_matcher)(request.uri(), request.headers()))
    {
        http_requests::dispatch(listener, request, respond, peer.clone(), window);
        return true;
    }
    let headers_bytes = request_bytes(request.uri(), request.headers());
    let bytes_max = peer.origin.limits(listener).header_bytes_max.as_u64();
    if headers_bytes as u64 > bytes_max {
        listener.metrics.headers_refused.inc();
        reject_large_headers(headers_bytes, bytes_max, &mut respond);
        return true;
    }
    if let Some(rejection) = grpc_checks::rejection(&request) {
        let (head, text) = rejection.into_parts();
        // Sending fails only if the client has disconnected.
        if let Ok(mut stream) = respond.send_response(Response::from_parts(head, ()), text.is_empty())
            && !text.is_empty()
        {
            let _ = stream.send_data(text, true);
        }
        return true;
    }
    let Some(grant) = budget::reserve_request(&listener.budget, headers_bytes, &listener.config) else {
        listener.metrics.requests_refused.inc();
        // `REFUSED_STREAM` guarantees that nothing was processed, so the client can retry on any node.
        respond.send_reset(Reason::REFUSED_STREAM);
        return false;
    };
    let open = RequestGuard::new(listener.clone(), grant).with_window(window);
    let Some(refresh) = listener.access.pending_refresh_for_request(request.headers()) else {
        serve(listener, request, respond, peer, open, Some(bundle));
        return true;
    };
    let waiting = listener.clone();
    let peer = peer.clone();
    listener.tasks.spawn("request that waits for its authentication", async move {
        refresh.await;
        serve(&waiting, request, respond, &peer, open, None);
    });
    true
}

/// Authenticates an admitted gRPC request and starts it. Without `bundle`, it gets its own task.
fn serve(
    listener: &Arc<ListenerState>,
    mut request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    peer: &Peer,
    open: RequestGuard,
    bundle: Option<&Bundle>,
) {
    let is_own = peer.origin.reaches_own_api() && builtin::is_builtin_path(request.uri().path());
    let caller = caller(listener, request.headers_mut(), peer);
    // `check_known` applies only to Weft's own API, and passes all other paths.
    let caller = caller.and_then(|caller| {
        builtin::check_known(&listener.access, &caller, request.uri().path())?;
        Ok(caller)
    });
    let caller = match caller {
        Ok(caller) => caller,
        Err(rejection) => return reject(rejection, &mut respond),
    };
    if is_own {
        listener.metrics.requests.inc();
        let is_publish_stream = request.uri().path() == builtin::PUBLISH_STREAM;
        let serving =
            Stage::Frontend.of(open.during(builtin::serve(listener.clone(), request, respond, caller, peer.remote)));
        match bundle.filter(|_| is_publish_stream) {
            Some(bundle) => bundle.spawn(serving),
            None => listener.tasks.spawn("api request", serving),
        }
    } else {
        listener.metrics.calls.inc();
        let calling = Stage::Call.of(open.during((listener.calls)(request, respond, caller)));
        match bundle {
            Some(bundle) => bundle.spawn(calling),
            None => listener.tasks.spawn("call", calling),
        }
    }
}

/// Counts a request as in flight, and holds its memory, until it is dropped.
pub(super) struct RequestGuard {
    listener: Arc<ListenerState>,
    _counted: GaugeGuard,
    _grant: MemoryGrant,
    _window: Option<TrackedWindow>,
}

impl RequestGuard {
    pub(super) fn new(listener: Arc<ListenerState>, grant: MemoryGrant) -> RequestGuard {
        listener.requests.fetch_add(1, Ordering::Relaxed);
        RequestGuard {
            _counted: GaugeGuard::new(listener.metrics.open.clone()),
            _grant: grant,
            _window: None,
            listener,
        }
    }

    /// Tracks the request's HTTP/2 window for as long as the request is open.
    pub(super) fn with_window(mut self, window: Option<TrackedWindow>) -> RequestGuard {
        self._window = window;
        self
    }

    /// Keeps the request open until `work` ends. An `async fn` would store `work` twice.
    fn during(self, work: impl Future<Output = ()>) -> impl Future<Output = ()> {
        work.map(move |()| drop(self))
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.listener.requests.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Rejects a request whose metadata exceeds the limit.
fn reject_large_headers(bytes: usize, bytes_max: u64, respond: &mut SendResponse<Bytes>) {
    const LIMIT: &str = "api.header_bytes_max";
    let message = format!("the request's metadata has {bytes} bytes, more than {LIMIT} ({bytes_max})");
    reject(weft_api::over(ErrorCode::TooLarge, LIMIT, bytes_max, message), respond);
}

fn reject(error: Error, respond: &mut SendResponse<Bytes>) {
    // Sending fails only if the client has disconnected.
    let _ = respond.send_response(weft_api::status(error).into_http::<()>(), true);
}

/// Authenticates a request from its headers and its connection, and attaches its trace context.
///
/// # Errors
/// Fails if the request has invalid credentials.
pub(super) fn caller(listener: &ListenerState, headers: &mut HeaderMap, peer: &Peer) -> Result<Caller, Error> {
    let caller = match &peer.origin {
        Origin::ClientPort => listener.access.authenticate_request(headers, peer.certified.as_ref(), peer.remote)?,
        Origin::PublicPort => Caller::anonymous().at(peer.remote),
        Origin::Agent(workload) => workload.caller.clone(),
    };
    let caller = Caller { via: peer.via.clone(), ..caller.over(peer.is_encrypted) };
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let Some(parent) = text(HeaderName::from_static("traceparent")) else { return Ok(caller) };
    // The list may be split across several header lines.
    let state = headers.get_all(TRACESTATE).iter().filter_map(|line| line.to_str().ok());
    Ok(caller.traced(Trace::received(parent, &state.collect::<Vec<_>>().join(","))))
}
