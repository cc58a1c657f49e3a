//! The ways to process a topic's events into outputs. Each attempt has its own number, which its outputs carry in their IDs.

use std::convert::Infallible;
use std::future::ready;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result};
use http::{HeaderMap, Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use turmoil::net::{TcpListener, TcpStream};
use weft_sdk::{Client, Delivery, Event, Output, Retry, handlers};

use crate::history::{History, HistoryEvent};
use crate::workload::ms;

pub const GROUP: &str = "stage";
/// The topic that gets a second output of every ack.
pub const AUDIT: &str = "audit";
pub const ACK_DEADLINE_MS: u32 = 1_000;
pub const SERVICE_PORT: u16 = 9_100;
pub const WEBHOOK_PORT: u16 = 9_101;
/// One attempt in this many takes longer than the ack deadline, so that two attempts for one event compete.
const LATE_ONE_IN: u64 = 61;

/// One step of a pipeline.
#[derive(Clone)]
pub struct Stage {
    pub source: String,
    pub destination: String,
    pub history: History,
    pub attempts: Arc<AtomicU64>,
}

impl Stage {
    /// Records an attempt, and returns its number and its outputs.
    fn process(&self, partition: u32, offset: u64, key: &[u8]) -> (u64, [Output; 2]) {
        let ack = self.attempts.fetch_add(1, Ordering::Relaxed);
        let topic = self.source.clone();
        self.history.add(&self.source, HistoryEvent::OutputsInvoke { ack, topic, partition, offset, outputs: 2 });
        let event = |index| Event { id: format!("{ack}.{index}"), ..weft_sdk::event(key.to_vec(), "") };
        (ack, [weft_sdk::output(&self.destination, event(0)), weft_sdk::output(AUDIT, event(1))])
    }

    /// Consumes through the SDK for ever.
    pub async fn consume(self, client: Client) {
        loop {
            if let Ok(mut consumer) = client.subscriber(&self.source).credit(16).group(GROUP).await {
                let error = loop {
                    match consumer.next().await {
                        Ok(delivery) => drop(tokio::spawn(self.clone().ack(delivery))),
                        Err(error) => break error.to_string(),
                    }
                };
                self.history.add(&self.source, HistoryEvent::ClientError { error });
            }
            sleep(ms(100)).await;
        }
    }

    async fn ack(self, delivery: Delivery) {
        let (ack, outputs) = self.process(delivery.partition, delivery.offset, &delivery.event.key);
        work(ack).await;
        match delivery.handle.ack_and_publish_confirmed(outputs).await {
            Ok(()) => self.history.add(&self.source, HistoryEvent::OutputsOk { ack }),
            Err(error) if error.retry() == Retry::IfIdempotent || matches!(error, weft_sdk::Error::Closed) => {}
            Err(error) => self.history.add(&self.source, HistoryEvent::OutputsFail { ack, error: error.to_string() }),
        }
    }

    /// Serves a gRPC handler.
    pub async fn serve_handler(self) -> Result<()> {
        let service = handlers::service(move |pushed| {
            let (ack, outputs) = self.process(pushed.partition, pushed.offset, &pushed.event.unwrap_or_default().key);
            async move {
                work(ack).await;
                handlers::publish(outputs)
            }
        });
        let listener = TcpListener::bind(("0.0.0.0", SERVICE_PORT)).await?;
        loop {
            let io = TokioIo::new(listener.accept().await?.0);
            let service = TowerToHyperService::new(service.clone());
            tokio::spawn(async move { auto::Builder::new(TokioExecutor::new()).serve_connection(io, service).await });
        }
    }

    /// Serves a webhook.
    pub async fn serve_webhook(self) -> Result<()> {
        let listener = TcpListener::bind(("0.0.0.0", WEBHOOK_PORT)).await?;
        let service = tower::service_fn(move |request: Request<Incoming>| {
            ready(Ok::<_, Infallible>(self.webhook_response(request.headers()).expect("a response")))
        });
        loop {
            let io = TokioIo::new(listener.accept().await?.0);
            let service = TowerToHyperService::new(service.clone());
            tokio::spawn(async move { auto::Builder::new(TokioExecutor::new()).serve_connection(io, service).await });
        }
    }

    fn webhook_response(&self, headers: &HeaderMap) -> http::Result<Response<String>> {
        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let (Ok(partition), Ok(offset)) = (text("ce-weftpartition").parse(), text("ce-weftoffset").parse()) else {
            return Response::builder().header("webhook-allowed-origin", "*").body(String::new());
        };
        let (_, outputs) = self.process(partition, offset, text("ce-partitionkey").as_bytes());
        let response = Response::builder().status(StatusCode::ACCEPTED).header("weft-verdict", "accepted");
        let response = response.header("content-type", "application/vnd.weft.outputs+json");
        response.body(json!({"publish": to_json(outputs)}).to_string())
    }

    /// Polls one node over HTTP for ever.
    pub async fn poll(self, server: String) {
        loop {
            if self.poll_once(&server).await.is_err() {
                sleep(ms(100)).await;
            }
        }
    }

    async fn poll_once(&self, server: &str) -> Result<()> {
        let group = format!("/v1/topics/{}/groups/{GROUP}", self.source);
        let (_, body) = post(server, &format!("{group}/next?wait=1s&max=16"), String::new()).await?;
        let polled: Value = serde_json::from_slice(&body)?;
        let mut numbers = Vec::new();
        let mut acks = Vec::new();
        for delivery in polled["events"].as_array().context("no events")? {
            let event = &delivery["event"];
            let number = |name: &str| event[name].to_string().trim_matches('"').parse::<u64>().expect("a number");
            let key = event["partitionkey"].as_str().expect("a key").as_bytes();
            let (ack, outputs) = self.process(number("weftpartition") as u32, number("weftoffset"), key);
            numbers.push(ack);
            acks.push(json!({"tokens": [delivery["token"]], "publish": to_json(outputs)}));
        }
        if !acks.is_empty() {
            let (status, body) = post(server, &format!("{group}/ack"), json!({"acks": acks}).to_string()).await?;
            assert_ne!(status, StatusCode::BAD_REQUEST, "{}", String::from_utf8_lossy(&body));
            if status == StatusCode::NO_CONTENT {
                numbers.into_iter().for_each(|ack| self.history.add(&self.source, HistoryEvent::OutputsOk { ack }));
            }
        }
        Ok(())
    }
}

async fn work(attempt: u64) {
    let is_late = attempt.is_multiple_of(LATE_ONE_IN);
    sleep(ms(if is_late { u64::from(ACK_DEADLINE_MS) + attempt % 7 * 150 } else { attempt % 5 })).await;
}

fn to_json(outputs: [Output; 2]) -> Value {
    let entry = |output: Output| {
        let Event { id, key, .. } = output.event.unwrap_or_default();
        let key = String::from_utf8_lossy(&key);
        let event = json!({"specversion": "1.0", "id": id, "source": "/sim", "type": "step", "partitionkey": key});
        json!({"topic": output.topic, "event": event})
    };
    outputs.into_iter().map(entry).collect()
}

async fn post(server: &str, path: &str, body: String) -> Result<(StatusCode, Vec<u8>)> {
    let exchange = async {
        let stream = TcpStream::connect(server.parse::<SocketAddr>()?).await?;
        let (sender, connection) = h2::client::handshake(stream).await?;
        tokio::spawn(connection);
        let request = Request::builder().method(Method::POST).uri(format!("http://{server}{path}")).body(())?;
        let (response, mut out) = sender.ready().await?.send_request(request, body.is_empty())?;
        if !body.is_empty() {
            out.send_data(body.into(), true)?;
        }
        let mut response = response.await?;
        let mut whole = Vec::new();
        while let Some(data) = response.body_mut().data().await {
            whole.extend_from_slice(&data?);
        }
        anyhow::Ok((response.status(), whole))
    };
    timeout(ms(3_000), exchange).await?
}
