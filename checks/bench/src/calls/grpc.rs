//! A gRPC echo server and client. Both use tonic, as a typical application would.

use anyhow::{Context, Result};
use bytes::Bytes;
use http::uri::PathAndQuery;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::server::NamedService;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Streaming};
use weft_load::{BytesCodec, Echo};

/// The service's name.
pub(crate) const SERVICE: &str = Echo::NAME;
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
        let response = self.0.unary(Request::new(data.clone()), PathAndQuery::from_static(UNARY), BytesCodec).await?;
        anyhow::ensure!(response.get_ref().len() == data.len(), "the response length differs from the request's");
        Ok(())
    }

    /// Opens a bidirectional stream that echoes each message.
    pub(crate) async fn chat(&mut self) -> Result<(mpsc::Sender<Bytes>, Streaming<Bytes>)> {
        let (send, messages) = mpsc::channel(4);
        self.0.ready().await?;
        let messages = Request::new(ReceiverStream::new(messages));
        let responses = self.0.streaming(messages, PathAndQuery::from_static(CHAT), BytesCodec).await?;
        Ok((send, responses.into_inner()))
    }
}
