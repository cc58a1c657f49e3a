//! The IDs of streamed events. An ID is the cursor from which a client resumes after that event.

use std::collections::BTreeMap;
use std::ops::Range;

use super::start;

/// With more partitions, an ID would be larger than a typical event, so only the last event of a group has one.
const PARTITIONS_MAX: usize = 16;

/// Generates the IDs of a group of events that are written together.
///
/// Consecutive events usually come from one batch, so only that partition's offset is formatted again.
pub(super) struct EventIds {
    offsets: BTreeMap<u32, u64>,
    events_left: usize,
    id: String,
    /// The partition of the event that `id` belongs to, and the position of its offset in `id`.
    latest: Option<(u32, Range<usize>)>,
}

impl EventIds {
    /// Starts a group of `events` events for a client whose cursor is `offsets`.
    pub(super) fn new(offsets: BTreeMap<u32, u64>, events: usize) -> EventIds {
        EventIds { offsets, events_left: events, id: String::new(), latest: None }
    }

    /// Moves the cursor past the next event, and returns that event's ID if it has one.
    pub(super) fn advance(&mut self, partition: u32, next_offset: u64) -> Option<&str> {
        self.offsets.insert(partition, next_offset);
        self.events_left -= 1;
        let latest = self.latest.take();
        if self.offsets.len() > PARTITIONS_MAX && self.events_left > 0 {
            return None;
        }

        let mut buffer = itoa::Buffer::new();
        let digits = buffer.format(next_offset);
        let position = match latest {
            Some((previous, range)) if previous == partition => {
                self.id.replace_range(range.clone(), digits);
                range.start
            }
            _ => {
                self.id = start::write(&self.offsets);
                let mut colons = self.id.bytes().enumerate().filter(|(_, byte)| *byte == b':');
                let earlier = self.offsets.range(..partition).count();
                colons.nth(earlier).expect("every partition has a colon").0 + 1
            }
        };
        self.latest = Some((partition, position..position + digits.len()));
        Some(&self.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(offsets: impl IntoIterator<Item = (u32, u64)>, events: &[(u32, u64)]) -> Vec<Option<String>> {
        let mut ids = EventIds::new(offsets.into_iter().collect(), events.len());
        events.iter().map(|(partition, next)| ids.advance(*partition, *next).map(str::to_owned)).collect()
    }

    #[test]
    fn follows_longer_offsets_and_new_partitions() {
        let actual = ids([(0, 8), (10, 5)], &[(0, 9), (0, 10), (0, 11), (2, 99), (2, 100), (10, 6), (10, 7)]);
        let expected = [
            "0:9,10:5",
            "0:10,10:5",
            "0:11,10:5",
            "0:11,2:99,10:5",
            "0:11,2:100,10:5",
            "0:11,2:100,10:6",
            "0:11,2:100,10:7",
        ];
        assert_eq!(actual, expected.map(|id| Some(id.to_owned())));
    }

    #[test]
    fn last_id_includes_the_events_without_one() {
        let before = (0..16).map(|partition| (partition, 0));
        let events = [(3, 1), (16, 1), (4, 1), (3, 2)];
        let after = |count: usize| Some(start::write(&before.clone().chain(events[..count].to_vec()).collect()));
        assert_eq!(ids(before.clone(), &events), [after(1), None, None, after(4)]);
    }
}
