//! A mock of the S3 operations that backups use. Unlike a real store, it can be made to reject requests, to stall and to cut listings off.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};

use anyhow::{Context, Result};
use bytes::Bytes;
use futures::StreamExt;
use http::{Method, Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;

use super::Endpoint;

/// The modification time of all objects. It is in the future, so no lock expires.
const MODIFIED: &str = "Fri, 01 Jan 2100 00:00:00 GMT";
const MODIFIED_XML: &str = "2100-01-01T00:00:00.000Z";

/// A running mock store. Cheap to clone.
#[derive(Clone)]
pub(super) struct Store {
    /// The store accepts any credentials.
    pub(super) endpoint: Endpoint,
    held: Arc<Mutex<StoreState>>,
}

struct StoreState {
    objects: BTreeMap<String, Bytes>,
    /// The number of further uploads that the store accepts.
    uploads_left: usize,
    stall: Stall,
    allows_deletions: bool,
    after_deletion: fn(&Store),
    /// The next requests that get 503.
    unavailable_for: usize,
    /// The next listings of which only the first half is sent.
    truncated_listings: usize,
}

/// The responses whose bodies stop halfway, while the connection stays open.
#[derive(Clone, Copy)]
pub(super) enum Stall {
    /// The next downloads, up to this number.
    Objects(usize),
    Listings,
}

type Body = UnsyncBoxBody<Bytes, Infallible>;

impl Store {
    pub(super) async fn start() -> Result<Store> {
        let listener = TcpListener::bind("127.0.0.1:0").await.context("listen as an S3 store")?;
        let held = Arc::new(Mutex::new(StoreState {
            objects: BTreeMap::new(),
            uploads_left: usize::MAX,
            stall: Stall::Objects(0),
            allows_deletions: true,
            after_deletion: |_| (),
            unavailable_for: 0,
            truncated_listings: 0,
        }));
        let url = format!("http://{}", listener.local_addr()?);
        let store = Store { endpoint: Endpoint { url, key: "key".into(), secret: "secret".into() }, held };
        let serving = store.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let store = serving.clone();
                let service = service_fn(move |request| {
                    let store = store.clone();
                    async move { Ok::<_, Infallible>(store.respond(request).await) }
                });
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        Ok(store)
    }

    /// Accepts only `uploads` more uploads, and rejects the rest.
    pub(super) fn limit(&self, uploads: usize) {
        self.held().uploads_left = uploads;
    }

    pub(super) fn stall(&self, stall: Stall) {
        self.held().stall = stall;
    }

    pub(super) fn allow_deletions(&self, allows: bool) {
        self.held().allows_deletions = allows;
    }

    /// Sets a change of the store that follows each deletion.
    pub(super) fn after_deletion(&self, change: fn(&Store)) {
        self.held().after_deletion = change;
    }

    pub(super) fn fail_requests(&self, requests: usize) {
        self.held().unavailable_for = requests;
    }

    /// Cuts off the next listings. Every other one has a `content-length` that reveals it.
    pub(super) fn truncate_listings(&self, listings: usize) {
        self.held().truncated_listings = listings;
    }

    pub(super) fn insert(&self, key: String, content: &'static str) {
        self.held().objects.insert(key, content.into());
    }

    /// Returns the number of objects whose bucket and key start with `prefix`.
    pub(super) fn count(&self, prefix: &str) -> usize {
        self.held().objects.keys().filter(|key| key.starts_with(prefix)).count()
    }

    /// Moves the objects under one prefix to another.
    pub(super) fn rename(&self, from: &str, to: &str) {
        let mut held = self.held();
        let objects = std::mem::take(&mut held.objects).into_iter();
        held.objects = objects.map(|(key, object)| (key.replacen(from, to, 1), object)).collect();
    }

    fn held(&self) -> MutexGuard<'_, StoreState> {
        self.held.lock().expect("nothing panics while it holds the objects")
    }

    async fn respond(&self, request: Request<Incoming>) -> Response<Body> {
        let (head, body) = request.into_parts();
        let key = decoded(head.uri.path().trim_start_matches('/'));
        let listing = head.uri.query().filter(|query| query.contains("list-type=2"));
        let body = body.collect().await;
        if count_down(&mut self.held().unavailable_for) {
            return error_response(StatusCode::SERVICE_UNAVAILABLE, "SlowDown")
                .map(|body| Full::new(body).boxed_unsync());
        }
        let response = match (&head.method, listing, body) {
            (_, _, Err(_)) => error_response(StatusCode::BAD_REQUEST, "IncompleteBody"),
            (&Method::PUT, _, Ok(body)) => self.put(key, body.to_bytes()),
            (&Method::DELETE, ..) if !self.held().allows_deletions => {
                error_response(StatusCode::FORBIDDEN, "AccessDenied")
            }
            (&Method::DELETE, ..) => {
                self.held().objects.remove(&key);
                let change = self.held().after_deletion;
                change(self);
                build_response(StatusCode::NO_CONTENT, &[], Bytes::new())
            }
            (&Method::GET, Some(query), _) => self.list(&key, query),
            (&Method::HEAD, None, _) => self.get(&key, None),
            (&Method::GET, None, _) => self.get(&key, head.headers.get("range").and_then(|range| range.to_str().ok())),
            _ => error_response(StatusCode::METHOD_NOT_ALLOWED, "MethodNotAllowed"),
        };
        if listing.is_some() && count_down(&mut self.held().truncated_listings) {
            return truncated(response, self.held().truncated_listings.is_multiple_of(2));
        }
        let stalls = match &mut self.held().stall {
            Stall::Listings => listing.is_some(),
            Stall::Objects(left) if *left > 0 && head.method == Method::GET && listing.is_none() => {
                *left -= 1;
                true
            }
            Stall::Objects(_) => false,
        };
        response.map(|body| if stalls { stalled(&body) } else { Full::new(body).boxed_unsync() })
    }

    fn put(&self, key: String, body: Bytes) -> Response<Bytes> {
        let mut held = self.held();
        if held.uploads_left == 0 {
            return error_response(StatusCode::FORBIDDEN, "QuotaExceeded");
        }
        held.uploads_left -= 1;
        held.objects.insert(key, body);
        build_response(StatusCode::OK, &[], Bytes::new())
    }

    /// `range` has the form `bytes=0-4095`.
    fn get(&self, key: &str, range: Option<&str>) -> Response<Bytes> {
        let Some(object) = self.held().objects.get(key).cloned() else {
            return error_response(StatusCode::NOT_FOUND, "NoSuchKey");
        };
        let bounds = range.and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
        let Some((first, last)) =
            bounds.and_then(|(first, last)| Some((first.parse::<usize>().ok()?, last.parse::<usize>().ok()?)))
        else {
            return build_response(StatusCode::OK, &[], object);
        };
        let end = object.len().min(last + 1);
        let part = format!("bytes {first}-{}/{}", end - 1, object.len());
        build_response(StatusCode::PARTIAL_CONTENT, &[("content-range", &part)], object.slice(first..end))
    }

    fn list(&self, bucket: &str, query: &str) -> Response<Bytes> {
        let prefix = query.split('&').find_map(|part| part.strip_prefix("prefix=")).unwrap_or_default();
        let bucket = format!("{}/", bucket.trim_end_matches('/'));
        let prefix = format!("{bucket}{}", decoded(&prefix.replace('+', " ")));
        let held = self.held();
        let found = held.objects.iter().filter(|(key, _)| key.starts_with(&prefix));
        let entries = found.map(|(key, object)| {
            let key = &key[bucket.len()..];
            let size = object.len();
            format!(
                "<Contents><Key>{key}</Key><LastModified>{MODIFIED_XML}</LastModified><ETag>\"1\"</ETag><Size>{size}</Size></Contents>"
            )
        });
        let entries: String = entries.collect();
        build_response(StatusCode::OK, &[], format!("<ListBucketResult>{entries}</ListBucketResult>").into())
    }
}

fn error_response(status: StatusCode, code: &str) -> Response<Bytes> {
    build_response(status, &[], format!("<Error><Code>{code}</Code><Message>{code}</Message></Error>").into())
}

fn build_response(status: StatusCode, headers: &[(&str, &str)], body: Bytes) -> Response<Bytes> {
    let mut response = Response::builder().status(status).header("etag", "\"1\"").header("last-modified", MODIFIED);
    for (name, value) in headers {
        response = response.header(*name, *value);
    }
    response.header("content-length", body.len()).body(body).expect("the headers are good")
}

/// Decrements a count, and returns whether it was above 0.
fn count_down(left: &mut usize) -> bool {
    std::mem::replace(left, left.saturating_sub(1)) > 0
}

/// Sends only the first half of a response's body, with its original length if `keeps_length` is set.
fn truncated(mut response: Response<Bytes>, keeps_length: bool) -> Response<Body> {
    if !keeps_length {
        response.headers_mut().remove("content-length");
    }
    response.map(|content| {
        let half = Ok(Frame::data(content.slice(..content.len() / 2)));
        StreamBody::new(futures::stream::iter([half])).boxed_unsync()
    })
}

/// A body that sends the first half of `content`, and never ends.
fn stalled(content: &Bytes) -> Body {
    let half = Ok(Frame::data(content.slice(..content.len() / 2)));
    StreamBody::new(futures::stream::iter([half]).chain(futures::stream::pending())).boxed_unsync()
}

/// Decodes the percent-encoding of a URL.
fn decoded(text: &str) -> String {
    let mut parts = text.split('%');
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for (digits, rest) in parts.filter_map(|part| part.split_at_checked(2)) {
        bytes.extend(u8::from_str_radix(digits, 16));
        bytes.extend(rest.bytes());
    }
    String::from_utf8_lossy(&bytes).into_owned()
}
