//! Pipelines appends to one follower: each is sent without waiting for the previous response.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use std::sync::Arc;

use futures::{FutureExt, Stream, StreamExt, stream};
use openraft::raft::{AppendEntriesResponse, StreamAppendResult};

use super::network::{Failure, unexpected};
use super::types::{Append, TypeConfig};

/// Each multiple of this round-trip time adds an append in flight. Between nearer nodes, smaller rounds only cost CPU time.
const ROUND_TRIP_PER_APPEND: Duration = Duration::from_millis(5);
const DERIVED_DEPTH_MAX: usize = 4;

/// The number of appends that one group has in flight to each follower.
pub(super) struct PipelineDepth {
    /// `raft.in_flight_max`.
    configured: usize,
    deepest: AtomicUsize,
}

impl PipelineDepth {
    pub(super) fn new(configured: usize) -> PipelineDepth {
        PipelineDepth { configured, deepest: AtomicUsize::new(configured.max(1)) }
    }

    pub(super) fn for_follower(&self, round_trip: Option<Duration>) -> usize {
        let extra = round_trip.unwrap_or_default().div_duration_f64(ROUND_TRIP_PER_APPEND) as usize;
        let depth = if self.configured > 0 { self.configured } else { DERIVED_DEPTH_MAX.min(1 + extra) };
        self.deepest.fetch_max(depth, Ordering::Relaxed);
        depth
    }

    /// Returns the largest depth that any follower has had.
    pub(super) fn deepest(&self) -> usize {
        self.deepest.load(Ordering::Relaxed)
    }
}

/// Sends `appends` in order, at most `in_flight_max` at a time, and yields their results in the same order. The stream
/// ends after the first append that the follower does not accept.
///
/// A follower with readers gets one more, so that its commit notifications do not delay entries.
pub(super) fn pipeline<F: Future<Output = Result<AppendEntriesResponse<TypeConfig>, Failure>>>(
    mut appends: impl Stream<Item = Append> + Unpin,
    in_flight_max: usize,
    has_readers: Arc<AtomicBool>,
    send: impl Fn(Append) -> F,
) -> impl Stream<Item = Result<StreamAppendResult<TypeConfig>, Failure>> {
    // Each append in flight holds a clone, so the reference count is their number plus one.
    let unanswered = Arc::new(());
    // Likewise until its result is yielded. The stream is polled again after that, so a full pipeline needs no waker.
    let slots = Arc::new(());
    let admitted = stream::poll_fn(move |cx| {
        if Arc::strong_count(&slots) > in_flight_max + usize::from(has_readers.load(Ordering::Relaxed)) {
            return Poll::Pending;
        }
        appends.poll_next_unpin(cx).map(|append| append.map(|append| (append, slots.clone())))
    });
    let sent = admitted.map(move |(append, slot)| {
        let prev = append.prev_log_id;
        let last = append.entries.last().map(|entry| entry.log_id);
        let follows = Arc::strong_count(&unanswered) > 1;
        let held = unanswered.clone();
        let answer = send(append);
        let result = async move {
            let response = answer.await?;
            drop(held);
            match response {
                // On a new link this append may have overtaken the previous one. openraft would treat the conflict as a
                // follower that has lost entries.
                AppendEntriesResponse::Conflict if follows => Err(unexpected("an append arrived out of order")),
                AppendEntriesResponse::PartialSuccess(matched) if matched < last.or(prev) => {
                    Err(unexpected("an append was only partly accepted"))
                }
                response => Ok(response.into_stream_result(prev, last.or(prev))),
            }
        };
        result.map(move |result| (result, slot))
    });
    stream::unfold(Some(sent.buffered(in_flight_max + 1)), |results| async {
        let mut results = results?;
        let (result, _) = results.next().await?;
        let accepted = matches!(result, Ok(Ok(_)));
        Some((result, accepted.then_some(results)))
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use futures::channel::{mpsc, oneshot};
    use openraft::EntryPayload;
    use openraft::impls::leader_id_std::LeaderId;
    use weft_cluster_base::ids::LogPosition;

    use super::*;
    use crate::convert::log_id;
    use crate::types::{Entry, Vote};

    /// An append of `entries` blank entries after index `prev`, with commit index `commit`.
    pub(crate) fn append(prev: u64, entries: u64, commit: u64) -> Append {
        let at = |index| log_id(LogPosition { term: 1, index });
        let entry = |index| Entry { log_id: at(index), payload: EntryPayload::Blank };
        Append {
            vote: Vote { leader_id: LeaderId { term: 1, voted_for: 1 }, committed: true },
            prev_log_id: Some(at(prev)),
            entries: (prev + 1..=prev + entries).map(entry).collect(),
            leader_commit: Some(at(commit)),
        }
    }

    type Reply = oneshot::Sender<AppendEntriesResponse<TypeConfig>>;

    /// Pipelines four appends of one entry each. Returns their results (the matched index, `None` for a conflict, or an
    /// error) and a function that returns the reply channels of the appends sent so far.
    fn four(
        in_flight_max: usize,
        has_readers: bool,
    ) -> (impl Stream<Item = Result<Option<u64>, ()>>, impl FnMut() -> Vec<Reply>) {
        let (sent, mut arrived) = mpsc::unbounded();
        let send = move |_| {
            let (reply, answer) = oneshot::channel();
            sent.unbounded_send(reply).expect("it is open");
            answer.map(|answer| Ok(answer.expect("it is answered")))
        };
        let results = pipeline(
            stream::iter((1..5).map(|prev| append(prev, 1, 1))),
            in_flight_max,
            Arc::new(has_readers.into()),
            send,
        );
        let results = results.map(|result| result.map(|it| it.ok().flatten().map(|id| id.index)).map_err(drop));
        (results, move || std::iter::from_fn(|| arrived.next().now_or_never().flatten()).collect())
    }

    #[test]
    fn pipelines_appends_and_yields_results_in_order() {
        let (results, mut arrived) = four(2, false);
        let mut results = Box::pin(results);
        assert_eq!(results.next().now_or_never(), None);
        let [first, second] = <[Reply; 2]>::try_from(arrived()).expect("two are in flight");
        second.send(AppendEntriesResponse::Success).expect("it waits");
        assert_eq!(results.next().now_or_never(), None);
        first.send(AppendEntriesResponse::Success).expect("it waits");
        for index in [2, 3] {
            assert_eq!(results.next().now_or_never(), Some(Some(Ok(Some(index)))));
        }
        assert_eq!((results.next().now_or_never(), arrived().len()), (None, 2));
    }

    #[test]
    fn a_follower_with_readers_gets_one_more_append() {
        let (results, mut arrived) = four(1, true);
        assert_eq!((Box::pin(results).next().now_or_never(), arrived().len()), (None, 2));
    }

    #[test]
    fn only_an_append_that_was_alone_can_conflict() {
        for (in_flight_max, second_result) in [(1, Ok(None)), (2, Err(()))] {
            let (results, mut arrived) = four(in_flight_max, false);
            let mut results = Box::pin(results);
            let mut answers = [AppendEntriesResponse::Success, AppendEntriesResponse::Conflict].into_iter();
            for expected in [Ok(Some(2)), second_result] {
                if answers.len() > 0 {
                    assert_eq!(results.next().now_or_never(), None);
                    arrived().into_iter().zip(&mut answers).for_each(|(reply, it)| reply.send(it).expect("it waits"));
                }
                assert_eq!(results.next().now_or_never(), Some(Some(expected)));
            }
            assert_eq!(results.next().now_or_never(), Some(None), "the stream ends after a failure");
        }
    }

    #[test]
    fn the_depth_grows_with_the_round_trip_unless_it_is_configured() {
        let [derived, configured] = [0, 2].map(PipelineDepth::new);
        let round_trips = [None, Some(2), Some(30), Some(7)].map(|ms| ms.map(Duration::from_millis));
        assert_eq!(round_trips.map(|time| derived.for_follower(time)), [1, 1, 4, 2]);
        assert_eq!(derived.deepest(), 4);
        assert_eq!(round_trips.map(|time| configured.for_follower(time)), [2; 4]);
    }
}
