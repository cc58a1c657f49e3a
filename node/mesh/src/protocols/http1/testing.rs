//! An HTTP instance for tests.

#![allow(clippy::disallowed_methods, reason = "tests run outside a simulated node")]

use parking_lot::Mutex;
use std::sync::Arc;

use bytes::Bytes;
use http::header::UPGRADE;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;

use crate::testing::MemoryNet;

/// The number of connections that an instance has accepted, and the requests that it has received.
#[derive(Clone, Default)]
pub struct ReceivedRequests {
    pub connections: Arc<Mutex<usize>>,
    pub requests: Arc<Mutex<Vec<String>>>,
}

/// Starts an instance on `port` that echoes bodies and WebSocket data. A request for `/vanish` closes its connection.
pub fn serve(net: &MemoryNet, port: u16) -> ReceivedRequests {
    let mut accepted = net.take(port);
    let seen = ReceivedRequests::default();
    let shared = seen.clone();
    tokio::spawn(async move {
        while let Some(io) = accepted.recv().await {
            *shared.connections.lock() += 1;
            let shared = shared.clone();
            let service = service_fn(move |request| respond(shared.clone(), request));
            let serving = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(io), service);
            tokio::spawn(serving.with_upgrades());
        }
    });
    seen
}

async fn respond(
    seen: ReceivedRequests,
    mut request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, &'static str> {
    seen.requests.lock().push(format!("{} {}", request.method(), request.uri()));
    let status = if request.uri().path() == "/teapot" { StatusCode::IM_A_TEAPOT } else { StatusCode::OK };
    if request.uri().path() == "/vanish" {
        return Err("gone");
    }
    if let Some(protocol) = request.headers().get(UPGRADE).cloned() {
        tokio::spawn(echo(hyper::upgrade::on(&mut request)));
        let mut response = Response::new(Full::default());
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        response.headers_mut().insert(UPGRADE, protocol);
        return Ok(response);
    }
    let body = request.into_body().collect().await.map_err(|_| "a broken body")?.to_bytes();
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    Ok(response)
}

async fn echo(connection: OnUpgrade) {
    let (mut read, mut write) = tokio::io::split(TokioIo::new(connection.await.expect("an upgrade")));
    tokio::io::copy(&mut read, &mut write).await.expect("an echo");
    write.shutdown().await.expect("an end");
}
