//! The web console. It serves the pages below `/console` from the values that a [`Backend`] provides.
//!
//! [`Console`] is the entry point: the node's admin listener passes it each request. The crate opens no sockets or
//! files. It reads and changes the cluster only through the [`Backend`], which applies the viewer's permissions.
//!
//! - `guard` rejects DNS rebinding and cross-site forms, and `sign_in` keeps the viewer's token in a cookie.
//! - `once` keeps a form from running twice.
//! - `pages` routes requests and renders HTML with `maud`, which escapes all text. `table`, `chart`, `plot`, `graph`
//!   and `show` are its building blocks.
//! - `history` keeps one hour of samples for charts and group states, and `health` derives states from measurements.
//! - `live` streams a page's content as server-sent events whenever it changes.
//! - `taps` collects a service's calls for as long as a tap page is open.
//!
//! Every page works without JavaScript; with it, pages update themselves. Pages are rendered through
//! [`Backend::spawn`], on the node's client workers, so that viewers cannot delay Raft or links. Live streams, caches,
//! the history, taps, searches and forms all have fixed limits.

mod assets;
mod backend;
mod cache;
mod call;
mod call_graph;
mod chart;
mod cursor;
mod form;
mod graph;
mod guard;
mod health;
mod history;
mod live;
pub mod measures;
mod methods;
mod once;
mod pages;
mod plot;
mod query;
mod rates;
mod search;
mod show;
mod sign_in;
mod table;
mod taps;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, Request, Response, StatusCode, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use maud::Html;
use parking_lot::MutexGuard;
use prometheus_client::registry::Registry;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use weft_proto::v1::Error;

pub use backend::{
    Action, Backend, BackendFuture, BrowseRequest, BrowseStart, CallSummary, DelayedEvents, GroupSeek, JsonBody,
    MethodInfo, StoredEvent, TapStream, TopicTotals, Viewer,
};
pub use history::{DeadLetterSample, GroupProgress, GroupSample, KafkaGroupSample, SAMPLE_INTERVAL, Sample};
pub use search::{EventPredicate, ScanRequest, ScanResult};

use cache::ViewerCache;
use form::Form;
use history::{History, Recorder, SeriesKey};
use live::LiveStreams;
use methods::MethodCache;
use once::UsedTokens;
use pages::{FormOutcome, Page};
use query::Query;
use rates::Rates;
use taps::OpenTaps;

/// The path prefix of the console on the admin port.
pub const ROOT: &str = "/console";

/// The body of a response.
pub type Body = UnsyncBoxBody<Bytes, Infallible>;

/// The console of a node. Cheap to clone.
#[derive(Clone)]
pub struct Console {
    inner: Arc<Inner>,
    /// The cluster, with the permissions of the current viewer.
    backend: Arc<dyn Backend>,
}

#[derive(Default)]
struct Inner {
    /// Host names that are allowed in addition to those that `guard` always accepts.
    hosts: Vec<String>,
    rates: Rates,
    methods: MethodCache,
    /// Cache for the map page: the sources of recent events, each with its topic.
    sources: ViewerCache<BTreeSet<(String, String)>>,
    live: LiveStreams,
    recorder: Recorder,
    taps: OpenTaps,
    tokens: UsedTokens,
}

impl Console {
    /// Creates a console. `backend` has the permissions of a viewer who has not signed in. `hosts` are the domain names
    /// under which browsers reach it; IP addresses and names without a dot need not be listed.
    pub fn new(backend: Arc<dyn Backend>, hosts: Vec<String>) -> Console {
        let tokens = UsedTokens::new(backend.now_ms());
        Console { inner: Arc::new(Inner { hosts, tokens, ..Inner::default() }), backend }
    }

    /// Registers the `weft_console_*` metrics.
    pub fn register(&self, registry: &mut Registry) {
        self.inner.live.register(registry);
        self.inner.recorder.register(registry);
    }

    /// Records the history behind the charts and group states, until the future is dropped.
    pub async fn record_history(&self) {
        self.inner.recorder.run(self.backend()).await;
    }

    /// Adds a sample to the history. `at` must not precede the previous sample.
    pub fn add_sample(&self, at: tokio::time::Instant, sample: Sample) {
        self.inner.recorder.add(at, sample);
    }

    /// Whether a path is one of the console's.
    pub fn is_for(path: &str) -> bool {
        path.strip_prefix(ROOT).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// Serves a request below `/console`. Live updates end when `closing` is cancelled, and browsers then reconnect.
    pub fn respond<B>(
        &self,
        request: Request<B>,
        from: SocketAddr,
        closing: CancellationToken,
    ) -> BoxFuture<'_, Response<Body>>
    where
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: std::error::Error + Send + Sync + 'static,
    {
        self.route(request.map(|body| body.map_err(std::io::Error::other).boxed_unsync()), from, closing)
    }

    /// Not generic, so that the pages are compiled in this crate instead of the caller's.
    fn route(
        &self,
        request: Request<form::FormBody>,
        from: SocketAddr,
        closing: CancellationToken,
    ) -> BoxFuture<'_, Response<Body>> {
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            if let Err(rejection) = guard::host(&parts.headers, &self.inner.hosts) {
                return secured(rejection.into_page().response(self, &Query::default()));
            }
            let mut query = Query::new(&parts.uri);
            let reads = matches!(parts.method, http::Method::GET | http::Method::HEAD);
            if let Some(asset) = assets::find(&query).filter(|_| reads) {
                return asset;
            }
            query.token = self.inner.tokens.issue(self.backend());
            let is_live = reads && live::is_requested(&parts.headers);
            let console = match self.authenticated(&parts.headers, from) {
                Ok(console) => console,
                // A viewer whose token has expired must be able to sign in again.
                Err(_) if sign_in::SessionAction::at(&query).is_some() => self.clone(),
                Err(_) if is_live => return secured(live::reload()),
                Err(refusal) => return secured(sign_in::page(&query, &refusal.message).response(self, &query)),
            };
            let result = match parts.method {
                _ if is_live => Ok(console.inner.live.serve(console.clone(), query.clone(), closing)),
                _ if reads => Ok(match pages::namespaces::redirect(&console, &query) {
                    Some(location) => see_other(&location),
                    None => console.page(&query).await.response(&console, &query),
                }),
                http::Method::POST => console.handle_post(&parts.headers, from, &query, body).await,
                _ => {
                    Err(PageError::new(StatusCode::METHOD_NOT_ALLOWED, "Use GET, or submit one of the console's forms"))
                }
            };
            secured(result.unwrap_or_else(|rejection| rejection.into_page().response(&console, &query)))
        })
    }

    /// Returns the console with the permissions of the browser's token, if it has one.
    fn authenticated(&self, headers: &HeaderMap, from: SocketAddr) -> Result<Console, Error> {
        match sign_in::token(headers).filter(|_| self.backend.viewer() != Viewer::Unrestricted) {
            Some(token) => Ok(Console { backend: self.backend.authenticate(token, from)?, ..self.clone() }),
            None => Ok(self.clone()),
        }
    }

    /// Handles a posted form.
    async fn handle_post(
        &self,
        headers: &HeaderMap,
        from: SocketAddr,
        query: &Query,
        body: form::FormBody,
    ) -> Result<Response<Body>, PageError> {
        guard::origin(headers)?;
        let form = form::read(body).await;
        match sign_in::SessionAction::at(query) {
            Some(sign_in::SessionAction::SignIn) => sign_in::handle_sign_in(self, headers, from, &form?),
            Some(sign_in::SessionAction::SignOut) => {
                self.inner.live.end_streams_of(self.backend.viewer());
                Ok(sign_in::handle_sign_out(headers))
            }
            None => self.change(query, form).await,
        }
    }

    /// Returns the requested page, or an error page.
    async fn page(&self, query: &Query) -> Page {
        let console = self.clone();
        let query = query.clone();
        let page = self.run_on_workers(async move {
            // Checked for each live update too, so that updates end when the token does.
            if let Err(refusal) = console.backend.authorize() {
                return Ok(sign_in::access_denied(refusal, &query, &console.backend.viewer()));
            }
            if sign_in::SessionAction::at(&query).is_some() {
                return Ok(sign_in::page(&query, ""));
            }
            let page = pages::find(&console, &query).await.unwrap_or_else(PageError::into_page);
            Ok(page.with_warnings(&console, &query))
        });
        page.await.unwrap_or_else(PageError::into_page)
    }

    async fn change(&self, query: &Query, form: Result<Form, PageError>) -> Result<Response<Body>, PageError> {
        self.backend.authorize()?;
        let console = self.clone();
        let at = query.clone();
        let (sender, outcome) = oneshot::channel();
        // A second click cancels the browser's first request, whose action must still run to its end.
        self.backend().spawn(Box::pin(async move {
            let _ = sender.send(pages::submit(&console, &at, form).await);
        }));
        Ok(match outcome.await.map_err(|_| PageError::stopping())?? {
            FormOutcome::Redirect(location) => see_other(&location),
            FormOutcome::Render(page) | FormOutcome::Ask(page) => page.response(self, query),
        })
    }

    /// Runs `work` on the client workers, and cancels it when this future is dropped.
    async fn run_on_workers<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, PageError>> + Send + 'static,
    ) -> Result<T, PageError> {
        let (mut sender, result) = oneshot::channel();
        self.backend().spawn(Box::pin(async move {
            let done = tokio::select! {
                biased;
                done = work => done,
                () = sender.closed() => return,
            };
            // The browser may have disconnected.
            let _ = sender.send(done);
        }));
        result.await.map_err(|_| PageError::stopping())?
    }

    fn backend(&self) -> &dyn Backend {
        &*self.backend
    }

    /// Returns the history. It covers all namespaces, so a page shows only the parts that the viewer may see.
    fn history(&self) -> MutexGuard<'_, History> {
        self.inner.recorder.history()
    }

    /// Returns the rate of a topic's or group's counter, from the history until the page has been open long enough.
    fn series_rate(&self, key: SeriesKey, value: u64) -> Option<f64> {
        let recorded = || Some(f64::from(self.history().latest(&key, 1).pop()?.rate)).filter(|rate| !rate.is_nan());
        self.rate(format!("{key:?}"), value as f64).or_else(recorded)
    }

    /// Returns a counter's growth per second since it was last read, or `None` the first time.
    fn rate(&self, counter: String, value: f64) -> Option<f64> {
        self.inner.rates.of(counter, value, tokio::time::Instant::now())
    }
}

/// Why a request was rejected, worded for the viewer.
#[derive(Debug)]
struct PageError {
    status: StatusCode,
    message: String,
}

impl PageError {
    fn new(status: StatusCode, message: impl Into<String>) -> PageError {
        PageError { status, message: message.into() }
    }

    fn invalid(message: impl Into<String>) -> PageError {
        PageError::new(StatusCode::BAD_REQUEST, message)
    }

    fn stopping() -> PageError {
        PageError::new(StatusCode::SERVICE_UNAVAILABLE, "The node is shutting down")
    }

    fn into_page(self) -> Page {
        pages::error_page(self.status, &self.message)
    }
}

fn html(status: StatusCode, markup: Html) -> Response<Body> {
    let mut response = Response::new(Full::new(Bytes::from(markup.into_string())).boxed_unsync());
    *response.status_mut() = status;
    let kind = header::HeaderValue::from_static("text/html; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

/// Redirects after a change, so that reloading the page does not repeat it.
fn see_other(to: &str) -> Response<Body> {
    let mut response = Response::new(Full::default().boxed_unsync());
    *response.status_mut() = StatusCode::SEE_OTHER;
    let to = header::HeaderValue::try_from(to).expect("links of the console are ASCII");
    response.headers_mut().insert(header::LOCATION, to);
    response
}

/// The content security policy. A page may load the console's own style, script and images, connect and post forms to
/// the console, and do nothing else.
const POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; connect-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

fn secured(mut response: Response<Body>) -> Response<Body> {
    let headers = response.headers_mut();
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::X_FRAME_OPTIONS, "DENY"),
        (header::REFERRER_POLICY, "same-origin"),
        (header::CACHE_CONTROL, "no-store"),
        (header::VARY, "accept"),
    ] {
        headers.insert(name, header::HeaderValue::from_static(value));
    }
    response
}
