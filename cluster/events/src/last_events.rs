//! Finds the last events of a partition in which some offsets have none, because of aborted transactions or compaction.
//!
//! Logs can only be read forwards, so the search reads growing windows, each before the previous one.

use std::collections::VecDeque;
use std::ops::Range;

use weft_batch::Header;
use weft_cluster_base::history::step_back;
use weft_proto::internal::v1::{PartitionQuery, PartitionRead, PartitionStat};

/// The limit of one read.
pub const SEARCH_READ_BYTES: u64 = 256 << 10;
/// The most offsets in a window, which bounds the memory of a search.
const WINDOW_OFFSETS_MAX: u64 = 1 << 16;

/// A search for the offset from which a partition has a given number of readable events.
#[derive(Debug)]
pub struct LastEventsSearch<'a> {
    stat: &'a PartitionStat,
    /// The events that are still needed below the window's end.
    missing: u64,
    window: Range<u64>,
    /// The offsets that the window was meant to span.
    span: u64,
    /// The next offset to read.
    next: u64,
    /// The events between the window's start and `next`, newest first.
    found: VecDeque<Range<u64>>,
}

impl<'a> LastEventsSearch<'a> {
    /// Starts a search for the last `count` events below the stable offset.
    pub fn new(stat: &'a PartitionStat, count: u64) -> Self {
        let end = stat.stable_offset.unwrap_or(stat.end_offset);
        let mut search =
            LastEventsSearch { stat, missing: count, window: end..end, span: 0, next: end, found: VecDeque::new() };
        search.close_window();
        search
    }

    /// Returns the next read, or `None` if the search is complete.
    pub fn query(&self) -> Option<PartitionQuery> {
        (self.missing > 0 && self.offset() > self.stat.start_offset).then(|| PartitionQuery {
            topic: self.stat.topic,
            partition: self.stat.partition,
            offset: self.next,
            bytes_max: SEARCH_READ_BYTES,
            is_committed_only: true,
            ..PartitionQuery::default()
        })
    }

    /// Handles the result of [`LastEventsSearch::query`].
    pub fn receive(&mut self, read: &PartitionRead) {
        if read.is_out_of_range {
            // Retention has reached the window.
            self.window = read.start_offset..read.start_offset;
            self.missing = 0;
            return;
        }
        let headers = read.batches.iter().filter_map(|batch| Header::read(batch).ok());
        self.advance(headers.map(|header| header.base_offset..header.end_offset()), read.next_offset);
    }

    /// Returns the result. Before the search is complete, it assumes that each unread offset has an event.
    pub fn offset(&self) -> u64 {
        step_back(self.window.end, self.missing, &self.stat.gaps).max(self.stat.start_offset)
    }

    fn advance(&mut self, batches: impl Iterator<Item = Range<u64>>, next: u64) {
        for batch in batches {
            let events = batch.start.max(self.next)..batch.end.min(self.window.end);
            if !events.is_empty() {
                self.found.push_front(events);
            }
        }
        self.next = next;
        if next >= self.window.end {
            self.close_window();
        }
    }

    fn close_window(&mut self) {
        let mut end = self.window.start;
        for events in self.found.drain(..) {
            let taken = self.missing.min(events.end - events.start);
            self.missing -= taken;
            if self.missing == 0 {
                end = events.end - taken;
                break;
            }
        }
        self.span = self.missing.max(self.span * 4).min(WINDOW_OFFSETS_MAX);
        self.next = step_back(end, self.span, &self.stat.gaps).max(self.stat.start_offset);
        self.window = self.next..end;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn finds_exactly_the_last_events(
            sizes in prop::collection::vec((1..6_u64, any::<bool>()), 0..30),
            start in 0..8_u64,
            count in 0..40_usize,
            batches_per_read in 1..4_usize,
        ) {
            let mut log = Vec::new();
            let mut end = 0;
            for (size, is_readable) in sizes {
                log.push((end..end + size, is_readable));
                end += size;
            }
            let stat = PartitionStat { start_offset: start.min(end), end_offset: end + 3, stable_offset: Some(end), ..Default::default() };

            let mut search = LastEventsSearch::new(&stat, count as u64);
            for _ in 0..100 {
                let Some(query) = search.query() else { break };
                let read = Vec::from_iter(log.iter().filter(|it| it.0.end > query.offset).take(batches_per_read));
                search.advance(read.iter().filter(|it| it.1).map(|it| it.0.clone()), read.last().unwrap().0.end);
            }
            let events_from = |first| log.iter().filter(|it| it.1).flat_map(|it| it.0.clone()).filter(|it| *it >= first).count();
            prop_assert_eq!(search.query(), None);
            prop_assert_eq!(events_from(search.offset()), count.min(events_from(stat.start_offset)));
        }
    }
}
