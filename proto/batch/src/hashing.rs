//! Where keys go. Published with vectors in docs/reference/client-protocol.md; never changed once released.

use weft_proto::v1::Event;
use xxhash_rust::xxh3::xxh3_64;

/// The partition of a key: jump hash of xxh3_64(key) over the topic's partitions.
///
/// `partitions` must be at least 1.
pub fn partition_of(key: &[u8], partitions: u32) -> u32 {
    jump(xxh3_64(key), partitions)
}

/// The partition that an event must go to, or `None` if any will do.
///
/// IDs are compared within a partition. On a topic that `deduplicates`, an event with an ID and no key is therefore placed by its
/// source and ID, so that every retry meets the first copy.
pub fn required_partition(event: &Event, partitions: u32, deduplicates: bool) -> Option<u32> {
    if !event.key.is_empty() {
        return Some(partition_of(&event.key, partitions));
    }
    let identity = || [event.source.as_bytes(), b"\0", event.id.as_bytes()].concat();
    (deduplicates && !event.id.is_empty()).then(|| partition_of(&identity(), partitions))
}

/// Jump consistent hash. Source: Lamping and Veach, arXiv:1406.2294.
fn jump(mut hash: u64, buckets: u32) -> u32 {
    assert!(buckets > 0, "a topic has at least one partition");
    let (mut bucket, mut next) = (0i64, 0i64);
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
        assert_eq!(required_partition(&named, 1_024, true), Some(partition_of(b"/shop\x0017", 1_024)));
        assert_eq!(required_partition(&named, 1_024, false), None);
        assert_eq!(required_partition(&keyed, 1_024, true), Some(partition_of(b"alice", 1_024)));
        assert_eq!(required_partition(&Event::default(), 1_024, true), None);
    }
}
