//! Carries the results of forwarded batches to their publisher, without a channel or future for each.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Waker};

use parking_lot::Mutex;
use tokio::sync::Notify;
use weft_cluster_base::ids::PartitionId;
use weft_cluster_events::rejections;
use weft_cluster_events::shard::Appended;
use weft_proto::v1::Error;

/// A finished attempt: its partition, its number and its result.
pub(super) type FinishedAttempt = (PartitionId, u64, Result<Appended, Error>);

/// The results that one publisher has not read yet. Dropping it cancels the publisher's attempts.
#[derive(Default)]
pub(super) struct Mailbox(Arc<MailboxState>);

#[derive(Default)]
struct MailboxState {
    /// Holds at most one result for each attempt in flight.
    unread: Mutex<UnreadResults>,
    is_closed: AtomicBool,
    closed: Notify,
}

#[derive(Default)]
struct UnreadResults {
    attempts: Vec<FinishedAttempt>,
    waker: Option<Waker>,
}

/// The destination of one attempt's result. If it is dropped unused, the result is `OUTCOME_UNKNOWN`.
pub(super) struct ResultSlot {
    mailbox: Arc<MailboxState>,
    /// `None` once the result is sent.
    attempt: Option<(PartitionId, u64)>,
}

impl Mailbox {
    pub(super) fn slot(&self, partition: PartitionId, attempt: u64) -> ResultSlot {
        ResultSlot { mailbox: self.0.clone(), attempt: Some((partition, attempt)) }
    }

    /// Removes all results, in the order of their arrival.
    pub(super) fn take(&self) -> Vec<FinishedAttempt> {
        std::mem::take(&mut self.0.unread.lock().attempts)
    }

    /// Waits until there is a result. Cancel-safe.
    pub(super) fn filled(&self) -> impl Future<Output = ()> + Send {
        poll_fn(move |cx| {
            let mut unread = self.0.unread.lock();
            if !unread.attempts.is_empty() {
                return Poll::Ready(());
            }
            if !unread.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
                unread.waker = Some(cx.waker().clone());
            }
            Poll::Pending
        })
    }
}

impl Drop for Mailbox {
    fn drop(&mut self) {
        self.0.is_closed.store(true, Ordering::SeqCst);
        self.0.closed.notify_waiters();
    }
}

impl ResultSlot {
    pub(super) fn send(mut self, outcome: Result<Appended, Error>) {
        self.deliver(|| outcome);
    }

    /// Whether the publisher has stopped waiting.
    pub(super) fn is_closed(&self) -> bool {
        self.mailbox.is_closed.load(Ordering::SeqCst)
    }

    /// Waits until the publisher has stopped waiting.
    pub(super) async fn closed(&self) {
        // `notify_waiters` reaches this future from its creation on, so none is lost after the check.
        let closed = self.mailbox.closed.notified();
        if !self.is_closed() {
            closed.await;
        }
    }

    fn deliver(&mut self, outcome: impl FnOnce() -> Result<Appended, Error>) {
        let Some((partition, attempt)) = self.attempt.take() else { return };
        let mut unread = self.mailbox.unread.lock();
        unread.attempts.push((partition, attempt, outcome()));
        let waker = unread.waker.take();
        drop(unread);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl Drop for ResultSlot {
    fn drop(&mut self) {
        self.deliver(|| Err(rejections::outcome_unknown("this node is shutting down")));
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use weft_cluster_base::ids::TopicId;
    use weft_proto::v1::ErrorCode;

    use super::*;

    #[test]
    fn delivers_each_result_once_and_reports_a_dropped_publisher() {
        let mailbox = Mailbox::default();
        let partition = PartitionId { topic: TopicId(1), index: 0 };
        let [rejected, dropped, open] = [1, 2, 3].map(|attempt| mailbox.slot(partition, attempt));
        assert!(mailbox.filled().now_or_never().is_none());
        drop(dropped);
        rejected.send(Err(rejections::invalid("no")));
        assert!(mailbox.filled().now_or_never().is_some());
        let code = |(_, attempt, outcome): FinishedAttempt| (attempt, outcome.expect_err("both fail").code());
        let results: Vec<_> = mailbox.take().into_iter().map(code).collect();
        assert_eq!(results, [(2, ErrorCode::OutcomeUnknown), (1, ErrorCode::InvalidArgument)]);

        let mut closed = Box::pin(open.closed());
        assert!(closed.as_mut().now_or_never().is_none());
        drop(mailbox);
        assert!(open.is_closed() && closed.now_or_never().is_some());
    }
}
