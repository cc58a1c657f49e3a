//! WebSocket consumers and observers.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures::{SinkExt, StreamExt};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_tungstenite::{WebSocketStream, client_async};
use tonic::async_trait;
use weft_sdk::Event;

use super::cloudevents::{read_cursor, read_delivery, read_event, read_problem, write_start};
use crate::behaviour::frontend::{Consumer, Cursor, Delivery, Frontend, Membership, Observer, Start};

pub(super) struct WebSocket;

#[async_trait]
impl Frontend for WebSocket {
    fn name(&self) -> &'static str {
        "websocket"
    }

    async fn join(&self, address: &str, membership: Membership<'_>) -> Result<Box<dyn Consumer>> {
        let Membership { topic, group, prefetch } = membership;
        Ok(Box::new(Socket::open(address, &format!("{topic}/groups/{group}/ws?credit={prefetch}")).await?))
    }

    async fn observe(&self, address: &str, topic: &str, start: Start) -> Result<Box<dyn Observer>> {
        Ok(Box::new(Socket::open(address, &format!("{topic}/ws?from={}", write_start(&start))).await?))
    }
}

struct Socket {
    stream: WebSocketStream<TcpStream>,
    /// Event frames that arrived while an ack was awaited.
    events: VecDeque<Value>,
}

impl Socket {
    async fn open(address: &str, path: &str) -> Result<Socket> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        match client_async(format!("ws://{address}/v1/topics/{path}"), socket).await {
            Ok((stream, _)) => Ok(Socket { stream, events: VecDeque::new() }),
            Err(Error::Http(response)) => {
                bail!(read_problem(&serde_json::from_slice(response.body().as_deref().unwrap_or_default())?))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Cancel-safe.
    async fn read(&mut self) -> Result<Value> {
        loop {
            if let Message::Text(text) = self.stream.next().await.context("the connection ended")?? {
                let frame: Value = serde_json::from_str(&text)?;
                if frame["type"] == "problem" {
                    bail!(read_problem(&frame["problem"]));
                }
                return Ok(frame);
            }
        }
    }

    async fn next_event(&mut self, wait: Duration) -> Result<Option<Value>> {
        match self.events.pop_front() {
            Some(frame) => Ok(Some(frame)),
            None => timeout(wait, self.read()).await.ok().transpose(),
        }
    }

    async fn send(&mut self, frame: Value) -> Result<()> {
        Ok(self.stream.send(Message::text(frame.to_string())).await?)
    }

    async fn close(&mut self, code: CloseCode) -> Result<()> {
        self.stream.close(Some(CloseFrame { code, reason: "".into() })).await?;
        while !self.stream.next().await.context("the node did not reply to the close frame")??.is_close() {}
        Ok(())
    }
}

#[async_trait]
impl Consumer for Socket {
    async fn receive(&mut self, wait: Duration) -> Result<Option<Delivery>> {
        self.next_event(wait).await?.as_ref().map(read_delivery).transpose()
    }

    async fn ack(&mut self, token: &str) -> Result<()> {
        self.send(json!({"type": "ack", "tokens": [token]})).await?;
        loop {
            let frame = self.read().await?;
            if frame["type"] == "acked" {
                return frame["refused"].get(0).map_or(Ok(()), |problem| Err(read_problem(problem).into()));
            }
            self.events.push_back(frame);
        }
    }

    async fn nack(&mut self, token: &str, reason: &str, park: bool) -> Result<()> {
        self.send(json!({"type": "nack", "tokens": [token], "reason": reason, "park": park})).await
    }

    async fn leave(mut self: Box<Self>) -> Result<()> {
        self.close(CloseCode::Normal).await
    }

    async fn abort(mut self: Box<Self>) -> Result<()> {
        self.close(CloseCode::Error).await
    }
}

#[async_trait]
impl Observer for Socket {
    async fn receive(&mut self, wait: Duration) -> Result<Option<(Event, Cursor)>> {
        let Some(frame) = self.next_event(wait).await? else { return Ok(None) };
        Ok(Some((read_event(&frame["event"])?, read_cursor(frame["id"].as_str().context("an ID")?)?)))
    }
}
