//! Sends requests to peers: chooses their stripe, waits for capacity, and counts failures.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use weft_cluster_base::ids::{NodeId, RaftGroup};
use weft_host::BoxFuture;

use super::stripe::Stripe;
use super::{FrameParts, Lane, LinkError, Links, lane, pieces};

impl Links {
    /// Sends one request and waits for its response. Opens the link if the peer's address is known.
    ///
    /// Requests to one peer and lane, other than calls, are sent in the order in which they were first polled. If there is no link or the
    /// queue is full, the request waits for at most `timeout`. It fails immediately if the peer is dead.
    ///
    /// # Errors
    /// See [`LinkError`]. `NotSent` is returned only if no byte has left this node.
    pub async fn request(
        &self,
        to: NodeId,
        lane: Lane,
        body: FrameParts,
        timeout: Duration,
    ) -> Result<Bytes, LinkError> {
        let deadline = Instant::now() + timeout;
        self.request_by(to, lane, body, deadline, Some(deadline)).await
    }

    /// Like `request`, for the Raft and publish lanes. The request is ordered only with those of the same `group`, and arrives on
    /// that group's thread.
    ///
    /// # Errors
    /// See `request`.
    pub fn request_for_group(
        &self,
        to: NodeId,
        lane: Lane,
        group: RaftGroup,
        body: FrameParts,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, LinkError>> {
        let deadline = Instant::now() + timeout;
        self.request_on(to, self.inner.stripes.of_group(lane, group), body, deadline, Some(deadline))
    }

    /// The number of independent queues of a lane. A group's requests use the one with its number modulo this count.
    pub fn stripes(&self, lane: Lane) -> usize {
        self.inner.stripes.of_requests(lane)
    }

    /// Like `request`, but waits for the link and for queue capacity until `sent_by`, and for the response until
    /// `deadline`, if any.
    ///
    /// A request on the call lane is cancelled at the peer if this future is dropped. While the peer has 4,096 calls or
    /// 64 MiB in progress, further calls wait here until `deadline`, and `sent_by` is extended by that wait.
    ///
    /// # Errors
    /// See `request`.
    pub fn request_by(
        &self,
        to: NodeId,
        lane: Lane,
        body: FrameParts,
        sent_by: Instant,
        deadline: Option<Instant>,
    ) -> BoxFuture<'_, Result<Bytes, LinkError>> {
        self.request_on(to, Stripe::first(lane), body, sent_by, deadline)
    }

    fn request_on(
        &self,
        to: NodeId,
        mut stripe: Stripe,
        body: FrameParts,
        mut sent_by: Instant,
        deadline: Option<Instant>,
    ) -> BoxFuture<'_, Result<Bytes, LinkError>> {
        Box::pin(async move {
            let lane = stripe.lane;
            let bytes = body.iter().map(Bytes::len).sum();
            if lane.has_pieces() && bytes > self.inner.shared_request_bytes_max(lane) {
                let slot = self.inner.reach(to).ok_or(LinkError::NotSent(to))?;
                let link = lane::until(Some(sent_by), slot.linked()).await.ok_or(LinkError::NotSent(to))??;
                // Boxed, so that this rare path does not enlarge the future of every request.
                let response = Box::pin(pieces::request(&self.inner, &link, lane, body));
                return lane::until(deadline, response).await.ok_or(LinkError::Deadline(to))?;
            }
            if bytes > lane.frame_bytes_max() {
                return Err(LinkError::TooLarge { bytes, bytes_max: lane.frame_bytes_max() });
            }
            let slot = self.inner.reach(to).ok_or(LinkError::NotSent(to))?;
            let window = match (lane == Lane::Call).then(|| slot.calls.try_take(bytes)) {
                Some(None) => {
                    let begun = Instant::now();
                    self.inner.metrics.calls_held.inc();
                    let window = lane::until(deadline, slot.calls.take(bytes)).await.ok_or(LinkError::Deadline(to))?;
                    sent_by += begun.elapsed();
                    Some(window)
                }
                window => window.flatten(),
            };
            if lane == Lane::Call {
                stripe.index = slot.calls.next_stripe(self.stripes(lane));
            }
            let pushed = tokio::time::timeout_at(sent_by, slot.push(&self.inner, stripe, &body, bytes)).await;
            let (mut pending, link) = match pushed {
                Ok(Ok(pushed)) => pushed,
                Ok(Err(error)) => return Err(error),
                Err(_) => return Err(LinkError::NotSent(to)),
            };
            drop(body);
            pending.window = window;
            let _activity = link.activity.clone();
            link.requests.inc();
            let result = pending.answer(deadline).await;
            let metrics = &self.inner.metrics;
            let failures = match &result {
                Err(LinkError::NotSent(_)) => &metrics.requests_not_sent,
                Err(LinkError::Lost(_)) => &metrics.requests_lost,
                Err(LinkError::Deadline(_)) => &metrics.requests_late,
                _ => return result,
            };
            failures.get_or_create(&link.label()).inc();
            result
        })
    }
}
