//! The heartbeat timer of a stream, which lets a client distinguish an idle stream from an unresponsive node.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};
use tokio_stream::Stream;
use weft_cluster_base::errors::error;
use weft_proto::v1::{Error, ErrorCode};

/// Smallest heartbeat interval that a client can request, in milliseconds.
pub const HEARTBEAT_MS_MIN: u32 = 100;
/// Largest heartbeat interval that a client can request, in milliseconds.
pub const HEARTBEAT_MS_MAX: u32 = 60_000;

/// Expires when a stream has sent nothing for one interval. The default is disabled.
#[derive(Default)]
pub struct HeartbeatTimer {
    enabled: Option<(Duration, Pin<Box<Sleep>>)>,
}

impl HeartbeatTimer {
    /// Starts a timer for a request's `heartbeat_ms`. 0 disables it.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the interval is out of range.
    pub fn new(heartbeat_ms: u32) -> Result<HeartbeatTimer, Error> {
        if heartbeat_ms == 0 {
            return Ok(HeartbeatTimer::default());
        }
        if !(HEARTBEAT_MS_MIN..=HEARTBEAT_MS_MAX).contains(&heartbeat_ms) {
            let message = format!(
                "heartbeat_ms is {heartbeat_ms}; use {HEARTBEAT_MS_MIN} to {HEARTBEAT_MS_MAX}, or 0 for no heartbeats"
            );
            return Err(error(ErrorCode::InvalidArgument, message));
        }
        let interval = Duration::from_millis(heartbeat_ms.into());
        Ok(HeartbeatTimer { enabled: Some((interval, Box::pin(sleep(interval)))) })
    }

    /// Restarts the interval. Call it whenever the stream sends a message.
    pub fn restart(&mut self) {
        if let Some((interval, timer)) = &mut self.enabled {
            timer.as_mut().reset(Instant::now() + *interval);
        }
    }

    /// Waits until a heartbeat is due, and restarts the interval. Never resolves if the timer is disabled. Cancel-safe.
    pub async fn due(&mut self) {
        poll_fn(|context| self.poll_due(context)).await;
    }

    fn poll_due(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some((_, timer)) = &mut self.enabled else { return Poll::Pending };
        ready!(timer.as_mut().poll(context));
        self.restart();
        Poll::Ready(())
    }

    /// Returns `messages` with a copy of `heartbeat` in every idle interval.
    pub fn interleave<S: Stream>(self, messages: S, heartbeat: S::Item) -> WithHeartbeats<S> {
        WithHeartbeats { timer: self, messages, heartbeat }
    }
}

/// The stream that [`HeartbeatTimer::interleave`] returns.
pub struct WithHeartbeats<S: Stream> {
    timer: HeartbeatTimer,
    messages: S,
    heartbeat: S::Item,
}

impl<S: Stream<Item: Clone + Unpin> + Unpin> Stream for WithHeartbeats<S> {
    type Item = S::Item;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<S::Item>> {
        if let Poll::Ready(message) = Pin::new(&mut self.messages).poll_next(context) {
            self.timer.restart();
            return Poll::Ready(message);
        }
        self.timer.poll_due(context).map(|()| Some(self.heartbeat.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn rejects_intervals_out_of_range() {
        for (heartbeat_ms, is_valid) in [(0, true), (99, false), (100, true), (60_000, true), (60_001, false)] {
            assert_eq!(HeartbeatTimer::new(heartbeat_ms).is_ok(), is_valid, "{heartbeat_ms}");
        }
    }
}
