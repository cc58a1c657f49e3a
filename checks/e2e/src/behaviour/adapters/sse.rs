//! Server-sent events, as `EventSource` reads them.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use http::Request;
use http::header::ACCEPT;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::time::timeout;
use tonic::async_trait;
use weft_sdk::Event;

use super::cloudevents::{read_cursor, read_event, read_problem, write_start};
use super::http::{send, successful};
use crate::behaviour::frontend::{Cursor, Frontend, Observer, Start};

pub(super) struct ServerSentEvents;

#[async_trait]
impl Frontend for ServerSentEvents {
    fn name(&self) -> &'static str {
        "sse"
    }

    async fn observe(&self, address: &str, topic: &str, start: Start) -> Result<Box<dyn Observer>> {
        // A browser reconnects to the same URL, and adds the header.
        let mut request =
            Request::get(format!("/v1/topics/{topic}/events?from=earliest")).header(ACCEPT, "text/event-stream");
        if matches!(start, Start::Cursor(_)) {
            request = request.header("last-event-id", write_start(&start));
        }
        let response = send(address, request, String::new()).await?;
        if response.status() != 200 {
            bail!("the response is not a stream: {}", successful(response).await?);
        }
        Ok(Box::new(EventStream { body: response.into_body(), buffer: Vec::new() }))
    }
}

struct EventStream {
    body: Incoming,
    buffer: Vec<u8>,
}

impl EventStream {
    /// Cancel-safe.
    async fn next_event(&mut self) -> Result<(Event, Cursor)> {
        loop {
            let Some(end) = self.buffer.windows(2).position(|pair| pair == b"\n\n") else {
                let frame = self.body.frame().await.context("the stream ended")??;
                self.buffer.extend(frame.into_data().unwrap_or_default());
                continue;
            };
            let message = String::from_utf8(self.buffer.drain(..end + 2).collect())?;
            let field =
                |name| message.lines().filter_map(|line| line.strip_prefix(name)).collect::<Vec<_>>().join("\n");
            let data = field("data: ");
            if data.is_empty() {
                continue;
            }
            let data = serde_json::from_str(&data)?;
            if field("event: ") == "problem" {
                bail!(read_problem(&data));
            }
            return Ok((read_event(&data)?, read_cursor(&field("id: "))?));
        }
    }
}

#[async_trait]
impl Observer for EventStream {
    async fn receive(&mut self, wait: Duration) -> Result<Option<(Event, Cursor)>> {
        timeout(wait, self.next_event()).await.ok().transpose()
    }
}
