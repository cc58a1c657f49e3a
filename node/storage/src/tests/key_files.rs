//! Key files: their contents, their cost and their repair.

use weft_batch::{Compression, Header, Producer, TOMBSTONE};
use weft_cluster_base::retention::compaction::Keyed;
use weft_fuzz::golden;

use super::indexes::{DAMAGES, IndexedShard, cost, files_with, fuzz_file, run_shard};
use super::*;

pub(super) fn value(key: &str, bytes: usize) -> Event {
    Event { key: key.to_owned().into(), data: vec![7; bytes].into(), ..Event::default() }
}

pub(super) fn tombstone(key: &str) -> Event {
    Event { r#type: TOMBSTONE.into(), ..value(key, 0) }
}

pub(super) fn stored(base_offset: u64, events: &[Event], compression: Compression) -> Bytes {
    let mut packer = Packer::new(Limits { compression, ..Limits::default() });
    events.iter().for_each(|event| packer.push(event, 1).unwrap());
    let producer = Producer { id: base_offset + 1, epoch: 1, first_sequence: 0 };
    let packed = packer.finish(Some((partition(0).topic.0, 0)), Some(producer)).unwrap();
    Header { base_offset, log_time_ms: base_offset as i64 + 100, ..Header::read(&packed).unwrap() }.replace_in(packed)
}

/// Appends ten offsets per round, with every kind of event and a gap. A segment has ten rounds.
pub(super) fn fill(shard: &IndexedShard, rounds: Range<u64>) {
    for round in rounds {
        let key = format!("key-{round}");
        let mixed = [
            value(&key, 20_000),
            Event { ttl_s: 9, ..value("expires", 5) },
            value("", 5),
            Event { empty_key: true, ..value("", 5) },
            value("empty", 0),
            tombstone(&key),
            Event { data: "not a tombstone".into(), ..tombstone("typed") },
        ];
        shard.append(&stored(round * 10, &mixed, Compression::None), round % 10 == 0);
        shard.append(&stored(round * 10 + 7, &[tombstone("alone")], Compression::None), false);
        shard.append(&stored(round * 10 + 8, &[value("compressed", 900)], Compression::Lz4), false);
    }
}

/// Describes everything that `read_keys` preserves, for all events from `from` on.
pub(super) async fn describe_keys(segments: &Segments, mut from: u64, uses_key_files: bool) -> Vec<String> {
    let mut lines = Vec::new();
    loop {
        let keys = if uses_key_files { segments.read_keys(partition(0), Offset(from), 1).await } else { None };
        let batches = match keys {
            Some(batches) => batches,
            None => segments.read(partition(0), Offset(from), 30_000).await.unwrap(),
        };
        if batches.is_empty() {
            return lines;
        }
        for batch in batches.into_iter().map(|batch| Batch::parse(batch).unwrap()) {
            let Header { base_offset, log_time_ms, producer, .. } = *batch.header();
            for ((index, record), envelope) in batch.records().unwrap().zip(batch.envelopes()) {
                let key = Keyed::read(record).map(|event| (event.hash(), event.is_tombstone()));
                lines.push(format!(
                    "{:?}",
                    (base_offset, index, log_time_ms, producer.map(|it| it.id), envelope.ttl_s, key)
                ));
            }
            from = batch.header().end_offset();
        }
    }
}

pub(super) fn run_keyed<T>(disk: &MemoryDisk, life: impl AsyncFnOnce(&IndexedShard) -> T) -> T {
    run_shard(disk, 5, async |shard| {
        shard.storage.store_keys_of(Box::new(|_| true));
        life(shard).await
    })
}

/// Checks the keys against the events, and returns the bytes that were read for the keys.
pub(super) async fn key_cost(disk: &MemoryDisk, shard: &IndexedShard, from: u64) -> u64 {
    let expected = describe_keys(&shard.segments, from, false).await;
    cost(disk, async { assert_eq!(describe_keys(&shard.segments, from, true).await, expected) }).await
}

fn filled() -> MemoryDisk {
    let disk = MemoryDisk::default();
    for rounds in [0..2, 2..3, 3..25] {
        run_keyed(&disk, async |shard| {
            fill(shard, rounds);
            shard.checkpoint().await;
        });
    }
    disk
}

#[test]
fn keys_are_read_without_values_after_a_restart_and_a_rewrite() {
    let disk = filled();
    run_keyed(&disk, async |shard| {
        fill(shard, 25..26);
        for from in [0, 33, 9, 99, 0] {
            assert!(key_cost(&disk, shard, from).await < 10_000, "from {from}");
        }
        let tombstones = shard.segments.read_keys(partition(0), Offset(7), 1).await.unwrap().remove(0);
        assert_eq!(tombstones, stored(7, &[tombstone("alone")], Compression::None));

        shard.checkpoint().await;
        rewrite::compact_to(&shard.segments, 200, u64::MAX, &[0, 10, 17, 40, 120, 130, 190]).await;
        assert!(key_cost(&disk, shard, 0).await < 60_000, "only the last round is read with its values");
    });
}

#[test]
fn damaged_key_file_is_ignored_and_built_again() {
    let disk = filled();
    let paths = files_with(&disk, "keys");
    let other = disk.bytes(&paths[2]).unwrap();
    let intact = disk.bytes(&paths[1]);
    for (damage, is_read) in DAMAGES.into_iter().flat_map(|damage| [(damage, true), (damage, false)]) {
        disk.corrupt(&paths[1], |bytes| damage(bytes, &other));
        run_keyed(&disk, async |shard| {
            if is_read {
                key_cost(&disk, shard, 0).await;
            } else {
                shard.scrub();
            }
            shard.index().await;
            assert_eq!(first_damage(&shard.storage), None);
        });
        assert!(disk.bytes(&paths[1]) == intact);
    }
}

#[test]
fn keys_stay_right_after_power_losses() {
    let disk = MemoryDisk::default();
    for seed in 0..20 {
        run_keyed(&disk, async |shard| {
            key_cost(&disk, shard, 0).await;
            fill(shard, seed * 3..seed * 3 + 3);
            shard.checkpoint().await;
        });
        disk.crash(Crash::Some(seed));
    }
}

#[test]
fn keys_that_are_most_of_the_data_are_not_copied() {
    let disk = MemoryDisk::default();
    run_keyed(&disk, async |shard| {
        for offset in 0..10 {
            shard.append(&stored(offset, &[value(&"k".repeat(4_000), 1)], Compression::None), false);
        }
        shard.checkpoint().await;
        fill(shard, 1..10);
        shard.checkpoint().await;
        assert!(disk.bytes(&files_with(&disk, "keys")[0]).unwrap().len() < 4_000);
        key_cost(&disk, shard, 0).await;
        assert!(key_cost(&disk, shard, 10).await < 4_000);
    });
}

#[test]
fn fuzz_key_files() {
    let disk = MemoryDisk::default();
    run_keyed(&disk, async |shard| {
        fill(shard, 0..2);
        shard.checkpoint().await;
        golden("segment-keys", &disk.bytes(&files_with(&disk, "keys")[0]).unwrap());
        fuzz_file(&disk, &shard.segments, "keys", |shard, segment| {
            segment.read_keys(&shard.files, Offset(3), 1 << 20).unwrap();
            segment.verify_key_file(&shard.files).unwrap();
        });
    });
}
