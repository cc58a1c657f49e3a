//! Compaction of more keys than fit in memory.

use weft_batch::Compression;
use weft_cluster_base::retention::compaction::NewestOffsets;
use weft_common::rng::SeededRng;

use super::indexes::{IndexedShard, cost, files_with, run_shard};
use super::key_files::{describe_keys, stored, tombstone, value};
use super::*;
use crate::key_runs::KeyRuns;

fn pass(shard: &IndexedShard, offsets: Range<u64>, keys_max: usize) -> CompactionPass {
    CompactionPass {
        partition: partition(0),
        offsets: Offset(offsets.start)..Offset(offsets.end),
        tombstones_below: Offset(0),
        is_aborted: Arc::new(|_| false),
        keys_max,
        join_bytes: 0,
        bytes_per_second: u64::MAX,
        snapshots: shard.segments.snapshots(),
    }
}

/// Compacts a random history twice, and returns the remaining events.
fn compact_history(seed: u64, keys_max: usize) -> Vec<String> {
    run_shard(&MemoryDisk::default(), 5, async |shard| {
        let mut rng = SeededRng::new(seed);
        for base in (0..=200).step_by(4) {
            let events = [(); 4].map(|()| match (rng.below(8), rng.below(50).to_string()) {
                // The first pass ends with a segment that has no keys.
                _ if (80..100).contains(&base) => value("", 9),
                (0, _) => value("", 9),
                (1 | 2, key) => tombstone(&key),
                (_, key) => value(&key, 9),
            });
            shard.append(&stored(base, &events, Compression::None), base % 20 == 0);
        }
        for offsets in [0..100, 100..192] {
            let pass = CompactionPass {
                tombstones_below: Offset(rng.below(offsets.end)),
                is_aborted: Arc::new(|header| header.base_offset / 4 % 7 == 3),
                join_bytes: seed % 2 * 4_000,
                ..pass(shard, offsets, keys_max)
            };
            assert_eq!(shard.segments.compact(&pass).await.unwrap(), Some(pass.offsets.end), "one pass is enough");
        }
        describe_keys(&shard.segments, 0, false).await
    })
}

#[test]
fn result_does_not_depend_on_the_keys_in_memory() {
    for seed in 0..10 {
        let expected = compact_history(seed, usize::MAX);
        assert!((50..130).contains(&expected.len()), "{} events remain", expected.len());
        for keys_max in [1, 9, 30] {
            assert_eq!(compact_history(seed, keys_max), expected, "seed {seed} with {keys_max} keys");
        }
    }
}

/// Replicas purge aborted batches independently, and repair each other only if they have compacted equally far.
#[test]
fn a_pass_reaches_a_boundary_that_follows_a_gap() {
    for keys_max in [1, usize::MAX] {
        run_shard(&MemoryDisk::default(), 5, async |shard| {
            for base in [0, 1, 9] {
                shard.append(&stored(base, &[value("key", 9)], Compression::None), true);
            }
            for offsets in [0..5, 5..9] {
                let pass = pass(shard, offsets, keys_max);
                assert_eq!(shard.segments.close_below(partition(0), pass.offsets.end), Some(pass.offsets.end));
                assert_eq!(shard.segments.compact(&pass).await.unwrap(), Some(pass.offsets.end));
                assert_eq!(describe_keys(&shard.segments, 0, false).await.len(), 2);
            }
        });
    }
}

#[test]
fn a_closed_last_segment_is_compacted_in_several_passes_and_grows_after_a_restart() {
    let disk = MemoryDisk::default();
    let batch_at = |base| stored(base, &[value("key", 3_000)], Compression::None);
    run_shard(&disk, 5, async |shard| {
        (0..6).for_each(|base| shard.append(&batch_at(base), false));
        assert_eq!(shard.segments.close_below(partition(0), Offset(6)), Some(Offset(0)), "no event follows");
        assert_eq!(shard.segments.close_below(partition(0), Offset(4)), Some(Offset(4)));
        for (offsets, remaining) in [(0..2, 5), (2..4, 3)] {
            shard.segments.compact(&pass(shard, offsets, 9)).await.unwrap();
            assert_eq!(describe_keys(&shard.segments, 0, false).await.len(), remaining);
        }
        shard.checkpoint().await;
    });
    run_shard(&disk, 5, async |shard| {
        shard.append(&batch_at(6), false);
        shard.checkpoint().await;
    });
    run_shard(&disk, 5, async |shard| assert_eq!(describe_keys(&shard.segments, 0, false).await.len(), 4));
}

/// Appends distinct keys in batches of 100, and starts another segment.
async fn fill_distinct(shard: &IndexedShard, keys: u64) {
    for base in (0..=keys).step_by(100) {
        let events: Vec<_> = (base..base + 100).map(|key| value(&format!("{key:08}"), 1_000)).collect();
        shard.append(&stored(base, &events, Compression::None), base == keys);
    }
    shard.segments.flush().await.unwrap();
}

#[test]
fn reads_grow_linearly_with_the_keys() {
    let costs = [2_000, 4_000, 8_000].map(|keys| {
        let disk = MemoryDisk::default();
        run_shard(&disk, 5, async |shard| {
            fill_distinct(shard, keys).await;
            let compact = async {
                let mut done = 0;
                while let Some(end) = shard.segments.compact(&pass(shard, done..keys, 1_000)).await.unwrap() {
                    done = end.0;
                }
                assert_eq!(done, keys);
            };
            let bytes = cost(&disk, compact).await;
            may_block(|| shard.storage.inner.files.sweep());
            assert_eq!(files_with(&disk, "tmp").len(), 0);
            bytes
        })
    });
    assert!(costs.is_sorted_by(|half, whole| whole * 10 <= half * 23), "{costs:?}");
}

#[test]
fn proceeds_in_steps_without_space_for_the_keys() {
    let disk = MemoryDisk::default();
    run_shard(&disk, 4, async |shard| {
        fill_distinct(shard, 1_000).await;
        disk.set_capacity(Some(0));
        assert_eq!(shard.segments.compact(&pass(shard, 0..1_000, 300)).await.unwrap(), Some(Offset(300)));
    });
}

#[test]
fn merges_runs_that_exceed_their_buffers_and_detects_corruption() {
    const KEYS: u64 = 1_000;
    let events: Vec<_> = (0..KEYS).map(|key| value(&key.to_string(), 0)).collect();
    let batch_at = |base, events| Batch::parse(stored(base, events, Compression::None)).unwrap();
    let mut batches = vec![batch_at(0, &events[..]), batch_at(KEYS, &events[..900])];
    // Many runs leave a small buffer to each.
    batches.extend((0..600).map(|number| batch_at(2 * KEYS + number, &events[..1])));

    let disk = MemoryDisk::default();
    run_shard(&disk, 4, async |shard| {
        let compact = |name: &str, flips_before: bool, flips_after: bool| {
            let path = Path::new(DIR).join(name);
            let mut runs = KeyRuns::new(Arc::clone(&shard.storage.inner.files), path.clone(), Offset(0));
            for batch in &batches {
                let mut newest = NewestOffsets::new(Offset(0));
                newest.add(batch).unwrap();
                runs.push(&newest)?;
            }
            disk.corrupt(&path, |bytes| bytes[20] ^= u8::from(flips_before));
            while runs.merge_step()? > 0 {}
            disk.corrupt(&path, |bytes| bytes[20] ^= u8::from(flips_after));
            io::Result::Ok([runs.retained(&batches[0])?, runs.retained(&batches[1])?].concat())
        };
        assert_eq!(may_block(|| compact("intact", false, false)).unwrap(), [900..1_000, 1..900]);
        assert!(may_block(|| compact("before", true, false)).is_err());
        assert!(may_block(|| compact("after", false, true)).is_err());
    });
}
