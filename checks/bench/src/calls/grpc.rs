//! A gRPC echo server and client. Both use tonic, as a typical application would.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::pin::Pin;
use std::task::{Context, Poll};

use anyhow::{Context as _, Result};
use bytes::{Buf, BufMut, Bytes};
use futures::{Stream, StreamExt};
use http::uri::PathAndQuery;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::server::{NamedService, StreamingService, UnaryService};
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Response, Status, Streaming};

/// The service's name.
pub(crate) const SERVICE: &str = "bench.Echo";
const UNARY: &str = "/bench.Echo/Unary";
const CHAT: &str = "/bench.Echo/Chat";

/// Serves on a free loopback port until killed. Prints the port first.
pub(crate) async fn serve() -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await.context("bind")?;
    println!("{}", listener.local_addr()?.port());
    // The server's `tcp_nodelay` setting does not apply to connections from an external listener.
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    Ok(Server::builder().add_service(Echo).serve_with_incoming(incoming).await?)
}

/// Connects to an echo server, or to a proxy in front of it.
pub(crate) async fn connect(address: &str) -> Result<EchoClient> {
    Ok(EchoClient::over(channel(address).await?))
}

/// Opens a plain channel to `address`.
pub(super) async fn channel(address: &str) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?.tcp_nodelay(true);
    endpoint.connect().await.with_context(|| format!("connect to {address}"))
}

/// Either a tonic channel or an SDK channel, which adds TLS and a token.
pub(crate) trait GrpcChannel:
    GrpcService<Body, ResponseBody = Body, Error = tonic::transport::Error, Future: Send> + Clone + Send + 'static
{
}

impl GrpcChannel for Channel {}
impl GrpcChannel for weft_sdk::Channel {}

/// The client's side of one connection.
#[derive(Clone)]
pub(crate) struct EchoClient<C = Channel>(tonic::client::Grpc<C>);

impl<C: GrpcChannel> EchoClient<C> {
    pub(super) fn over(channel: C) -> EchoClient<C> {
        EchoClient(tonic::client::Grpc::new(channel))
    }

    /// Makes one unary call and checks the response's length.
    pub(crate) async fn unary(&mut self, data: Bytes) -> Result<()> {
        self.0.ready().await?;
        let response = self.0.unary(Request::new(data.clone()), PathAndQuery::from_static(UNARY), Raw).await?;
        anyhow::ensure!(response.get_ref().len() == data.len(), "the response length differs from the request's");
        Ok(())
    }

    /// Opens a bidirectional stream that echoes each message.
    pub(crate) async fn chat(&mut self) -> Result<(mpsc::Sender<Bytes>, Streaming<Bytes>)> {
        let (send, messages) = mpsc::channel(4);
        self.0.ready().await?;
        let messages = Request::new(ReceiverStream::new(messages));
        let responses = self.0.streaming(messages, PathAndQuery::from_static(CHAT), Raw).await?;
        Ok((send, responses.into_inner()))
    }
}

#[derive(Clone, Copy)]
struct Echo;

impl NamedService for Echo {
    const NAME: &'static str = SERVICE;
}

impl tower::Service<http::Request<Body>> for Echo {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<http::Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(async move {
            let mut grpc = tonic::server::Grpc::new(Raw);
            Ok(match request.uri().path() {
                CHAT => grpc.streaming(Echo, request).await,
                _ => grpc.unary(Echo, request).await,
            })
        })
    }
}

impl UnaryService<Bytes> for Echo {
    type Response = Bytes;
    type Future = Ready<Result<Response<Bytes>, Status>>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        ready(Ok(Response::new(request.into_inner())))
    }
}

impl StreamingService<Bytes> for Echo {
    type Response = Bytes;
    type ResponseStream = Pin<Box<dyn Stream<Item = Result<Bytes, Status>> + Send>>;
    type Future = Ready<Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<Streaming<Bytes>>) -> Self::Future {
        ready(Ok(Response::new(request.into_inner().boxed())))
    }
}

/// A codec that passes bytes through unchanged.
#[derive(Clone, Copy)]
struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Raw;
    type Decoder = Raw;

    fn encoder(&mut self) -> Raw {
        Raw
    }

    fn decoder(&mut self) -> Raw {
        Raw
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, data: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(data);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
