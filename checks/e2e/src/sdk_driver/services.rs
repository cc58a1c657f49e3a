//! The driver's echo service, and calls to it through the SDK's channel.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context, Result};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tonic::Status;
use tonic::body::Body;
use weft_load::BytesCodec;
use weft_proto::v1::{SlotEpoch, SubmitCallRequest};
use weft_sdk::{Client, SlotWatch};

use super::command::Command;
use super::events::{decode, encode};
use super::{Signal, print};

pub(super) async fn serve(client: Client, command: Command, stop: Signal) -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = command.address.clone().unwrap_or(listener.local_addr()?.to_string());
    let registered = async {
        let mut instance = client.services().instance(&command.service, &address);
        if let Some(ttl_ms) = command.ttl_ms {
            instance = instance.ttl(Duration::from_millis(ttl_ms));
        }
        let registration = instance.register().await?;
        print(command.id, "registered", json!(true));
        let slots = client.services().watch_slots(&command.service, &address);
        tokio::select! { failed = print_slots(command.id, slots) => failed?, _ = stop => {} }
        registration.close().await.map_err(anyhow::Error::from)
    };
    tokio::select! { failed = accept(listener) => failed, outcome = registered => outcome }
}

async fn print_slots(id: u64, mut watch: SlotWatch) -> Result<()> {
    let slots = |list: &[SlotEpoch]| list.iter().map(|it| it.slot).collect::<Value>();
    loop {
        let change = watch.next().await?;
        print(id, "slots", json!({ "gained": slots(&change.gained), "lost": slots(&change.lost) }));
    }
}

async fn accept(listener: TcpListener) -> Result<()> {
    loop {
        let (socket, _) = listener.accept().await?;
        socket.set_nodelay(true)?;
        let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        tokio::spawn(server.serve_connection(TokioIo::new(socket), hyper::service::service_fn(echo)));
    }
}

/// A gRPC response is framed like its request, so the body is returned unchanged.
async fn echo(request: Request<Incoming>) -> Result<Response<Body>, hyper::Error> {
    if !request.uri().path().ends_with("/Echo") {
        return Ok(Status::unimplemented("the only method is Echo").into_http());
    }
    let message = request.into_body().collect().await?.to_bytes();
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    let body = Full::new(message).with_trailers(std::future::ready(Some(Ok::<_, Infallible>(trailers))));
    let mut response = Response::new(Body::new(body));
    response.headers_mut().insert("content-type", HeaderValue::from_static("application/grpc"));
    Ok(response)
}

pub(super) async fn call(client: Client, command: Command) -> Result<Value> {
    let mut request = tonic::Request::new(decode(&command.data)?);
    if !command.key.is_empty() {
        request.metadata_mut().insert("weft-key", command.key.parse()?);
    }
    if !command.idempotency_key.is_empty() {
        request.metadata_mut().insert("idempotency-key", command.idempotency_key.parse()?);
    }
    let path = format!("/{}/Echo", command.service).parse()?;
    let mut grpc = tonic::client::Grpc::new(client.channel());
    grpc.ready().await.ok().context("the channel is not ready")?;
    let response = grpc.unary(request, path, BytesCodec).await.map_err(weft_sdk::Error::from)?;
    Ok(json!({ "data": encode(response.get_ref()) }))
}

pub(super) async fn queued_call(client: Client, command: Command) -> Result<Value> {
    let calls = client.calls();
    let call = match command.op.as_str() {
        "get_call" => calls.get(&command.call_id).await?,
        "wait_call" => calls.wait(&command.call_id, Duration::from_millis(command.wait_ms)).await?,
        "cancel_call" => calls.cancel(&command.call_id).await?,
        _ => {
            let request = SubmitCallRequest {
                service: command.service,
                method: "Echo".to_owned(),
                body: decode(&command.data)?,
                idempotency_key: command.idempotency_key,
                ..SubmitCallRequest::default()
            };
            calls.submit_request(request).await?
        }
    };
    let state = call.state().as_str_name().trim_start_matches("CALL_STATE_");
    Ok(json!({ "call_id": call.id, "state": state, "data": encode(&call.response.unwrap_or_default().body) }))
}
