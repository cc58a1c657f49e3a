//! Joins random pairs of backups of one log, and compares the result with a list of its batches.

use weft_batch::{Batch, Limits, Packer, Stamp};
use weft_common::rng::SeededRng;
use weft_proto::v1::Event;

use super::*;
use crate::format::object::ObjectWriter;
use crate::restore::chunks::read_retained;

const DIRECTORY: &str = "events/c0ffee-7";
const BATCHES: u64 = 24;
const EVENTS_PER_BATCH: u32 = 2;

/// Returns a batch of the log. Two batches share each log time.
fn batch(number: u64) -> Batch {
    let mut packer = Packer::new(Limits::default());
    (0..EVENTS_PER_BATCH).for_each(|_| packer.push(&Event::default(), 1).expect("an empty event fits"));
    let packed = Batch::parse(packer.finish(None, None).expect("it has events")).expect("packed here");
    let log_time_ms = (number / 2).cast_signed();
    let stamp =
        Stamp { topic: 7, partition: 0, base_offset: offset(number), term: 1, raft_index: number + 1, log_time_ms };
    Batch::parse([packed.stamp(stamp), packed.body()].concat().into()).expect("as a shard stores it")
}

fn offset(number: u64) -> u64 {
    number * u64::from(EVENTS_PER_BATCH)
}

/// Saves the batches `numbers`, except those that are `open`, in objects of random sizes.
async fn back_up(
    location: &BackupLocation,
    numbers: std::ops::Range<u64>,
    open: &BTreeSet<u64>,
    rng: &mut SeededRng,
) -> Partition {
    let mut finished = Vec::new();
    let mut writer = ObjectWriter::default();
    for number in numbers.clone() {
        let is_open = open.contains(&number);
        if is_open && !writer.omits_events || rng.below(4) == 0 {
            finished.extend(writer.finish());
        }
        writer.omits_events |= is_open;
        if !is_open {
            writer.push(&batch(number));
        }
    }
    finished.extend(writer.finish());

    let mut objects = Vec::new();
    for (object, bytes) in finished {
        location.put(&paths::object(DIRECTORY, 0, &object), bytes).await.expect("written");
        objects.push(object);
    }
    let start = offset(numbers.start);
    let end = objects.last().map_or(start, |last| last.end);
    let log_end = (end < offset(numbers.end)).then_some(offset(numbers.end));
    Partition { start: Some(start), end, log_end, objects, ..Partition::default() }
}

#[tokio::test]
async fn a_joined_partition_has_the_earlier_backup_and_exactly_the_later_events_up_to_the_time() {
    for seed in 0..1_000 {
        let mut rng = SeededRng::new(seed);
        let location = BackupLocation::in_memory();
        let earlier_start = rng.below(4);
        let earlier_end = earlier_start + rng.below(12);
        let open: BTreeSet<u64> = (0..rng.below(3)).map(|_| rng.below(earlier_end + 1)).collect();
        let later_start = earlier_start + rng.below(2) * rng.below(BATCHES - earlier_start + 1);
        let until_ms = rng.below(BATCHES / 2 + 1).cast_signed();
        let mut partition = back_up(&location, earlier_start..earlier_end, &open, &mut rng).await;
        let later = back_up(&location, later_start..BATCHES, &BTreeSet::new(), &mut rng).await;

        let saved = SavedPartition { location: &location, directory: DIRECTORY, index: 0 };
        saved.append(&mut partition, &later, until_ms).await.expect("the objects are intact");

        let is_earlier = |number: u64| (earlier_start..earlier_end).contains(&number) && !open.contains(&number);
        let is_in_time = |number: u64| number < earlier_end || batch(number).header().log_time_ms <= until_ms;
        let expected =
            (0..BATCHES).filter(|number| is_earlier(*number) || *number >= later_start && is_in_time(*number));
        let expected: Vec<u64> = expected.map(offset).collect();
        let mut restored = Vec::new();
        for object in &partition.objects {
            let start = partition.start.expect("it is recorded");
            let batches = read_retained(&location, DIRECTORY, 0, object, start).await.expect("it is intact");
            assert_eq!(object.events(), offset(batches.len() as u64), "seed {seed}");
            restored.extend(batches.iter().map(|batch| batch.header().base_offset));
        }
        assert_eq!(restored, expected, "seed {seed}");
        let end = expected.last().map_or(0, |last| last + offset(1));
        assert_eq!(partition.restored_end(), end.max(offset(earlier_end)), "seed {seed}");
    }
}
