//! Deduplication, replacement and cancellation of delayed events by ID.

use weft_proto::internal::v1::{ExportQuery, Fire, TimedCommands};
use weft_proto::v1::CutTickets;

use super::*;
use crate::cut::partition_export;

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
    let entry = ShardEntry { indexes_delayed: append.dedup_delayed, appends: vec![append], ..ShardEntry::default() };
    match bench.apply(entry).appends.remove(0) {
        AppendResult::Stored(_) => (false, None),
        AppendResult::Delayed { ticket, .. } => (false, Some(ticket)),
        AppendResult::Duplicate { ticket, .. } => (true, ticket),
        other @ (AppendResult::Refused(_) | AppendResult::Skipped { .. }) => panic!("it is rejected: {other:?}"),
    }
}

fn replacement(id: &str, deliver_at_ms: i64) -> Append {
    let headers = [(weft_batch::REPLACE.to_owned(), String::new())].into();
    let mut packer = Packer::new(Limits::default());
    packer.push(&Event { id: id.into(), deliver_at_ms, headers, ..Event::default() }, 1).expect("a small event");
    Append { dedup_delayed: true, ..append(packer.finish(None, None).expect("one event")) }
}

fn waiting(bench: &Bench) -> Vec<u64> {
    bench.state.delayed().waiting_in(HOME, 0..u64::MAX).map(|due| due.ticket).collect()
}

fn run_timed(bench: &mut Bench, timed: TimedCommands) {
    bench.apply(ShardEntry { timed: Some(timed), ..ShardEntry::default() });
}

fn fire(bench: &mut Bench, ticket: u64) {
    let fire = Fire { topic: 1, partition: 0, tickets: vec![ticket], packed: packed(1, 1, None) };
    run_timed(bench, TimedCommands { fires: vec![fire], ..TimedCommands::default() });
}

#[test]
fn a_cancelled_id_can_be_published_again() {
    let mut bench = deduplicating();
    publish(&mut bench, named("a", DUE, None));
    run_timed(&mut bench, TimedCommands { cancel_tickets: vec![0], ..TimedCommands::default() });
    assert_eq!(publish(&mut bench, named("a", DUE, None)), (false, Some(1)));
}

#[test]
fn a_replacement_ends_the_events_with_its_id_also_after_their_window_and_a_snapshot() {
    let mut bench = deduplicating();
    for id in ["a", "b"] {
        publish(&mut bench, named(id, DUE, None));
    }
    bench.now = 1_000_000;
    assert_eq!(publish(&mut bench, named("a", DUE, None)), (false, Some(2)), "the window has passed");
    bench.state = State::from_proto(bench.state.to_proto()).expect("a valid snapshot");

    assert_eq!(publish(&mut bench, replacement("a", DUE)), (false, Some(3)));
    assert_eq!(waiting(&bench), [1, 3]);
    assert_eq!(publish(&mut bench, named("a", DUE, None)), (true, Some(3)));
    assert_eq!(publish(&mut bench, replacement("b", 1)), (false, None), "it is due");
    assert_eq!(waiting(&bench), [3]);

    fire(&mut bench, 3);
    assert_eq!(publish(&mut bench, replacement("a", DUE)), (false, Some(4)), "a delivered ID is no duplicate");
    assert_eq!(publish(&mut bench, replacement("a", 0)), (true, Some(4)), "the header needs a delivery time");
    assert_eq!(State::from_proto(bench.state.to_proto()).expect("a valid snapshot").delayed(), bench.state.delayed());
}

#[test]
fn an_export_follows_the_events_of_a_cut_through_their_replacements() {
    let mut bench = deduplicating();
    publish(&mut bench, named("a", DUE, None));
    let since_cut = Some(CutTickets { count: 1, next: 1, last_ended: None });
    let ended = |bench: &Bench| {
        let query = ExportQuery { topic: 1, partition: 0, from_ticket: u64::MAX, since_cut };
        let export = partition_export(&bench.state, &query).expect("the tickets are remembered");
        (export.has_replacements, Vec::from_iter(export.delivered_tickets))
    };
    for id in ["later", "later"] {
        publish(&mut bench, replacement(id, DUE));
    }
    assert_eq!(ended(&bench), (false, vec![]));
    for id in ["a", "a"] {
        publish(&mut bench, replacement(id, DUE));
    }
    assert_eq!(ended(&bench), (true, vec![]));
    fire(&mut bench, 2);
    fire(&mut bench, 4);
    assert_eq!(ended(&bench), (false, vec![(0, 1)]));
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

    publish(&mut bench, replacement("a", DUE));
    let entry = ShardEntry { indexes_delayed: true, ..ShardEntry::default() };
    let delayed = bench.state.to_proto().delayed.expect("an event is waiting");
    weft_fuzz::golden("shard-delayed-replacement", &[entry.encode_to_vec(), delayed.encode_to_vec()].concat());
}
