//! The expiry of idle producer sessions, and producers that return afterwards.

use std::time::Duration;

use weft_proto::internal::v1::{ExpireProducers, Sequencing};

use super::*;

fn expire(bench: &mut Bench, before_ms: i64, kept: u32) -> u64 {
    let expiry = ExpireProducers { before_ms, kept };
    let is_due = bench.state.has_idle_producers(expiry);
    let expired = bench.apply(ShardEntry { expire_producers: Some(expiry), ..ShardEntry::default() }).expired_producers;
    assert_eq!(is_due, expired > 0);
    expired
}

fn session_ids(bench: &Bench) -> Vec<u64> {
    bench.state.to_proto().partitions[0].producers.iter().map(|session| session.id).collect()
}

#[test]
fn only_idle_sessions_beyond_the_kept_ones_expire_also_after_a_snapshot() {
    let shard = 1 << 63;
    for restores in [false, true] {
        let mut bench = Bench::new();
        for (now, id, sequence) in
            [(1_000, shard, 0), (1_000, 5, 0), (1_001, 4, 0), (1_002, 3, 0), (1_003, 2, 0), (2_000, 5, 1)]
        {
            bench.now = now;
            bench.short(from(id, 0, sequence, 1)).unwrap();
        }
        if restores {
            bench.state = State::from_proto(bench.state.to_proto()).unwrap();
        }
        assert_eq!(expire(&mut bench, 1_001, 0), 0);
        assert_eq!(expire(&mut bench, 2_000, 2), 2);
        assert_eq!(session_ids(&bench), [2, 5, shard]);
        assert_eq!(expire(&mut bench, 2_000, 0), 1);
        assert_eq!(bench.short(from(5, 0, 1, 1)), Ok((false, 5, 1)), "an active session still deduplicates");
        assert_eq!(bench.short(from(shard, 0, 0, 1)), Ok((false, 0, 1)), "and so does a shard's");
    }
}

#[test]
fn a_returning_producer_continues_or_gets_an_error() {
    let after_expiry = |append: Append| {
        let mut bench = Bench::new();
        bench.short(from(9, 0, 0, 2)).unwrap();
        assert_eq!(expire(&mut bench, 1_001, 0), 1);
        match bench.apply(ShardEntry { appends: vec![append], ..ShardEntry::default() }).appends.remove(0) {
            AppendResult::Stored(stored) => Ok(stored.base_offset.0),
            AppendResult::Refused(refusal) => Err((refusal.code, refusal.limit.map(|(limit, _)| limit))),
            other => panic!("unexpected {other:?}"),
        }
    };
    let next = |sequencing: Sequencing| Append { sequencing: sequencing.into(), ..append(from(9, 0, 2, 1)) };
    assert_eq!(after_expiry(next(Sequencing::Strict)), Err((ErrorCode::SequenceGap, None)));
    assert_eq!(after_expiry(append(from(9, 1, 0, 1))), Ok(2), "a new epoch starts a session");
    assert_eq!(after_expiry(Append { accepted: true, ..next(Sequencing::Strict) }), Ok(2));
    // A Kafka client is asked to resend, starting with its oldest batch.
    assert_eq!(after_expiry(next(Sequencing::Wrapping)), Err((ErrorCode::SequenceGap, Some(NEW_PRODUCER_LIMIT))));
    assert_eq!(after_expiry(next(Sequencing::WrappingOldest)), Ok(2));
}

#[test]
fn only_the_eviction_of_an_active_producer_is_reported() {
    let mut bench = Bench::new();
    let mut evicts_active = |now, ids: std::ops::RangeInclusive<u64>| {
        bench.now = now;
        let appends = ids.map(|id| append(from(id, 0, 0, 1))).collect();
        bench.apply(ShardEntry { appends, ..ShardEntry::default() }).evicted_active_producer
    };
    let max = PRODUCERS_PER_PARTITION_MAX as u64;
    assert!(!evicts_active(1_000, 1..=max));
    assert!(evicts_active(2_000, max + 1..=max + 1));
    assert!(!evicts_active(3_600_000, max + 2..=max + 2));
}

#[test]
fn a_clock_jump_expires_no_session_that_wrote_since_the_previous_check() {
    let mut clock = ProducerExpiryClock::default();
    let mut check = |now, applied| clock.idle_before(Millis(now), Millis(applied), Duration::from_secs(10));
    assert_eq!(check(YEAR_MS, 50_000), None);
    assert_eq!(check(55_000, 54_000), Some(Millis(45_000)));
    assert_eq!(check(YEAR_MS, YEAR_MS), Some(Millis(54_000)));
}

#[test]
fn expiry_encoding_does_not_change() {
    let expire_producers = Some(ExpireProducers { before_ms: 1_700_000_000_000, kept: 8 });
    let entry = ShardEntry { expire_producers, ..ShardEntry::default() };
    weft_fuzz::golden("shard-entry-expire-producers", &entry.encode_to_vec());
}
