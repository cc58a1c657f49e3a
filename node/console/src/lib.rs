//! The console: what a cluster does, as pages for a browser. It is handed what it shows as values, by whatever implements
//! `Backend`, and answers requests below `/console`. No page needs JavaScript to be read; with it, pages keep themselves up to date.

mod assets;
mod backend;
mod call;
mod form;
mod graph;
mod guard;
mod kept;
mod live;
pub mod measures;
mod methods;
mod pages;
mod plot;
mod query;
mod rates;
mod show;
mod sign_in;
mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, Request, Response, StatusCode, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use maud::Markup;
use prometheus_client::registry::Registry;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use weft_proto::v1::Error;

pub use backend::{Answer, Backend, Browse, Calls, From, Method, Reply, Stored, Totals, Visitor};

use form::Form;
use kept::Kept;
use live::Live;
use methods::Methods;
use pages::{Done, Page};
use query::Query;
use rates::Rates;

/// Where the console is on its port.
pub const ROOT: &str = "/console";

/// The body of an answer.
pub type Body = UnsyncBoxBody<Bytes, Infallible>;

/// The console of a node. Cheap to clone.
#[derive(Clone)]
pub struct Console {
    inner: Arc<Inner>,
    /// The cluster as whoever asks may see it.
    backend: Arc<dyn Backend>,
}

struct Inner {
    /// Names under which browsers may ask for it, beside those that `guard` knows to be harmless.
    hosts: Vec<String>,
    rates: Rates,
    methods: Methods,
    /// For the map: the sources of events, each with its topic.
    sources: Kept<BTreeSet<(String, String)>>,
    live: Live,
}

impl Console {
    /// A console of this backend, which is that of people who have not signed in. `hosts`: the domain names under which browsers
    /// reach it; addresses and names without a dot need not be among them.
    pub fn new(backend: Arc<dyn Backend>, hosts: Vec<String>) -> Console {
        let (rates, methods, live) = (Rates::default(), Methods::default(), Live::default());
        Console { inner: Arc::new(Inner { hosts, rates, methods, sources: Kept::default(), live }), backend }
    }

    /// Makes its metrics visible under `weft_console_*`.
    pub fn register(&self, registry: &mut Registry) {
        self.inner.live.register(registry);
    }

    /// Whether a path is one of the console's.
    pub fn is_for(path: &str) -> bool {
        path.strip_prefix(ROOT).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// Answers a request below `/console` that comes from this address. Pages that update themselves end once `closing` is
    /// cancelled; browsers then ask anew.
    pub async fn answer<B>(&self, request: Request<B>, from: SocketAddr, closing: CancellationToken) -> Response<Body>
    where
        B: http_body::Body<Data = Bytes> + Send + Unpin,
        B::Error: std::error::Error + Send + Sync + 'static,
    {
        let (parts, body) = request.into_parts();
        if let Err(refused) = guard::host(&parts.headers, &self.inner.hosts) {
            return secured(refused.into_page().response(self, &Query::default()));
        }
        let (query, reads) = (Query::new(&parts.uri), matches!(parts.method, http::Method::GET | http::Method::HEAD));
        if let Some(asset) = assets::find(&query).filter(|_| reads) {
            return asset;
        }
        let console = match self.entered(&parts.headers, from) {
            Ok(console) => console,
            // Whoever shows a token that is over may show another one.
            Err(_) if sign_in::Asked::at(&query).is_some() => self.clone(),
            Err(refusal) => return secured(sign_in::page(&query, &refusal.message).response(self, &query)),
        };
        let answered = match parts.method {
            // There are few places for those who follow a page.
            _ if reads && live::is_asked(&parts.headers) && console.backend.admits().is_ok() => {
                Ok(console.inner.live.serve(console.clone(), query.clone(), closing))
            }
            _ if reads => Ok(console.page(&query).await.response(&console, &query)),
            http::Method::POST => console.take(&parts.headers, from, &query, body).await,
            _ => Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, "Use GET, or submit one of the console's forms")),
        };
        secured(answered.unwrap_or_else(|refused| refused.into_page().response(&console, &query)))
    }

    /// The console of whoever has signed in with this browser; if nobody has, this one.
    fn entered(&self, headers: &HeaderMap, from: SocketAddr) -> Result<Console, Error> {
        match sign_in::token(headers).filter(|_| self.backend.visitor() != Visitor::Anybody) {
            Some(token) => Ok(Console { backend: self.backend.enter(token, from)?, ..self.clone() }),
            None => Ok(self.clone()),
        }
    }

    /// Does what a form asks for.
    async fn take<B>(
        &self,
        headers: &HeaderMap,
        from: SocketAddr,
        query: &Query,
        body: B,
    ) -> Result<Response<Body>, Refusal>
    where
        B: http_body::Body<Data = Bytes> + Send + Unpin,
        B::Error: std::error::Error + Send + Sync + 'static,
    {
        guard::origin(headers)?;
        let form = form::read(body).await?;
        match sign_in::Asked::at(query) {
            Some(sign_in::Asked::In) => sign_in::enter(self, headers, from, &form),
            Some(sign_in::Asked::Out) => Ok(sign_in::leave(headers)),
            None => self.change(query, form).await,
        }
    }

    /// The page at a place, or one that says why there is none.
    async fn page(&self, query: &Query) -> Page {
        // Asked each time: what keeps itself up to date ends with the token.
        if let Err(refusal) = self.backend.admits() {
            return sign_in::refused(refusal, query, &self.backend.visitor());
        }
        if sign_in::Asked::at(query).is_some() {
            return sign_in::page(query, "");
        }
        let (console, query) = (self.clone(), query.clone());
        let page = self.beside(async move { pages::find(&console, &query).await });
        page.await.unwrap_or_else(Refusal::into_page)
    }

    async fn change(&self, query: &Query, form: Form) -> Result<Response<Body>, Refusal> {
        self.backend.admits()?;
        let (console, at) = (self.clone(), query.clone());
        let done = self.beside(async move { pages::change(&console, &at, &form).await }).await?;
        Ok(match done {
            Done::Next(place) => see_other(&place),
            Done::Shown(page) => page.response(self, query),
        })
    }

    /// Does work where no node waits for the worker, for as long as somebody waits for what comes of it.
    async fn beside<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, Refusal>> + Send + 'static,
    ) -> Result<T, Refusal> {
        let (mut made, result) = oneshot::channel();
        self.backend().spawn(Box::pin(async move {
            let done = tokio::select! {
                biased;
                done = work => done,
                () = made.closed() => return,
            };
            // Whoever asked may have gone.
            let _ = made.send(done);
        }));
        let stopping = |_| Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "The node is shutting down");
        result.await.map_err(stopping)?
    }

    fn backend(&self) -> &dyn Backend {
        &*self.backend
    }

    /// How fast a counter grows, for each second, since it was last looked at. `None` the first time.
    fn rate(&self, counter: String, value: f64) -> Option<f64> {
        self.inner.rates.of(counter, value, tokio::time::Instant::now())
    }
}

/// Why a request is refused, for a person.
#[derive(Debug)]
struct Refusal {
    status: StatusCode,
    message: String,
}

impl Refusal {
    fn new(status: StatusCode, message: impl Into<String>) -> Refusal {
        Refusal { status, message: message.into() }
    }

    fn into_page(self) -> Page {
        pages::refused(self.status, &self.message)
    }
}

fn html(status: StatusCode, markup: Markup) -> Response<Body> {
    let mut response = Response::new(Full::new(Bytes::from(markup.into_string())).boxed_unsync());
    *response.status_mut() = status;
    let kind = header::HeaderValue::from_static("text/html; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

/// Sends a browser on after a change, so that loading the page again repeats nothing.
fn see_other(to: &str) -> Response<Body> {
    let mut response = Response::new(Full::default().boxed_unsync());
    *response.status_mut() = StatusCode::SEE_OTHER;
    let to = header::HeaderValue::try_from(to).expect("links of the console are ASCII");
    response.headers_mut().insert(header::LOCATION, to);
    response
}

/// What a browser may do with a page: load the console's own style and script, send forms back to it, and nothing else.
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
