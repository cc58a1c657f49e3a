//! As much of S3 as a backup speaks: objects by their keys, listed by how these begin. It can refuse to take more, which a real
//! one cannot be made to do.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};

use anyhow::{Context, Result};
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;

use super::Endpoint;

/// All objects are as old as that.
const MODIFIED: &str = "Thu, 01 Jan 2026 00:00:00 GMT";
const MODIFIED_XML: &str = "2026-01-01T00:00:00.000Z";

/// A store that runs. Cheap to clone.
#[derive(Clone)]
pub(super) struct Store {
    /// It takes any key.
    pub(super) endpoint: Endpoint,
    held: Arc<Mutex<Held>>,
}

struct Held {
    objects: BTreeMap<String, Bytes>,
    /// How many more it takes.
    room: usize,
}

impl Store {
    pub(super) async fn start() -> Result<Store> {
        let listener = TcpListener::bind("127.0.0.1:0").await.context("listen as an S3 store")?;
        let held = Arc::new(Mutex::new(Held { objects: BTreeMap::new(), room: usize::MAX }));
        let url = format!("http://{}", listener.local_addr()?);
        let store = Store { endpoint: Endpoint { url, key: "key".into(), secret: "secret".into() }, held };
        let serving = store.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let store = serving.clone();
                let service = service_fn(move |request| {
                    let store = store.clone();
                    async move { Ok::<_, Infallible>(store.answer(request).await) }
                });
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        Ok(store)
    }

    /// Takes so many more objects and refuses the rest.
    pub(super) fn limit(&self, room: usize) {
        self.held().room = room;
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock().expect("nothing panics while it holds the objects")
    }

    async fn answer(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        let (head, body) = request.into_parts();
        let key = head.uri.path().trim_start_matches('/').to_owned();
        let Ok(body) = body.collect().await.map(|body| body.to_bytes()) else {
            return said(StatusCode::BAD_REQUEST, "IncompleteBody");
        };
        match (head.method, head.uri.query()) {
            (Method::PUT, _) => self.put(key, body),
            (Method::GET, Some(query)) if query.contains("list-type=2") => self.list(&key, query),
            (Method::GET, _) => self.get(&key, head.headers.get("range").and_then(|range| range.to_str().ok())),
            _ => said(StatusCode::METHOD_NOT_ALLOWED, "MethodNotAllowed"),
        }
    }

    fn put(&self, key: String, body: Bytes) -> Response<Full<Bytes>> {
        let mut held = self.held();
        if held.room == 0 {
            return said(StatusCode::FORBIDDEN, "QuotaExceeded");
        }
        held.room -= 1;
        held.objects.insert(key, body);
        answer(StatusCode::OK, &[], Bytes::new())
    }

    /// `range`: as `bytes=0-4095`.
    fn get(&self, key: &str, range: Option<&str>) -> Response<Full<Bytes>> {
        let Some(object) = self.held().objects.get(key).cloned() else {
            return said(StatusCode::NOT_FOUND, "NoSuchKey");
        };
        let asked = range.and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
        let Some((first, last)) =
            asked.and_then(|(first, last)| Some((first.parse::<usize>().ok()?, last.parse::<usize>().ok()?)))
        else {
            return answer(StatusCode::OK, &[], object);
        };
        let end = object.len().min(last + 1);
        let part = format!("bytes {first}-{}/{}", end - 1, object.len());
        answer(StatusCode::PARTIAL_CONTENT, &[("content-range", &part)], object.slice(first..end))
    }

    fn list(&self, bucket: &str, query: &str) -> Response<Full<Bytes>> {
        let prefix = query.split('&').find_map(|part| part.strip_prefix("prefix=")).unwrap_or_default();
        let bucket = format!("{}/", bucket.trim_end_matches('/'));
        let prefix = format!("{bucket}{}", prefix.replace("%2F", "/"));
        let held = self.held();
        let found = held.objects.iter().filter(|(key, _)| key.starts_with(&prefix));
        let entries = found.map(|(key, object)| {
            let (key, size) = (&key[bucket.len()..], object.len());
            format!(
                "<Contents><Key>{key}</Key><LastModified>{MODIFIED_XML}</LastModified><ETag>\"1\"</ETag><Size>{size}</Size></Contents>"
            )
        });
        let entries: String = entries.collect();
        answer(StatusCode::OK, &[], format!("<ListBucketResult>{entries}</ListBucketResult>").into())
    }
}

fn said(status: StatusCode, code: &str) -> Response<Full<Bytes>> {
    answer(status, &[], format!("<Error><Code>{code}</Code><Message>{code}</Message></Error>").into())
}

fn answer(status: StatusCode, headers: &[(&str, &str)], body: Bytes) -> Response<Full<Bytes>> {
    let mut response = Response::builder().status(status).header("etag", "\"1\"").header("last-modified", MODIFIED);
    for (name, value) in headers {
        response = response.header(*name, *value);
    }
    response.body(Full::new(body)).expect("the headers are good")
}
