//! The recent growth of dead-letter topics.

use std::collections::{BTreeMap, VecDeque};

use super::{GroupSample, Sample};
use crate::health::TREND_SAMPLES;

/// A group's dead-letter topic in a [`Sample`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeadLetterSample {
    /// The ID of the topic, which several groups can share.
    pub topic: u32,
    /// Number of its events that are retained, and were neither retried nor dropped.
    pub unresolved: u64,
}

/// The end offsets of dead-letter topics in the last [`TREND_SAMPLES`] samples.
#[derive(Default)]
pub(crate) struct DeadLetterGrowth {
    /// Ticks and offsets by topic ID, oldest first.
    stored: BTreeMap<u32, VecDeque<(u32, u64)>>,
    /// The highest topic ID of the earlier samples. `None` before the first sample.
    newest_topic: Option<u32>,
}

impl DeadLetterGrowth {
    pub(super) fn add(&mut self, tick: u32, sample: &Sample) {
        self.stored.retain(|topic, _| sample.topics.contains_key(topic));
        for topic in sample.groups.iter().filter_map(|group| Some(group.dead_letters?.topic)) {
            let Some(Some(stored)) = sample.topics.get(&topic) else { continue };
            // The topic is created with its first dead letters, so those count as growth too.
            let is_new = self.newest_topic.is_some_and(|newest| topic > newest);
            let offsets = self.stored.entry(topic).or_insert_with(|| is_new.then_some((tick, 0)).into_iter().collect());
            if offsets.back() != Some(&(tick, *stored)) {
                offsets.push_back((tick, *stored));
            }
            while offsets.pop_front_if(|(then, _)| *then + TREND_SAMPLES < tick).is_some() {}
        }
        let answered = sample.topics.iter().filter(|(_, stored)| stored.is_some()).map(|(id, _)| *id);
        self.newest_topic = self.newest_topic.max(Some(answered.max().unwrap_or(0)));
    }

    /// Returns by how many events a group's dead-letter topic has grown, unless all its events are resolved.
    pub(crate) fn of(&self, group: &GroupSample) -> Option<u64> {
        let offsets = self.stored.get(&group.dead_letters.filter(|letters| letters.unresolved > 0)?.topic)?;
        offsets.back()?.1.checked_sub(offsets.front()?.1).filter(|growth| *growth > 0)
    }
}
