//! Compares calling a gRPC service through JSON transcoding with calling it natively.

use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use serde_json::json;
use tokio::net::TcpListener;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};
use weft_e2e::cluster::{Cluster, weft};
use weft_proto::demo::v1::greeter_client::GreeterClient;
use weft_proto::demo::v1::greeter_server::{Greeter, GreeterServer};
use weft_proto::demo::v1::{CountDownRequest, CountDownResponse, DESCRIPTORS, GreetRequest, GreetResponse};
use weft_sdk::{Channel, Tls};

use super::posts;
use crate::closed_loop::{LoadClient, measured};
use crate::figure::Figure;

pub(super) const SERVICE: &str = "weft.demo.v1.Greeter";
/// Calls in flight, each on its own connection.
const IN_FLIGHT: usize = 32;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Measures both kinds of call against an instance in this process.
pub(super) async fn all(cluster: &Cluster, time: Duration) -> Result<Vec<Figure>> {
    register(cluster).await?;
    let grpc = measured(cluster, "call over gRPC", async || greeters(cluster).await, 1, time).await?;
    let path = format!("/v1/call/{SERVICE}/Greet");
    let bodies = [Bytes::from(json!({"name": "you"}).to_string())];
    let template = (path.as_str(), "application/json", &bodies[..]);
    let json = measured(cluster, "call with JSON", async || posts(cluster, IN_FLIGHT, template).await, 1, time).await?;
    Ok(vec![grpc, json])
}

/// Starts an instance and registers it.
pub(super) async fn register(cluster: &Cluster) -> Result<()> {
    let address = serve().await?;
    weft(&[
        "--server",
        &cluster.addresses()[0],
        "service",
        "register",
        SERVICE,
        "--address",
        &address,
        "--check",
        "tcp",
    ])?;
    Ok(())
}

async fn serve() -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await.context("bind")?;
    let address = listener.local_addr()?.to_string();
    let reflection = tonic_reflection::server::Builder::configure().register_encoded_file_descriptor_set(DESCRIPTORS);
    let server = Server::builder().add_service(GreeterServer::new(GreeterService)).add_service(reflection.build_v1()?);
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    tokio::spawn(server.serve_with_incoming(incoming));
    Ok(address)
}

struct GreeterService;

#[tonic::async_trait]
impl Greeter for GreeterService {
    type CountDownStream = futures::stream::Empty<Result<CountDownResponse, Status>>;

    async fn greet(&self, request: Request<GreetRequest>) -> Result<Response<GreetResponse>, Status> {
        let greeting = format!("Hello, {}!", request.into_inner().name);
        Ok(Response::new(GreetResponse { greeting, instance: "bench".into() }))
    }

    async fn count_down(&self, _: Request<CountDownRequest>) -> Result<Response<Self::CountDownStream>, Status> {
        Ok(Response::new(futures::stream::empty()))
    }
}

pub(super) async fn greeters(cluster: &Cluster) -> Result<Vec<GreeterCaller>> {
    let mut all = Vec::new();
    for node in cluster.addresses().iter().cycle().take(IN_FLIGHT) {
        let channel = weft_sdk::channel(node, &Tls::default(), None, CONNECT_TIMEOUT).await?;
        all.push(GreeterCaller(GreeterClient::new(channel)));
    }
    Ok(all)
}

pub(super) struct GreeterCaller(pub(super) GreeterClient<Channel>);

impl LoadClient for GreeterCaller {
    async fn send_request(&mut self, _: usize) -> Result<()> {
        self.0.greet(GreetRequest { name: "you".into() }).await?;
        Ok(())
    }
}
