//! An HTTP/1.1 client and echo server. Both use hyper, as a typical application would.

use std::convert::Infallible;
use std::future::ready;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::header::{CONTENT_TYPE, HOST};
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};

use crate::closed_loop::LoadClient;

/// The host name by which nodes route requests to the echo server.
pub(crate) const ECHO_HOST: &str = "echo.bench";

/// Serves on a free loopback port until killed. Prints the port first.
pub(crate) async fn serve() -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await.context("bind")?;
    println!("{}", listener.local_addr()?.port());
    let echo = service_fn(|request: Request<Incoming>| ready(Ok::<_, Infallible>(Response::new(request.into_body()))));
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        // The task ends when the client disconnects.
        tokio::spawn(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), echo));
    }
}

/// A client connection with one request in flight at a time.
pub(crate) struct Connection {
    requests: SendRequest<Full<Bytes>>,
}

impl Connection {
    pub(crate) async fn open(address: &str) -> Result<Connection> {
        let stream = TcpStream::connect(address).await.with_context(|| format!("connect to {address}"))?;
        stream.set_nodelay(true)?;
        let (requests, connection) = handshake(TokioIo::new(stream)).await?;
        // Connection errors surface through the requests.
        tokio::spawn(connection);
        Ok(Connection { requests })
    }

    /// Sends a request and waits for the response head. Fails unless the status is 2xx.
    pub(crate) async fn send(&mut self, request: Request<Full<Bytes>>) -> Result<Response<Incoming>> {
        self.requests.ready().await?;
        let response = self.requests.send_request(request).await?;
        if response.status().is_success() {
            return Ok(response);
        }
        let status = response.status();
        let why = response.into_body().collect().await?.to_bytes();
        anyhow::bail!("{status}: {}", String::from_utf8_lossy(&why))
    }
}

/// A client that posts its bodies in rotation.
pub(crate) struct PostClient {
    pub(crate) connection: Connection,
    pub(crate) host: &'static str,
    pub(crate) path: String,
    pub(crate) content_type: &'static str,
    pub(crate) bodies: Vec<Bytes>,
}

impl PostClient {
    /// Connects to an echo server, or to a proxy in front of it.
    pub(crate) async fn to_echo(address: &str, bytes: usize) -> Result<PostClient> {
        let connection = Connection::open(address).await?;
        let bodies = vec![vec![b'x'; bytes].into()];
        Ok(PostClient { connection, host: ECHO_HOST, path: "/echo".into(), content_type: "text/plain", bodies })
    }
}

impl LoadClient for PostClient {
    async fn send_request(&mut self, turn: usize) -> Result<()> {
        let request = Request::post(&self.path).header(HOST, self.host).header(CONTENT_TYPE, self.content_type);
        let body = self.bodies[turn % self.bodies.len()].clone();
        let response = self.connection.send(request.body(Full::new(body.clone()))?).await?;
        let response = response.into_body().collect().await?.to_bytes();
        ensure!(
            self.host != ECHO_HOST || response.len() == body.len(),
            "the response length differs from the request's"
        );
        Ok(())
    }
}
