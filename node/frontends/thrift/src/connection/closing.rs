//! Closes a socket connection without losing oneway calls.
//!
//! A client that sends only oneway calls never reads, so it misses a half-close and notices only a reset. Each oneway call that was
//! read before the reset is delivered.

use std::time::Duration;

use futures::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};
use weft_host::{BoxFuture, Io};
use weft_thrift_wire::{self as wire, Message, MessageDecoder, MessageHeader, MessageType, Transport};

use super::{READ_BYTES, ThriftConnection};
use crate::route::RoutedCall;

/// A client has no backlog left to send if nothing has arrived for this long, which exceeds TCP's delayed acknowledgement.
const QUIET: Duration = Duration::from_millis(50);
/// How long a client may take to read its last response and close its side, or to send its backlog.
const LINGER: Duration = Duration::from_secs(1);

impl ThriftConnection<'_> {
    /// Whether neither `first` nor a buffered call needs a response. Over HTTP, every call does.
    pub(super) fn has_only_oneway_calls(&self, first: &Message, transport: Transport) -> bool {
        if transport == Transport::Http || !self.is_oneway(first) {
            return false;
        }
        let mut buffer = self.buffer.clone();
        let mut messages = MessageDecoder::new(transport, self.frontend.limits());
        std::iter::from_fn(|| messages.next(&mut buffer).ok()).all(|message| self.is_oneway(&message))
    }

    /// Half-closes the connection, and waits for the client to close it too. Calls that need a response do not run.
    pub(super) fn linger(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // Releases unacked events without waiting for the client.
            self.api_session = None;
            let transport = match self.transport {
                Some(Transport::Http) => return,
                // A client that has not called yet has no response to read.
                None => return drop(self.take_io()),
                Some(transport) => transport,
            };
            if self.fault.is_some() {
                return;
            }

            let mut messages = MessageDecoder::new(transport, self.frontend.limits());
            match timeout(LINGER, self.next_oneway_call(&mut messages)).await {
                Ok(Some(message)) => self.close_and_deliver(message, messages, transport).await,
                Ok(None) => {}
                Err(_) => drop(self.take_io()),
            }
        })
    }

    async fn next_oneway_call(&mut self, messages: &mut MessageDecoder) -> Option<Message> {
        self.io.shutdown().await.ok()?;
        loop {
            match messages.next(&mut self.buffer) {
                Ok(message) if self.is_oneway(&message) => return Some(message),
                Ok(_) => {}
                Err(wire::Error::Incomplete) => self.read_more().await?,
                Err(_) => return None,
            }
        }
    }

    /// Reads what the client has written, resets the connection, and then delivers `first` and the oneway calls behind it.
    pub(super) fn close_and_deliver(
        &mut self,
        first: Message,
        mut messages: MessageDecoder,
        transport: Transport,
    ) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.is_closing = true;
            // The calls in the client's send buffer were written without an error, and a reset would discard them.
            let until = Instant::now() + LINGER;
            while Instant::now() < until && timeout(QUIET, self.read_more()).await == Ok(Some(())) {}
            loop {
                // The runtime learns of new data only between polls of its tasks.
                tokio::task::yield_now().await;
                if self.read_more().now_or_never().flatten().is_none() {
                    break;
                }
            }
            weft_net::endpoint::reset(self.take_io());

            let mut next = Some(first);
            while let Some(message) = next {
                if self.is_oneway(&message) {
                    // Nothing is written, and failed calls are logged and counted.
                    let _ = self.handle(message, transport).await;
                }
                next = messages.next(&mut self.buffer).ok();
            }
        })
    }

    /// Returns `None` at the end of the stream, and if the buffer is full.
    async fn read_more(&mut self) -> Option<()> {
        if self.buffer.len() > self.frontend.limits().message_bytes_max || !self.grant.resize(self.bytes()) {
            return None;
        }
        self.buffer.reserve(READ_BYTES);
        (self.io.read_buf(&mut self.buffer).await.ok()? > 0).then_some(())
    }

    pub(super) fn take_io(&mut self) -> Box<dyn Io> {
        std::mem::replace(&mut self.io, Box::new(tokio::io::empty()))
    }

    fn is_oneway(&self, message: &Message) -> bool {
        let Ok((head, _)) = MessageHeader::split(&message.payload) else { return false };
        if head.kind == MessageType::Oneway {
            return true;
        }
        let timeout = self.frontend.config.call_timeout;
        RoutedCall::read(&head, &message.envelope, self.service, self.tunnel, Instant::now(), timeout)
            .is_ok_and(|routed| self.frontend.calls.is_oneway(routed.namespace(), routed.service(), routed.method()))
    }
}
