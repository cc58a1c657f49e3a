//! What is committed travels with the next entries.
//!
//! openraft tells each follower of a commit at once, by an append without entries. Under load the next entries follow within
//! milliseconds and say the same: then every second append would be for nothing, and the entries behind it would wait for its
//! answer.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::stream::Fuse;
use futures::{Stream, StreamExt};
use tokio::time::{Sleep, sleep};

use super::types::Append;

/// The appends of `S`, in order. One without entries waits for the next one for up to `linger`, and is left out if that comes: it
/// says all that this one does.
pub(super) struct Commits<S> {
    appends: Fuse<S>,
    linger: Duration,
    waiting: Option<Append>,
    due: Option<Pin<Box<Sleep>>>,
}

impl<S: Stream<Item = Append> + Unpin> Commits<S> {
    /// `linger` 0: nothing waits.
    pub(super) fn new(appends: S, linger: Duration) -> Commits<S> {
        Commits { appends: appends.fuse(), linger, waiting: None, due: None }
    }
}

impl<S: Stream<Item = Append> + Unpin> Stream for Commits<S> {
    type Item = Append;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Append>> {
        let this = self.get_mut();
        loop {
            match this.appends.poll_next_unpin(cx) {
                Poll::Ready(Some(append)) if append.entries.is_empty() && !this.linger.is_zero() => {
                    this.waiting = Some(append);
                }
                Poll::Ready(Some(append)) => {
                    let left_out = this.waiting.take();
                    assert!(left_out.is_none_or(|append| append.entries.is_empty()), "no entry is left out");
                    this.due = None;
                    return Poll::Ready(Some(append));
                }
                // A heartbeat, or a probe: nothing comes after it.
                Poll::Ready(None) => return Poll::Ready(this.waiting.take()),
                Poll::Pending if this.waiting.is_none() => {
                    assert!(this.due.is_none(), "time runs only for an append that waits");
                    return Poll::Pending;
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
        let mut commits = Commits::new(input, LONG);
        appends.unbounded_send(append(1, 1, 1)).expect("it is open");
        assert_eq!(seen(commits.next().await), Some((1, Some(1))), "entries wait for nothing");
        appends.unbounded_send(append(2, 0, 2)).expect("it is open");
        assert!(commits.next().now_or_never().is_none());
        appends.unbounded_send(append(2, 3, 2)).expect("it is open");
        assert_eq!(seen(commits.next().await), Some((3, Some(2))));
        assert!(commits.next().now_or_never().is_none(), "and it does not come by itself after them");
    }

    #[tokio::test]
    async fn a_commit_that_nothing_follows_is_told_in_the_end() {
        let (appends, input) = unbounded();
        let mut commits = Commits::new(input, Duration::from_millis(1));
        for commit in [2, 3] {
            appends.unbounded_send(append(3, 0, commit)).expect("it is open");
        }
        assert_eq!(seen(commits.next().await), Some((0, Some(3))), "the newest says it all");
        assert!(commits.next().now_or_never().is_none());
    }

    #[tokio::test]
    async fn heartbeats_and_groups_that_do_not_linger_are_not_held_up() {
        let mut heartbeat = Commits::new(stream::iter([append(3, 0, 3)]), LONG);
        assert_eq!(seen(heartbeat.next().now_or_never().flatten()), Some((0, Some(3))));
        assert!(heartbeat.next().await.is_none());
        let (appends, input) = unbounded();
        let mut prompt = Commits::new(input, Duration::ZERO);
        appends.unbounded_send(append(3, 0, 3)).expect("it is open");
        assert_eq!(seen(prompt.next().now_or_never().flatten()), Some((0, Some(3))));
    }
}
