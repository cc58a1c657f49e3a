//! Merges commit notifications into the next append.
//!
//! openraft notifies each follower of a commit immediately, with an empty append. Under load, the next entries follow
//! within milliseconds and carry the same commit index. Every second append would then be redundant, and the entries
//! behind it would wait for its response.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::stream::Fuse;
use futures::{Stream, StreamExt};
use tokio::time::{Sleep, sleep};

use super::types::Append;

/// Yields the appends of `S` in order. An empty append is held for up to `linger`, and is dropped if another append
/// arrives meanwhile, because the later one carries the same information.
pub(super) struct CommitCoalescer<S> {
    appends: Fuse<S>,
    linger: Duration,
    has_readers: Arc<AtomicBool>,
    waiting: Option<Append>,
    due: Option<Pin<Box<Sleep>>>,
}

impl<S: Stream<Item = Append> + Unpin> CommitCoalescer<S> {
    /// If `linger` is zero, or while the follower has readers, no append is held.
    pub(super) fn new(appends: S, linger: Duration, has_readers: Arc<AtomicBool>) -> CommitCoalescer<S> {
        CommitCoalescer { appends: appends.fuse(), linger, has_readers, waiting: None, due: None }
    }
}

impl<S: Stream<Item = Append> + Unpin> Stream for CommitCoalescer<S> {
    type Item = Append;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Append>> {
        let this = self.get_mut();
        loop {
            match this.appends.poll_next_unpin(cx) {
                Poll::Ready(Some(append)) if append.entries.is_empty() && !this.linger.is_zero() => {
                    this.waiting = Some(append);
                }
                Poll::Ready(Some(append)) => {
                    let dropped = this.waiting.take();
                    assert!(dropped.is_none_or(|append| append.entries.is_empty()), "only empty appends are dropped");
                    this.due = None;
                    return Poll::Ready(Some(append));
                }
                // The stream of a heartbeat or probe ends after its append, so there is nothing to wait for.
                Poll::Ready(None) => return Poll::Ready(this.waiting.take()),
                Poll::Pending if this.waiting.is_none() => {
                    assert!(this.due.is_none(), "the timer runs only while an append is held");
                    return Poll::Pending;
                }
                Poll::Pending if this.has_readers.load(Ordering::Relaxed) => {
                    this.due = None;
                    return Poll::Ready(this.waiting.take());
                }
                Poll::Pending => {
                    let linger = this.linger;
                    ready!(this.due.get_or_insert_with(|| Box::pin(sleep(linger))).as_mut().poll(cx));
                    this.due = None;
                    return Poll::Ready(this.waiting.take());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::channel::mpsc::unbounded;
    use futures::{FutureExt, stream};

    use super::*;
    use crate::pipeline::tests::append;

    const LONG: Duration = Duration::from_secs(3_600);

    fn seen(append: Option<Append>) -> Option<(usize, Option<u64>)> {
        append.map(|append| (append.entries.len(), append.leader_commit.map(|id| id.index)))
    }

    #[tokio::test]
    async fn a_commit_travels_with_the_entries_that_come_soon() {
        let (appends, input) = unbounded();
        let mut commits = CommitCoalescer::new(input, LONG, Arc::default());
        appends.unbounded_send(append(1, 1, 1)).expect("it is open");
        assert_eq!(seen(commits.next().await), Some((1, Some(1))), "entries are not delayed");
        appends.unbounded_send(append(2, 0, 2)).expect("it is open");
        assert!(commits.next().now_or_never().is_none());
        appends.unbounded_send(append(2, 3, 2)).expect("it is open");
        assert_eq!(seen(commits.next().await), Some((3, Some(2))));
        assert!(commits.next().now_or_never().is_none(), "the empty append is dropped");
    }

    #[tokio::test]
    async fn sends_commit_alone_after_linger() {
        let (appends, input) = unbounded();
        let mut commits = CommitCoalescer::new(input, Duration::from_millis(1), Arc::default());
        for commit in [2, 3] {
            appends.unbounded_send(append(3, 0, commit)).expect("it is open");
        }
        assert_eq!(seen(commits.next().await), Some((0, Some(3))), "only the newest commit is sent");
        assert!(commits.next().now_or_never().is_none());
    }

    #[tokio::test]
    async fn heartbeats_and_groups_that_do_not_linger_are_not_held_up() {
        let mut heartbeat = CommitCoalescer::new(stream::iter([append(3, 0, 3)]), LONG, Arc::default());
        assert_eq!(seen(heartbeat.next().now_or_never().flatten()), Some((0, Some(3))));
        assert!(heartbeat.next().await.is_none());
        let (appends, input) = unbounded();
        let mut prompt = CommitCoalescer::new(input, Duration::ZERO, Arc::default());
        appends.unbounded_send(append(3, 0, 3)).expect("it is open");
        assert_eq!(seen(prompt.next().now_or_never().flatten()), Some((0, Some(3))));
    }
}
