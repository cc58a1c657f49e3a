//! One Thrift connection to an instance, with one call at a time.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::Instant;
use weft_host::Io;
use weft_net::budget::{MemoryBudget, MemoryGrant};
use weft_proto::v1::{ErrorCode, ThriftInstance};
use weft_telemetry::GaugeGuard;
use weft_thrift_wire::{Error, Message, MessageDecoder};

use crate::call::failure::CallError;
use crate::pool::idle::ConnectionAge;

/// The configuration key of the message size limit.
pub(super) const BYTES_MAX: &str = "thrift.message_bytes_max";
/// Buffer space reserved for each read.
const READ_BYTES: usize = 16 << 10;
/// Bytes that each message may buffer outside the budget.
const FREE_BYTES: usize = 64 << 10;

/// The client whose calls a connection carries. A server can keep state, such as a login, on a connection.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ConnectionUser {
    /// A client's connection to a node.
    Client(u64),
    /// A principal whose calls have no connection of their own, such as queued calls.
    Principal(Arc<str>),
    /// All clients of an instance that is declared stateless.
    Anyone,
}

/// An open connection.
pub(super) struct Connection {
    io: Box<dyn Io>,
    buffer: BytesMut,
    messages: MessageDecoder,
    seqid: i32,
    pub(super) user: ConnectionUser,
    /// Whether the server has responded to everything that was sent.
    is_answered: bool,
    pub(super) format: Arc<ThriftInstance>,
    pub(super) age: ConnectionAge,
    pub(super) opened: Instant,
    pub(super) idle_since: Instant,
    /// Counts the connection in its pool, and in the node's metric.
    _counted: [GaugeGuard; 2],
}

impl Connection {
    pub(super) fn new(
        io: Box<dyn Io>,
        user: ConnectionUser,
        format: Arc<ThriftInstance>,
        messages: MessageDecoder,
        age: ConnectionAge,
        counted: [GaugeGuard; 2],
    ) -> Connection {
        let opened = Instant::now();
        Connection {
            io,
            buffer: BytesMut::new(),
            messages,
            seqid: 0,
            user,
            is_answered: false,
            format,
            age,
            opened,
            idle_since: opened,
            _counted: counted,
        }
    }

    /// Returns the sequence ID for the next call.
    pub(super) fn next_seqid(&mut self) -> i32 {
        self.seqid = self.seqid.wrapping_add(1) & i32::MAX;
        self.seqid
    }

    /// Whether the connection can take a call: the instance has neither closed it nor sent unsolicited data.
    pub(super) fn is_quiet(&mut self) -> bool {
        self.buffer.is_empty() && self.io.read_buf(&mut self.buffer).now_or_never().is_none()
    }

    /// Records that its call has finished.
    pub(super) fn mark_idle(&mut self) {
        self.is_answered = true;
        self.idle_since = Instant::now();
        self.age.mark_idle(self.idle_since);
    }

    /// Closes the sending side and waits until the server closes the connection, which it does after the calls that it has
    /// received. Discards any responses.
    pub(super) async fn drain(&mut self) {
        // If this fails the server has closed the connection, which the read reports.
        let _ = self.io.shutdown().await;
        let _ = tokio::io::copy(&mut self.io, &mut tokio::io::sink()).await;
    }

    /// Sends a message.
    ///
    /// # Errors
    /// The error states accurately whether any byte was sent.
    pub(super) async fn send(&mut self, message: &[u8]) -> Result<(), CallError> {
        self.is_answered = false;
        let mut sent = 0;
        while sent < message.len() {
            match self.io.write(&message[sent..]).await {
                Ok(bytes) if bytes > 0 => sent += bytes,
                ended if sent == 0 => {
                    let why = ended.map_or_else(|error| error.to_string(), |_| "closed".into());
                    let message = format!("the connection to the instance was already closed: {why}");
                    return Err(CallError::refused(ErrorCode::Unreachable, message));
                }
                _ => {
                    return Err(CallError::unknown(
                        "the connection to the instance failed while the call was being sent",
                    ));
                }
            }
        }
        let flushed = self.io.flush().await;
        flushed.map_err(|error| {
            CallError::unknown(format!("the connection failed while the call was being sent: {error}"))
        })
    }

    /// Reads a response. Bytes beyond the first 64 KiB count against `unread` until the grant is dropped.
    ///
    /// # Errors
    /// No valid response arrived, and the call may have run.
    pub(super) async fn receive(&mut self, unread: &MemoryBudget) -> Result<(Message, MemoryGrant), CallError> {
        let mut grant = unread.grant();
        loop {
            match self.messages.next(&mut self.buffer) {
                Ok(message) => return Ok((message, grant)),
                Err(Error::Incomplete) => {}
                Err(error) => return Err(unreadable(error)),
            }
            if !grant.resize(self.buffer.len().saturating_sub(FREE_BYTES) as u64) {
                return Err(budget_error(unread));
            }
            self.buffer.reserve(READ_BYTES);
            match self.io.read_buf(&mut self.buffer).await {
                Ok(0) => {
                    let last = self.messages.closed(&mut self.buffer);
                    let early =
                        |_| CallError::unknown("the instance closed the connection before the response was complete");
                    return last.map(|message| (message, grant)).map_err(early);
                }
                Ok(_) => {}
                Err(error) => {
                    return Err(CallError::unknown(format!("the connection to the instance failed: {error}")));
                }
            }
        }
    }
}

impl Drop for Connection {
    /// With many clients, connections are replaced so often that sockets in TIME_WAIT would exhaust the ports.
    fn drop(&mut self) {
        if self.is_answered {
            weft_net::endpoint::skip_time_wait(&mut self.io);
        }
    }
}

impl AsRef<ConnectionAge> for Connection {
    fn as_ref(&self) -> &ConnectionAge {
        &self.age
    }
}

/// Returns the error for a response that cannot be decoded or is too large.
pub(super) fn unreadable(error: Error) -> CallError {
    match error {
        Error::TooLarge { max, what, .. } if what != "an HTTP head" => {
            let message = format!("the call ran, but its response is too large: {error} ({BYTES_MAX})");
            CallError::over(BYTES_MAX, max as u64, message)
        }
        _ => CallError::unknown(format!("the instance's response cannot be decoded: {error}")),
    }
}

/// Returns the error for a message that exceeds the memory budget.
pub(super) fn budget_error(unread: &MemoryBudget) -> CallError {
    const LIMIT: &str = "calls.unread_bytes_max";
    let max = unread.bytes_max().unsigned_abs();
    CallError::over(LIMIT, max, format!("buffered call data has reached {LIMIT} ({max} bytes)"))
}

/// Buffers the parts of a message until it is complete.
pub(super) struct MessageBuffer {
    parts: Vec<Bytes>,
    bytes: usize,
    grant: MemoryGrant,
}

impl MessageBuffer {
    pub(super) fn new(unread: &MemoryBudget) -> MessageBuffer {
        MessageBuffer { parts: Vec::new(), bytes: 0, grant: unread.grant() }
    }

    /// Adds a part. Returns false if the budget cannot cover it.
    pub(super) fn push(&mut self, part: Bytes) -> bool {
        self.bytes += part.len();
        self.parts.push(part);
        self.grant.resize(self.bytes.saturating_sub(FREE_BYTES) as u64)
    }

    /// Concatenates the parts.
    pub(super) fn join(&mut self) -> Bytes {
        match self.parts.len() {
            1 => self.parts.swap_remove(0),
            _ => self.parts.concat().into(),
        }
    }
}
