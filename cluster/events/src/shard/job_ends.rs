//! How a group's jobs have ended in one partition. Only the exceptions are recorded, so an ordinary ack costs nothing.

use std::collections::BTreeMap;

use weft_proto::internal::v1::{self as wire, AckCommand, JobEnd};
use weft_proto::v1::JobState;

use super::Group;

/// The number of ranges per group and partition, beyond which the lowest is forgotten. Replicas of all versions must agree on it.
pub const JOB_ENDS_MAX: usize = 4_096;

/// The acked jobs that no consumer has done.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct JobEnds {
    /// Nothing is known about the jobs below this offset.
    known_from: u64,
    /// Disjoint and inclusive, as first offset to last offset and state.
    ranges: BTreeMap<u64, (u64, JobState)>,
}

impl JobEnds {
    fn state(&self, offset: u64) -> JobState {
        match self.ranges.range(..=offset).next_back() {
            Some((_, (last, state))) if offset <= *last => *state,
            _ if offset < self.known_from => JobState::Ended,
            _ => JobState::Done,
        }
    }

    fn insert(&mut self, (mut first, last): (u64, u64), state: JobState) {
        self.remove(first, last);
        if let Some((&start, &(end, before))) = self.ranges.range(..first).next_back()
            && (end + 1, before) == (first, state)
        {
            first = start;
        }
        self.ranges.insert(first, (last, state));

        while self.ranges.len() > JOB_ENDS_MAX
            && let Some((_, (forgotten, _))) = self.ranges.pop_first()
        {
            self.known_from = self.known_from.max(forgotten + 1);
        }
    }

    fn remove(&mut self, first: u64, last: u64) {
        while let Some((&start, &(end, state))) = self.ranges.range(..=last).next_back()
            && end >= first
        {
            self.ranges.remove(&start);
            if start < first {
                self.ranges.insert(start, (first - 1, state));
            }
            if end > last {
                self.ranges.insert(last + 1, (end, state));
            }
        }
    }

    pub(super) fn to_proto(&self) -> wire::JobEnds {
        let range = |(&first, &(last, state)): (&u64, &(u64, JobState))| JobEnd { first, last, state: state.into() };
        wire::JobEnds { known_from: self.known_from, ranges: self.ranges.iter().map(range).collect() }
    }

    pub(super) fn from_proto(ends: wire::JobEnds) -> JobEnds {
        let ranges = ends.ranges.iter().map(|range| (range.first, (range.last, range.state()))).collect();
        JobEnds { known_from: ends.known_from, ranges }
    }
}

impl Group {
    /// Returns how a job has ended, or `None` if it is open.
    pub fn end_of(&self, offset: u64) -> Option<JobState> {
        self.is_done(offset).then(|| self.ends.as_ref().map_or(JobState::Ended, |ends| ends.state(offset)))
    }

    /// Records how a command ends its jobs. Call it before they are acked.
    pub(super) fn record_ends(&mut self, command: &AckCommand) {
        if self.ends.is_none() && command.ends.is_some() {
            let known_from = self.cursor.ranges().last().map_or(self.cursor.acked_below(), |(_, last)| last + 1);
            self.ends = Some(JobEnds { known_from, ranges: BTreeMap::new() });
        }
        let Some(ends) = &mut self.ends else { return };
        if !ends.ranges.is_empty() {
            // A job that was reopened can be done this time.
            let retried = command.ranges.iter().flat_map(|range| self.failed.range(range.first..=range.last));
            retried.for_each(|(offset, _)| ends.remove(*offset, *offset));
        }

        for range in command.ends.iter().flat_map(|ends| &ends.ranges) {
            self.end_open_jobs((range.first, range.last), range.state());
        }
        for range in &command.expired {
            self.end_open_jobs((range.first, range.last), JobState::Expired);
        }
        for parked in &command.parked {
            self.end_open_jobs((parked.offset, parked.offset), JobState::Parked);
        }
    }

    /// Records a seek. Call it before the cursor moves.
    pub(super) fn record_seek(&mut self, offset: u64) {
        if let Some(last) = offset.checked_sub(1) {
            self.end_open_jobs((0, last), JobState::Ended);
        }
        if let Some(ends) = &mut self.ends {
            ends.remove(offset, u64::MAX);
            ends.known_from = ends.known_from.min(offset);
        }
    }

    /// Stops taking acked jobs for done, because only the filter that is being replaced shows which were skipped.
    pub(super) fn forget_ends(&mut self) {
        let Some(ends) = &mut self.ends else { return };
        ends.known_from = ends.known_from.max(self.cursor.acked_below());
        for range in self.cursor.ranges() {
            ends.insert(range, JobState::Ended);
        }
    }

    /// Gives a dead-lettered job the end of the copy that was retried in its place.
    pub(super) fn record_redrive(&mut self, origin: u64, end: JobState) {
        let Some(ends) = self.ends.as_mut().filter(|ends| ends.state(origin) == JobState::Parked) else { return };
        if end == JobState::Done {
            ends.remove(origin, origin);
        } else {
            ends.insert((origin, origin), end);
        }
    }

    /// Acks an inclusive range without a consumer.
    pub(super) fn pass(&mut self, (first, last): (u64, u64), state: JobState) {
        self.end_open_jobs((first, last), state);
        self.cursor.ack(first, last);
    }

    fn end_open_jobs(&mut self, (first, last): (u64, u64), state: JobState) {
        let Some(ends) = self.ends.as_mut().filter(|_| first <= last && last < u64::MAX) else { return };
        for range in self.cursor.unacked_within(first, last) {
            ends.insert(range, state);
        }
        for (offset, _) in self.failed.range(first..=last).filter(|(offset, _)| self.cursor.contains(**offset)) {
            ends.insert((*offset, *offset), state);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn forgotten_ends_are_not_reported_as_done() {
        let mut ends = JobEnds::default();
        (0..=JOB_ENDS_MAX as u64).for_each(|job| ends.insert((2 * job + 1, 2 * job + 1), JobState::Parked));
        let states = [0, 1, 2, 3].map(|offset| ends.state(offset));
        assert_eq!(states, [JobState::Ended, JobState::Ended, JobState::Done, JobState::Parked]);
        assert_eq!(JobEnds::from_proto(ends.to_proto()), ends);
    }

    #[test]
    fn the_format_does_not_change() {
        use prost::Message;

        let ends = JobEnds { known_from: 3, ranges: [(5, (6, JobState::Cancelled))].into() }.to_proto();
        let command = AckCommand { ends: Some(ends.clone()), ..AckCommand::default() };
        let cursor = wire::CursorState { ends: Some(ends), ..wire::CursorState::default() };
        let job = Some(wire::job_query::Job::Ticket(4));
        let query = wire::JobQuery { topic: 1, partition: 2, group: 3, job, scans: true, wait_ms: 5, cancels: true };
        let query = wire::DeliverReply { job: Some(query), ..wire::DeliverReply::default() };
        let messages = [command.encode_to_vec(), cursor.encode_to_vec(), query.encode_to_vec()];
        weft_fuzz::golden("shard-job-ends", &messages.concat());
    }

    proptest! {
        #[test]
        fn ranges_behave_like_a_table(changes in prop::collection::vec((0..40u64, 0..8u64, 0..3usize), 0..40)) {
            let mut ends = JobEnds::default();
            let mut table = [JobState::Done; 48];
            for (first, length, kind) in changes {
                let state = [JobState::Done, JobState::Parked, JobState::Cancelled][kind];
                table[first as usize..=(first + length) as usize].fill(state);
                match state {
                    JobState::Done => ends.remove(first, first + length),
                    _ => ends.insert((first, first + length), state),
                }
            }
            prop_assert_eq!((0..48).map(|offset| ends.state(offset)).collect::<Vec<_>>(), table);
        }
    }
}
