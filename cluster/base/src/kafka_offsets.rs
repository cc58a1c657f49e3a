//! The offsets and leader epochs that Kafka clients see.
//!
//! Kafka clients compute with offsets, so the gaps between a topic's [histories](crate::history) are hidden from them. Each history
//! is a leader epoch instead. Everything below the Kafka frontend uses Weft's offsets.

use weft_proto::v1::{Error, ErrorCode, OffsetHistory};

use crate::errors::error;
use crate::history::first_epoch;

/// Translates the offsets of one partition. For a topic without histories, it allocates nothing and changes no offset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KafkaNumbering {
    gaps: Vec<HiddenGap>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct HiddenGap {
    /// Weft's first offset in the gap.
    start: u64,
    length: u64,
    /// The Kafka offset and leader epoch of the first record after the gap.
    kafka_offset: u64,
    epoch: i32,
}

/// Returns the current leader epoch of a topic's partitions.
pub fn leader_epoch(histories: &[OffsetHistory]) -> i32 {
    histories.last().map_or(0, epoch_of)
}

/// Returns whether one of a topic's histories has this leader epoch.
pub fn has_leader_epoch(histories: &[OffsetHistory], epoch: i32) -> bool {
    // A topic that was created with a floor lists no ends, because nothing preceded that history.
    let begins_with_epoch_0 = histories.first().is_none_or(|first| !first.ends.is_empty());
    (epoch == 0 && begins_with_epoch_0) || histories.iter().any(|history| epoch_of(history) == epoch)
}

/// Checks an offset that a person has chosen for some partitions of a topic with these histories.
///
/// # Errors
/// `INVALID_ARGUMENT` if it is inside a hidden gap of each. It may be a Kafka offset, but it cannot be taken for one, because clients of an
/// earlier history hold the same numbers.
pub fn check_outside_gaps(
    histories: &[OffsetHistory],
    partitions: impl IntoIterator<Item = u32>,
    offset: u64,
) -> Result<(), Error> {
    let mut rejection = None;
    for partition in partitions {
        let numbering = KafkaNumbering::new(histories, partition);
        if !numbering.gaps.iter().any(|gap| gap.start < offset && offset < gap.start + gap.length) {
            return Ok(());
        }
        rejection.get_or_insert_with(|| {
            format!(
                "offset {offset} is in a gap of partition {partition}, which a restore or the re-creation of the topic has left; use \
                 {} for the event that Kafka clients see at {offset}, or {} for the first event after the gap",
                numbering.record_at(offset),
                numbering.record_at(numbering.to_kafka(offset)),
            )
        });
    }
    rejection.map_or(Ok(()), |message| Err(error(ErrorCode::InvalidArgument, message)))
}

fn epoch_of(history: &OffsetHistory) -> i32 {
    i32::try_from(first_epoch(history.floor)).unwrap_or(i32::MAX)
}

impl KafkaNumbering {
    /// Returns the numbering of a partition of a topic with these histories.
    pub fn new(histories: &[OffsetHistory], partition: u32) -> KafkaNumbering {
        let mut gaps = Vec::with_capacity(histories.len());
        let mut previous_end = 0;
        let mut hidden = 0;
        for history in histories {
            // If the previous history had no events, the partition's end is still before that history's gap.
            let start = history.ends.get(partition as usize).copied().unwrap_or(0).max(previous_end);
            let length = history.floor.saturating_sub(start);
            gaps.push(HiddenGap { start, length, kafka_offset: start - hidden, epoch: epoch_of(history) });
            previous_end = start + length;
            hidden += length;
        }
        KafkaNumbering { gaps }
    }

    /// Returns the Kafka offset for one of Weft's. An offset in a gap stands for the first record after it.
    pub fn to_kafka(&self, offset: u64) -> u64 {
        offset - self.gaps.iter().map(|gap| offset.saturating_sub(gap.start).min(gap.length)).sum::<u64>()
    }

    /// Returns Weft's offset of the record that has, or will get, a Kafka offset.
    pub fn record_at(&self, kafka_offset: u64) -> u64 {
        let before = self.gaps.iter().filter(|gap| gap.kafka_offset <= kafka_offset);
        kafka_offset.saturating_add(before.map(|gap| gap.length).sum())
    }

    /// Returns Weft's offset after the records below a Kafka offset. Unlike [`Self::record_at`], it maps a partition's end to its end.
    pub fn end_below(&self, kafka_offset: u64) -> u64 {
        kafka_offset.checked_sub(1).map_or(0, |last| self.record_at(last).saturating_add(1))
    }

    /// Returns the leader epoch of the record that has, or will get, a Kafka offset.
    pub fn epoch_at(&self, kafka_offset: u64) -> i32 {
        self.gaps.iter().rfind(|gap| gap.kafka_offset <= kafka_offset).map_or(0, |gap| gap.epoch)
    }

    /// Returns the partition's highest leader epoch up to `epoch`, and the Kafka offset at which it ended, unless it is the current one.
    pub fn end_of_epoch(&self, epoch: i32) -> (i32, Option<u64>) {
        let (earlier, later) = self.gaps.split_at(self.gaps.partition_point(|gap| gap.epoch <= epoch));
        (earlier.last().map_or(0, |gap| gap.epoch), later.first().map(|gap| gap.kafka_offset))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recreated() -> Vec<OffsetHistory> {
        vec![OffsetHistory { floor: 5_000_000, ends: Vec::new() }]
    }

    fn restored() -> Vec<OffsetHistory> {
        vec![
            OffsetHistory { floor: 5_000_000, ends: vec![20, 3] },
            OffsetHistory { floor: 9_000_000, ends: vec![5_000_010, 3] },
        ]
    }

    #[test]
    fn a_topic_has_only_the_leader_epochs_of_its_histories() {
        for (histories, expected) in [(Vec::new(), vec![0]), (recreated(), vec![5]), (restored(), vec![0, 5, 9])] {
            assert_eq!(Vec::from_iter((-1..12).filter(|epoch| has_leader_epoch(&histories, *epoch))), expected);
        }
    }

    #[test]
    fn rejects_only_offsets_inside_a_hidden_gap() {
        for offset in [0, 7, 20, 5_000_000, 5_000_010, 9_000_000, u64::MAX] {
            assert_eq!(check_outside_gaps(&restored(), [0], offset), Ok(()), "{offset}");
            assert_eq!(check_outside_gaps(&[], 0..2, offset), Ok(()), "{offset}");
        }
        assert_eq!(check_outside_gaps(&recreated(), [0], 0), Ok(()));
        assert_eq!(check_outside_gaps(&restored(), 0..2, 7), Ok(()), "partition 0 has an event there");

        let cases = [
            (recreated(), 7, 0..2, "partition 0", "use 5000007 ", "or 5000000 "),
            (restored(), 21, 0..2, "partition 0", "use 5000001 ", "or 5000000 "),
            (restored(), 7, 1..2, "partition 1", "use 9000004 ", "or 9000000 "),
        ];
        for (histories, offset, partitions, partition, kafka, after) in cases {
            let message = check_outside_gaps(&histories, partitions, offset).unwrap_err().message;
            assert!([partition, kafka, after].iter().all(|part| message.contains(part)), "{message}");
        }
    }

    #[test]
    fn numbers_the_records_of_all_histories_consecutively() {
        // Each of four histories stores 0, 1 or 2 records.
        for case in 0..81_u64 {
            let mut histories = Vec::new();
            let mut records: Vec<(u64, i32)> = Vec::new();
            for number in 0..4_u32 {
                let floor = u64::from(number) * 2_000_000;
                if number > 0 {
                    histories.push(OffsetHistory {
                        floor,
                        ends: records.last().map(|last| last.0 + 1).into_iter().collect(),
                    });
                }
                records
                    .extend((0..case / 3_u64.pow(number) % 3).map(|index| (floor + index, leader_epoch(&histories))));
            }

            let numbering = KafkaNumbering::new(&histories, 0);
            for (&(offset, epoch), kafka) in records.iter().zip(0..) {
                assert_eq!(
                    (numbering.to_kafka(offset), numbering.to_kafka(offset + 1)),
                    (kafka, kafka + 1),
                    "case {case}"
                );
                assert_eq!(
                    (numbering.record_at(kafka), numbering.end_below(kafka + 1)),
                    (offset, offset + 1),
                    "case {case}"
                );
                assert_eq!(numbering.epoch_at(kafka), epoch, "case {case}");
            }
            // The odd epochs are those of lost histories.
            for epoch in 0..=6 {
                let end = records.iter().filter(|record| record.1 <= epoch).count() as u64;
                assert_eq!(numbering.end_of_epoch(epoch), (epoch / 2 * 2, (epoch < 6).then_some(end)), "case {case}");
            }
            assert_eq!(KafkaNumbering::new(&histories, 1).record_at(0), 6_000_000, "an added partition");
            assert_eq!(numbering.record_at(u64::MAX), u64::MAX);
        }
    }
}
