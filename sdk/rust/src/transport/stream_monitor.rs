//! Heartbeats and keep-alive frames of long-lived streams. Behind a proxy, each can reach another node.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use hyper::body::{Body as HttpBody, Frame};
use tokio::sync::mpsc;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tonic::Status;
use tonic::body::Body;

/// The heartbeat interval that every long-lived stream requests.
pub(crate) const HEARTBEAT_MS: u32 = 1_000;
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Silence is counted in ticks while the stream is read, so that a paused or busy client does not blame the node.
const SILENT_TICKS_MAX: u32 = 5;
/// Exceeds the node's own waits, so that its more specific error arrives first.
const OPEN_TICKS_MAX: u32 = 13;

fn every(period: Duration) -> Interval {
    let mut ticks = interval_at(Instant::now() + period, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Returns `frames` with copies of `keep_alive`, a request without effect, so that no proxy takes the client for idle.
pub(crate) fn with_keep_alives<T: Clone>(mut frames: mpsc::Receiver<T>, keep_alive: T) -> impl Stream<Item = T> {
    let mut ticks = every(KEEP_ALIVE_INTERVAL);
    futures::stream::poll_fn(move |cx| {
        if let Poll::Ready(frame) = frames.poll_recv(cx) {
            return Poll::Ready(frame);
        }
        ticks.poll_tick(cx).map(|_| Some(keep_alive.clone()))
    })
}

/// A response body that fails if it goes silent.
///
/// Any data counts as activity, because a large message can take long on a slow network.
pub(crate) struct MonitoredBody {
    body: Body,
    ticks: Interval,
    ticks_left: u32,
}

impl MonitoredBody {
    /// Wraps a response on a channel that pings at the interval `keep_alive`.
    pub(crate) fn new(body: Body, keep_alive: Duration) -> MonitoredBody {
        // An application that has raised its keep-alive interval tolerates longer silence.
        let tick = (keep_alive / 2).max(Duration::from_millis(HEARTBEAT_MS.into()));
        MonitoredBody { body, ticks: every(tick), ticks_left: OPEN_TICKS_MAX }
    }
}

impl HttpBody for MonitoredBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) {
            self.ticks_left = SILENT_TICKS_MAX;
            return Poll::Ready(frame);
        }
        while self.ticks_left > 0 {
            ready!(self.ticks.poll_tick(cx));
            self.ticks_left -= 1;
        }
        Poll::Ready(Some(Err(Status::unavailable("the node stopped responding"))))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::time::{sleep, timeout};

    use super::*;

    struct SilentBody;

    impl HttpBody for SilentBody {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            Poll::Pending
        }
    }

    async fn fails_within(body: &mut MonitoredBody, seconds: u64) -> bool {
        timeout(Duration::from_secs(seconds), poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx))).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn silence_counts_only_while_reading() {
        let mut body = MonitoredBody::new(Body::new(SilentBody), Duration::ZERO);
        sleep(Duration::from_secs(100)).await;
        assert!(!fails_within(&mut body, 10).await);
        assert!(fails_within(&mut body, 10).await);
    }
}
