//! Deduplication of delayed events.

use super::*;

const DUE: i64 = 5_000_000;

fn deduplicating() -> Bench {
    let mut bench = Bench::new();
    let put_partitions = vec![PutPartition { dedup_window_ms: 60_000, ..put_partition(1) }];
    bench.apply(ShardEntry { put_partitions, ..ShardEntry::default() });
    bench
}

fn named(id: &str, deliver_at_ms: i64, producer: Option<Producer>) -> Append {
    let mut packer = Packer::new(Limits::default());
    packer.push(&Event { id: id.into(), deliver_at_ms, ..Event::default() }, 1).expect("a small event");
    Append { dedup_delayed: true, ..append(packer.finish(None, producer).expect("one event")) }
}

/// Returns whether the event is a duplicate, and its ticket.
fn publish(bench: &mut Bench, append: Append) -> (bool, Option<u64>) {
    match bench.apply(ShardEntry { appends: vec![append], ..ShardEntry::default() }).appends.remove(0) {
        AppendResult::Stored(_) => (false, None),
        AppendResult::Delayed { ticket, .. } => (false, Some(ticket)),
        AppendResult::Duplicate { ticket, .. } => (true, ticket),
        other @ (AppendResult::Refused(_) | AppendResult::Skipped { .. }) => panic!("it is rejected: {other:?}"),
    }
}

#[test]
fn a_retry_gets_the_first_ticket_also_after_a_snapshot() {
    let mut bench = deduplicating();
    let (_, first) = publish(&mut bench, named("a", DUE, None));
    let (_, second) = publish(&mut bench, named("b", DUE, None));
    assert!(first.is_some() && second.is_some() && first != second);
    assert_eq!(publish(&mut bench, named("now", 0, None)), (false, None));

    bench.state = State::from_proto(bench.state.to_proto()).expect("a valid snapshot");
    assert_eq!(publish(&mut bench, named("a", DUE + 1, None)), (true, first));
    assert_eq!(publish(&mut bench, named("b", 0, None)), (true, second));
    assert_eq!(publish(&mut bench, named("now", DUE, None)), (true, None));

    let producer = Some(Producer { id: 9, epoch: 1, first_sequence: 0 });
    for _ in 0..2 {
        assert_eq!(publish(&mut bench, named("a", DUE, producer)), (true, first));
    }
}

#[test]
fn entries_of_earlier_feature_levels_apply_as_before() {
    let mut bench = deduplicating();
    for _ in 0..2 {
        let (duplicate, _) = publish(&mut bench, Append { dedup_delayed: false, ..named("a", DUE, None) });
        assert!(!duplicate);
    }
    assert!(bench.state.to_proto().seen_ids.is_empty());
}

#[test]
fn encodings_do_not_change() {
    let command = Append { packed: Bytes::from_static(b"p"), ..named("a", DUE, None) };
    weft_fuzz::golden("shard-command-delayed-id", &command.encode_to_vec());

    let mut bench = deduplicating();
    publish(&mut bench, named("a", DUE, None));
    weft_fuzz::golden("shard-state-delayed-id", &bench.state.to_proto().seen_ids[0].encode_to_vec());
}
