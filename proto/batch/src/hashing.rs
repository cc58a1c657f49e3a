//! Maps keys to partitions. The functions and their test vectors are in docs/reference/client-protocol.md, and never change.

use weft_proto::v1::{Event, Partitioner};
use xxhash_rust::xxh3::xxh3_64;

/// The partition of a key under the partitioner `weft`: the jump hash of xxh3_64(key).
///
/// `partitions` must be at least 1.
pub fn partition_of(key: &[u8], partitions: u32) -> u32 {
    jump(xxh3_64(key), partitions)
}

/// The partition of a key under a topic's partitioner.
///
/// `partitions` must be at least 1.
pub fn partition_with(partitioner: Partitioner, key: &[u8], partitions: u32) -> u32 {
    match partitioner {
        Partitioner::Unspecified | Partitioner::Weft => partition_of(key, partitions),
        Partitioner::Murmur2 => (murmur2(key) & 0x7fff_ffff) % partitions,
    }
}

/// The partition that an event must go to, or `None` if any will do.
///
/// IDs are compared within a partition. On a topic that `deduplicates`, an event with an ID and no key is therefore placed by its
/// source and ID, so that every retry meets the first copy.
pub fn required_partition(event: &Event, partitioner: Partitioner, partitions: u32, deduplicates: bool) -> Option<u32> {
    if !event.key.is_empty() {
        return Some(partition_with(partitioner, &event.key, partitions));
    }
    let identity = || [event.source.as_bytes(), b"\0", event.id.as_bytes()].concat();
    (deduplicates && !event.id.is_empty()).then(|| partition_with(partitioner, &identity(), partitions))
}

/// Austin Appleby's 32-bit MurmurHash2, with the seed of Kafka's Java client.
fn murmur2(key: &[u8]) -> u32 {
    const SEED: u32 = 0x9747_b28c;
    const MULTIPLIER: u32 = 0x5bd1_e995;
    let little_endian = |bytes: &[u8]| bytes.iter().rev().fold(0, |word: u32, byte| (word << 8) | u32::from(*byte));

    let mut hash = SEED ^ key.len() as u32;
    let (words, tail) = key.as_chunks::<4>();
    for word in words {
        let word = little_endian(word).wrapping_mul(MULTIPLIER);
        hash = hash.wrapping_mul(MULTIPLIER) ^ (word ^ (word >> 24)).wrapping_mul(MULTIPLIER);
    }
    if !tail.is_empty() {
        hash = (hash ^ little_endian(tail)).wrapping_mul(MULTIPLIER);
    }
    hash = (hash ^ (hash >> 13)).wrapping_mul(MULTIPLIER);
    hash ^ (hash >> 15)
}

/// Jump consistent hash. Source: Lamping and Veach, arXiv:1406.2294.
fn jump(mut hash: u64, buckets: u32) -> u32 {
    assert!(buckets > 0, "a topic has at least one partition");
    let mut bucket = 0i64;
    let mut next = 0i64;
    while next < i64::from(buckets) {
        bucket = next;
        hash = hash.wrapping_mul(2_862_933_555_777_941_757).wrapping_add(1);
        let scale = (1u64 << 31) as f64 / ((hash >> 33) + 1) as f64;
        next = ((bucket + 1) as f64 * scale) as i64;
    }
    u32::try_from(bucket).expect("below the bucket count")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keyless_events_are_placed_by_source_and_id_if_the_topic_deduplicates() {
        let named = Event { source: "/shop".into(), id: "17".into(), ..Event::default() };
        let keyed = Event { key: "alice".into(), ..named.clone() };
        for partitioner in [Partitioner::Weft, Partitioner::Murmur2] {
            let required = |event, deduplicates| required_partition(event, partitioner, 1_024, deduplicates);
            assert_eq!(required(&named, true), Some(partition_with(partitioner, b"/shop\x0017", 1_024)));
            assert_eq!(required(&named, false), None);
            assert_eq!(required(&keyed, true), Some(partition_with(partitioner, b"alice", 1_024)));
            assert_eq!(required_partition(&Event::default(), partitioner, 1_024, true), None);
        }
    }

    #[test]
    fn murmur2_agrees_with_kafka() {
        for (key, hash, partition) in
            [("21", -973_932_308, 340), ("foobar", -790_332_482, 166), ("abc", 479_470_107, 107)]
        {
            assert_eq!(murmur2(key.as_bytes()) as i32, hash, "{key}");
            assert_eq!(partition_with(Partitioner::Murmur2, key.as_bytes(), 1_000), partition, "{key}");
        }
    }
}
