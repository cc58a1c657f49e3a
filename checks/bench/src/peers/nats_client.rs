//! A minimal client for the NATS text protocol that can publish and read one subject. See "Client Protocol" in the NATS
//! manual.

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, Bytes, BytesMut};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The first line that a client sends.
pub(crate) const HELLO: &str = "CONNECT {\"verbose\":false}\r\n";

/// Encodes a publish whose reply goes to `inbox`.
pub(crate) fn publish(subject: &str, inbox: &str, data: &[u8]) -> Vec<u8> {
    [format!("PUB {subject} {inbox} {}\r\n", data.len()).as_bytes(), data, b"\r\n"].concat()
}

/// A message received on an inbox.
pub(crate) struct Message {
    pub(crate) subject: Bytes,
    pub(crate) data: Bytes,
}

impl Message {
    /// Fails unless this message acknowledges a stored event.
    pub(crate) fn receipt(&self) -> Result<()> {
        // An error response also names the stream, but only after its `error` field.
        ensure!(
            self.data.starts_with(b"{\"stream\""),
            "NATS rejected the publish: {}",
            String::from_utf8_lossy(&self.data)
        );
        Ok(())
    }
}

/// A connection that is subscribed to its inbox. It ignores pings, which a server tolerates for minutes.
pub(crate) struct Connection {
    io: TcpStream,
    inbox: String,
    buffer: BytesMut,
}

impl Connection {
    pub(crate) async fn open(address: &str, inbox: &str) -> Result<Connection> {
        let io = TcpStream::connect(address).await.context("connect to NATS")?;
        io.set_nodelay(true)?;
        let mut connection = Connection { io, inbox: inbox.to_owned(), buffer: BytesMut::new() };
        connection.send(format!("{HELLO}SUB {inbox} 1\r\n").as_bytes()).await?;
        Ok(connection)
    }

    pub(crate) async fn send(&mut self, bytes: &[u8]) -> Result<()> {
        self.io.write_all(bytes).await.context("write to NATS")
    }

    /// Calls the JetStream API. No other message may arrive on the inbox meanwhile.
    pub(crate) async fn request(&mut self, subject: &str, body: &Value) -> Result<Value> {
        self.send(&publish(subject, &self.inbox, body.to_string().as_bytes())).await?;
        let response: Value = serde_json::from_slice(&self.next().await?.data).context("parse the response")?;
        ensure!(response["error"].is_null(), "{subject}: {}", response["error"]);
        Ok(response)
    }

    /// Waits for the next message.
    pub(crate) async fn next(&mut self) -> Result<Message> {
        loop {
            if let Some(message) = self.buffered()? {
                return Ok(message);
            }
            self.buffer.reserve(64 << 10);
            ensure!(self.io.read_buf(&mut self.buffer).await? > 0, "NATS has closed the connection");
        }
    }

    /// Returns the next message if it is already buffered.
    pub(crate) fn buffered(&mut self) -> Result<Option<Message>> {
        take(&mut self.buffer)
    }
}

/// Takes the first complete message, skipping other lines before it. A message is `MSG subject subscription [reply]
/// bytes`, followed by a line of data.
fn take(buffer: &mut BytesMut) -> Result<Option<Message>> {
    while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
        let line = str::from_utf8(&buffer[..end]).context("a line of text")?.trim_end();
        let Some(head) = line.strip_prefix("MSG ") else {
            if line.starts_with("-ERR") {
                bail!("NATS returned {line}");
            }
            buffer.advance(end + 1);
            continue;
        };
        let subject = "MSG ".len().."MSG ".len() + head.find(' ').context("a subject")?;
        let bytes: usize = head.rsplit(' ').next().unwrap_or_default().parse().context("the size of a message")?;
        let data = end + 1..end + 1 + bytes;
        if buffer.len() < data.end + 2 {
            break;
        }
        let whole = buffer.split_to(data.end + 2).freeze();
        return Ok(Some(Message { subject: whole.slice(subject), data: whole.slice(data) }));
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_complete_messages_and_detects_errors() {
        let mut buffer =
            BytesMut::from("INFO {}\r\nPING\r\nMSG in 1 reply 14\r\n{\"stream\":\"s\"}\r\nMSG in 1 9\r\n{\"err");
        let stored = take(&mut buffer).expect("it is well formed").expect("it is whole");
        assert!(stored.subject == "in" && stored.receipt().is_ok());
        assert!(take(&mut buffer).expect("it is well formed so far").is_none());
        buffer.extend_from_slice(b"or\"}\r\n-ERR 'Slow Consumer'\r\n");
        assert!(take(&mut buffer).expect("it is well formed").expect("it is whole").receipt().is_err());
        assert!(take(&mut buffer).is_err());
    }
}
