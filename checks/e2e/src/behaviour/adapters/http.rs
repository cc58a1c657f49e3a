//! Plain HTTP requests: publishing, polling a group, and reading pages.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use http::header::{CONTENT_TYPE, HOST};
use http::request::Builder;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tonic::async_trait;
use weft_sdk::{Ack, Event};

use super::cloudevents::{read_cursor, read_delivery, read_event, read_problem, write_event, write_start};
use crate::behaviour::frontend::{
    Consumer, Cursor, Delivery, Frontend, Membership, Observer, Publish, Rejection, Start, Stored,
};

/// Sends a request on a new connection.
pub(super) async fn send(address: &str, request: Builder, body: String) -> Result<Response<Incoming>> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    let (mut client, connection) = hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
    tokio::spawn(connection);
    Ok(client.send_request(request.header(HOST, address).body(Full::new(Bytes::from(body)))?).await?)
}

/// Returns the body of a successful response, which is null if it is empty.
pub(super) async fn successful(response: Response<Incoming>) -> Result<Value> {
    let is_success = response.status().is_success();
    let body = json_body(response).await?;
    if !is_success {
        bail!(read_problem(&body));
    }
    Ok(body)
}

async fn json_body(response: Response<Incoming>) -> Result<Value> {
    let body = response.into_body().collect().await?.to_bytes();
    if body.is_empty() { Ok(Value::Null) } else { Ok(serde_json::from_slice(&body)?) }
}

pub(super) struct HttpPolling;

#[async_trait]
impl Frontend for HttpPolling {
    fn name(&self) -> &'static str {
        "http"
    }

    fn polls(&self) -> bool {
        true
    }

    fn has_sessions(&self) -> bool {
        false
    }

    async fn publish(&self, address: &str, publish: Publish<'_>) -> Result<Vec<Result<Stored, Rejection>>> {
        let ack = if publish.ack == Ack::Handled { "handled" } else { "committed" };
        let request = Request::post(format!("/v1/topics/{}/events?ack={ack}", publish.topic));
        if let [event] = publish.events {
            let request = request.header(CONTENT_TYPE, "application/cloudevents+json");
            let receipt = successful(send(address, request, write_event(event)?.to_string()).await?).await?;
            return Ok(vec![Ok(stored(&receipt)?)]);
        }

        let request = request.header(CONTENT_TYPE, "application/cloudevents-batch+json");
        let batch = Value::Array(publish.events.iter().map(write_event).collect::<Result<_>>()?);
        let body = json_body(send(address, request, batch.to_string()).await?).await?;
        let result = |result: &Value| match result.get("receipt") {
            Some(receipt) => stored(receipt).map(Ok),
            None => Ok(Err(read_problem(&result["error"]))),
        };
        body["results"].as_array().ok_or_else(|| read_problem(&body))?.iter().map(result).collect()
    }

    async fn join(&self, address: &str, membership: Membership<'_>) -> Result<Box<dyn Consumer>> {
        let Membership { topic, group, prefetch } = membership;
        let path = format!("/v1/topics/{topic}/groups/{group}");
        Ok(Box::new(GroupPoller { address: address.into(), path, prefetch, fetched: VecDeque::new() }))
    }

    async fn observe(&self, address: &str, topic: &str, start: Start) -> Result<Box<dyn Observer>> {
        Ok(Box::new(PageReader { address: address.into(), topic: topic.into(), start }))
    }
}

fn stored(receipt: &Value) -> Result<Stored> {
    Ok(Stored {
        partition: receipt["partition"].as_u64().context("a partition")?.try_into()?,
        offset: receipt["offset"].as_u64(),
        ticket: receipt["ticket"].as_u64(),
        duplicate: receipt["duplicate"] == true,
    })
}

struct GroupPoller {
    address: String,
    path: String,
    prefetch: u32,
    fetched: VecDeque<Delivery>,
}

impl GroupPoller {
    async fn post(&self, action: &str, body: String) -> Result<Value> {
        successful(send(&self.address, Request::post(format!("{}/{action}", self.path)), body).await?).await
    }
}

#[async_trait]
impl Consumer for GroupPoller {
    async fn receive(&mut self, wait: Duration) -> Result<Option<Delivery>> {
        if self.fetched.is_empty() {
            let next = format!("next?max={}&wait={}ms", self.prefetch, wait.as_millis());
            let body = self.post(&next, String::new()).await?;
            self.fetched =
                body["events"].as_array().context("events")?.iter().map(read_delivery).collect::<Result<_>>()?;
        }
        Ok(self.fetched.pop_front())
    }

    async fn ack(&mut self, token: &str) -> Result<()> {
        self.post("ack", json!({"tokens": [token]}).to_string()).await.map(drop)
    }

    async fn nack(&mut self, token: &str, reason: &str, park: bool) -> Result<()> {
        self.post("nack", json!({"tokens": [token], "reason": reason, "park": park}).to_string()).await.map(drop)
    }
}

struct PageReader {
    address: String,
    topic: String,
    start: Start,
}

#[async_trait]
impl Observer for PageReader {
    async fn receive(&mut self, wait: Duration) -> Result<Option<(Event, Cursor)>> {
        let from = write_start(&self.start);
        let page = format!("/v1/topics/{}/events?limit=1&wait={}ms&from={from}", self.topic, wait.as_millis());
        let response = send(&self.address, Request::get(page), String::new()).await?;
        let cursor = response.headers().get("last-event-id").cloned();
        let events = successful(response).await?;

        let cursor = read_cursor(cursor.context("a page has a cursor")?.to_str()?)?;
        self.start = Start::Cursor(cursor.clone());
        events.get(0).map(|event| Ok((read_event(event)?, cursor))).transpose()
    }
}
