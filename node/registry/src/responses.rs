//! Responses to registry followers, encoded once for all of them.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use weft_cluster_control::edge;
use weft_cluster_registry::registry::State;
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::watch_response::Item;
use weft_proto::internal::v1::{WatchEntry, WatchResponse};

/// Recent entries kept for followers that resume.
const TAIL_ENTRIES_MAX: usize = 1024;
/// The total size of those entries. One entry can hold a large schema.
const TAIL_BYTES_MAX: usize = 4 << 20;

/// A cache of encoded responses for followers.
#[derive(Default)]
pub(super) struct ResponseCache {
    /// The newest entries, by index.
    tail: VecDeque<(u64, Bytes)>,
    /// The total size of the frames in `tail`.
    tail_bytes: usize,
    /// An encoded state that `tail` continues without a gap, and its index.
    state: Option<(u64, Bytes)>,
    /// The last encoded update for edge nodes, and the view that it was built from.
    news: Option<(Arc<ClusterView>, Bytes)>,
}

impl ResponseCache {
    /// Appends the entries since the last call. `applied` is the index of the newest state. A gap clears the tail.
    pub(super) fn publish(&mut self, applied: u64, entries: Vec<WatchEntry>) {
        if self.state.as_ref().is_some_and(|(at, _)| *at >= applied) {
            // The index stands still or falls only when a state that contradicted the leader is replaced.
            self.state = None;
        }
        for entry in entries {
            let index = entry.index;
            let last = self.tail.back().map(|(last, _)| *last);
            if last.is_some_and(|last| last >= index) {
                continue;
            }
            if last.is_none_or(|last| last + 1 != index) {
                self.clear_tail();
            }
            let frame = encoded(Item::Entry(entry));
            self.tail_bytes += frame.len();
            self.tail.push_back((index, frame));
        }
        if self.tail.back().is_none_or(|(last, _)| *last != applied) {
            self.clear_tail();
        }
        while self.tail.len() > TAIL_ENTRIES_MAX || self.tail_bytes > TAIL_BYTES_MAX {
            self.tail_bytes -= self.tail.pop_front().map_or(0, |(_, frame)| frame.len());
        }
        self.state = self.state.take().filter(|(at, _)| self.covers_after(*at));
    }

    /// Returns the frames for a follower whose next index is `next` (0 if it has nothing), and its next index after
    /// them.
    ///
    /// The frames are entries if the tail reaches back far enough, and otherwise a state. `newest` may be slightly
    /// stale.
    pub(super) fn since(&mut self, next: u64, newest: &State) -> (Vec<Bytes>, u64) {
        let Some(applied) = newest.applied().map(|at| at.index).filter(|applied| *applied >= next) else {
            return (Vec::new(), next);
        };
        if next > 0 && self.covers_after(next - 1) {
            let lacking = self.tail.iter().filter(|(index, _)| *index >= next);
            let frames: Vec<Bytes> = lacking.map(|(_, frame)| frame.clone()).collect();
            let after = next + frames.len() as u64;
            return (frames, after);
        }
        let (at, frame) = match &self.state {
            Some((at, frame)) if *at >= applied || self.covers_after(*at) => (*at, frame.clone()),
            _ => (applied, encoded(Item::State(newest.to_proto()))),
        };
        self.state = Some((at, frame.clone()));
        (vec![frame], at + 1)
    }

    /// Returns the encoded members and shard leaders for edge nodes.
    pub(super) fn news(&mut self, view: &Arc<ClusterView>) -> Bytes {
        if let Some((_, frame)) = self.news.as_ref().filter(|(of, _)| Arc::ptr_eq(of, view)) {
            return frame.clone();
        }
        let frame = encoded(Item::News(edge::news(view)));
        self.news = Some((view.clone(), frame.clone()));
        frame
    }

    fn clear_tail(&mut self) {
        self.tail.clear();
        self.tail_bytes = 0;
    }

    /// Whether the tail contains every entry after index `after`.
    fn covers_after(&self, after: u64) -> bool {
        self.tail.front().is_some_and(|(first, _)| *first <= after + 1)
    }
}

fn encoded(item: Item) -> Bytes {
    WatchResponse { item: Some(item) }.encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use weft_proto::internal::v1::registry_command::Command;
    use weft_proto::internal::v1::{CreateTopic, LogId, RegistryCommand, RegistryEntry, RegistryState};

    use super::*;

    fn entries(indexes: std::ops::RangeInclusive<u64>) -> Vec<WatchEntry> {
        indexes.map(|index| WatchEntry { index, term: 1, entry: None }).collect()
    }

    fn state(index: u64) -> State {
        let applied = Some(LogId { term: 1, index });
        State::from_proto(RegistryState { applied, ..RegistryState::default() }).expect("a good state")
    }

    /// Indexes of the entries, or of a state as a negative number.
    fn read(frames: &[Bytes]) -> Vec<i64> {
        let item = |frame: &Bytes| WatchResponse::decode(frame.clone()).expect("it is one").item;
        let index = |frame| match item(frame) {
            Some(Item::Entry(entry)) => entry.index as i64,
            Some(Item::State(state)) => -(state.applied.map_or(0, |at| at.index) as i64),
            other => panic!("{other:?}"),
        };
        frames.iter().map(index).collect()
    }

    #[test]
    fn followers_get_entries_or_a_state_to_continue_from() {
        let mut cache = ResponseCache::default();
        let fetch = |cache: &mut ResponseCache, next, newest| {
            let (frames, after) = cache.since(next, &state(newest));
            (read(&frames), after)
        };
        assert_eq!(cache.since(0, &State::default()), (vec![], 0), "there is no state yet");
        cache.publish(10, Vec::new());
        assert_eq!(fetch(&mut cache, 0, 10), (vec![-10], 11));
        assert_eq!(fetch(&mut cache, 11, 10), (vec![], 11));
        cache.publish(12, entries(11..=12));
        assert_eq!(fetch(&mut cache, 11, 12), (vec![11, 12], 13));
        assert_eq!(fetch(&mut cache, 12, 12), (vec![12], 13));
        assert_eq!(fetch(&mut cache, 5, 12), (vec![-10], 11), "the tail does not reach back so far");
        cache.publish(13, entries(12..=13));
        assert_eq!(fetch(&mut cache, 0, 13), (vec![-10], 11), "the cached state is reused while the tail continues it");
        assert_eq!(fetch(&mut cache, 13, 13), (vec![13], 14));
        // Installing a snapshot skips entries.
        cache.publish(20, Vec::new());
        assert_eq!(fetch(&mut cache, 14, 20), (vec![-20], 21));
    }

    #[test]
    fn the_tail_is_bounded_by_its_bytes() {
        let name = "n".repeat(TAIL_BYTES_MAX / 3);
        let command = Some(Command::CreateTopic(CreateTopic { name, ..CreateTopic::default() }));
        let command = Some(RegistryCommand { level: 1, command, ..RegistryCommand::default() });
        let entry = Some(RegistryEntry { log_time_ms: 0, command });
        let mut cache = ResponseCache::default();
        cache.publish(5, (1..=5).map(|index| WatchEntry { index, term: 1, entry: entry.clone() }).collect());
        assert_eq!(read(&cache.since(4, &state(5)).0), [4, 5]);
        assert_eq!(read(&cache.since(3, &state(5)).0), [-5]);
    }

    #[test]
    fn all_followers_are_sent_the_same_bytes() {
        let mut cache = ResponseCache::default();
        cache.publish(1, entries(1..=1));
        let newest = state(1);
        let view = Arc::new(ClusterView::empty(weft_cluster_base::ids::NodeId(1)));
        for next in [0, 1] {
            let one = cache.since(next, &newest).0;
            let other = cache.since(next, &newest).0;
            assert_eq!(one[0].as_ptr(), other[0].as_ptr());
        }
        assert_eq!(cache.news(&view).as_ptr(), cache.news(&view).as_ptr());
    }
}
