//! Serves the console of a fake cluster, for previewing pages during development: `cargo run -p weft-console --example
//! look`.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a development tool, which never runs inside a node"
)]

#[path = "../src/tests/fake/mod.rs"]
mod fake;

use std::convert::Infallible;
use std::sync::Arc;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
// The fake backend names these as `crate::...`.
use weft_console::*;

/// The listen address, unless the first argument overrides it.
const ADDRESS: &str = "127.0.0.1:7493";

#[tokio::main(flavor = "current_thread")]
async fn main() -> std::io::Result<()> {
    let address = std::env::args().nth(1).unwrap_or_else(|| ADDRESS.to_owned());
    let is_empty = std::env::args().nth(2).is_some_and(|how| how == "empty");
    let console = Console::new(Arc::new(fake::FakeBackend::new(is_empty)), Vec::new());
    if !is_empty {
        fake::incident::record(&console);
    }
    let listener = TcpListener::bind(&address).await?;
    println!("http://{address}/console");
    loop {
        let (stream, from) = listener.accept().await?;
        let console = console.clone();
        let service = service_fn(move |request| {
            let console = console.clone();
            async move { Ok::<_, Infallible>(console.respond(request, from, CancellationToken::new()).await) }
        });
        tokio::spawn(async move { http1::Builder::new().serve_connection(TokioIo::new(stream), service).await });
    }
}
