//! Tests of key refreshes against a JWKS endpoint that behaves like Kubernetes'.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests run outside a simulated node")]

use std::convert::Infallible;

use bytes::Bytes;
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde_json::json;
use tempfile::NamedTempFile;
use tokio::net::TcpListener;
use weft_host::disk::OsDisk;
use weft_host::production::Production;

use super::*;
use crate::jwt::tests::{Issuer, claims, config};

/// A fake JWKS endpoint: the bearer token that it requires, and the key set that it returns.
struct Endpoint {
    token: &'static str,
    key_set: String,
    requests: usize,
}

impl Endpoint {
    fn respond(&mut self, headers: &HeaderMap) -> Response<Full<Bytes>> {
        self.requests += 1;
        let header = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let status = if header("authorization") != format!("Bearer {}", self.token) {
            StatusCode::UNAUTHORIZED
        } else if header("accept").contains("application/jwk-set+json") {
            StatusCode::OK
        } else {
            StatusCode::NOT_ACCEPTABLE
        };
        Response::builder().status(status).body(self.key_set.clone().into()).unwrap()
    }
}

struct Fixture {
    provider: Arc<IdentityProvider>,
    endpoint: Arc<Mutex<Endpoint>>,
    token_file: NamedTempFile,
    reload: Arc<Notify>,
}

impl Fixture {
    /// Starts an endpoint with key 1, and a provider that has loaded it.
    async fn start() -> Fixture {
        let endpoint = Endpoint { token: "first", key_set: Issuer::new(1).key_set("1"), requests: 0 };
        let endpoint = Arc::new(Mutex::new(endpoint));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let jwks = format!("http://{}/openid/v1/jwks", listener.local_addr().unwrap());
        let served = endpoint.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let service = hyper::service::service_fn(|request: Request<Incoming>| {
                    std::future::ready(Ok::<_, Infallible>(served.lock().respond(request.headers())))
                });
                let _ =
                    hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
            }
        });
        let token_file = NamedTempFile::new().unwrap();
        std::fs::write(&token_file, "\u{feff}first\r\n").unwrap();
        let config = JwtConfig { jwks, jwks_token_file: token_file.path().into(), ..config() };
        let host = Arc::new(Production::new(Arc::new(OsDisk)));
        let provider = Arc::new(IdentityProvider::new(host, config, Arc::new(|_| {})));
        let reload = Arc::new(Notify::new());
        tokio::spawn(provider.clone().refresh_loop(reload.clone()));
        provider.refreshes_finished.subscribe().wait_for(|finished| *finished > 0).await.unwrap();
        Fixture { provider, endpoint, token_file, reload }
    }

    async fn reload(&self) {
        let started = self.provider.refreshes_started.load(Ordering::SeqCst);
        self.reload.notify_one();
        self.provider.refreshes_finished.subscribe().wait_for(|finished| *finished > started).await.unwrap();
    }

    /// Authenticates a token signed with key `id`, as a frontend does.
    async fn authenticate(&self, id: u8) -> Result<(), ErrorCode> {
        let token = token(id);
        if let Some(refresh) = self.provider.refresh_for(&token) {
            refresh.await;
        }
        self.provider.caller(&token).map(drop).map_err(|error| error.code())
    }
}

fn token(id: u8) -> String {
    let header = json!({"alg": "EdDSA", "kid": id.to_string()});
    Issuer::new(id).signed(&header, &claims(json!({"exp": 32_503_680_000_i64})))
}

#[tokio::test]
async fn the_first_token_of_a_new_key_waits_for_the_refresh() {
    let fixture = Fixture::start().await;
    assert_eq!(fixture.authenticate(1).await, Ok(()));
    std::fs::write(&fixture.token_file, "second").unwrap();
    *fixture.endpoint.lock() = Endpoint { token: "second", key_set: Issuer::new(2).key_set("2"), requests: 0 };
    assert_eq!(fixture.authenticate(2).await, Ok(()));
}

#[tokio::test]
async fn invented_key_ids_share_one_refresh_and_are_then_rejected() {
    let fixture = Fixture::start().await;
    let tokens: Vec<String> = (2..20).map(token).collect();
    let refreshes: Vec<_> = tokens.iter().map(|token| fixture.provider.refresh_for(token).unwrap()).collect();
    for refresh in refreshes {
        refresh.await;
    }
    assert_eq!(fixture.provider.caller(&tokens[0]).unwrap_err().code(), ErrorCode::Unauthenticated);
    assert_eq!(fixture.endpoint.lock().requests, 2);
}

#[tokio::test]
async fn a_failed_refresh_keeps_the_keys_and_makes_a_new_key_retryable() {
    let fixture = Fixture::start().await;
    fixture.endpoint.lock().key_set = "<html>".into();
    assert_eq!(fixture.authenticate(2).await, Err(ErrorCode::NotReady));
    assert_eq!(fixture.authenticate(1).await, Ok(()));
}

#[tokio::test]
async fn an_empty_key_set_withdraws_all_keys() {
    let fixture = Fixture::start().await;
    assert_eq!(fixture.authenticate(1).await, Ok(()));
    fixture.endpoint.lock().key_set = r#"{"keys": []}"#.into();
    fixture.reload().await;
    assert_eq!(fixture.authenticate(1).await, Err(ErrorCode::Unauthenticated));
}
