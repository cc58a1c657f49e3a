//! Mirrored partitions and write modes.

use weft_batch::Header;
use weft_proto::internal::v1::{AwaitedEvent, AwaitedGroup, RestoreCommand};
use weft_proto::v1::{HandledAs, MirrorBounds, MirrorStep};

use super::restore::{chunk, command, run};
use super::*;

fn put(is_mirrored: bool) -> ShardEntry {
    ShardEntry { put_partitions: vec![PutPartition { is_mirrored, ..put_partition(1) }], ..ShardEntry::default() }
}

fn standby() -> Bench {
    let mut bench = Bench { state: State::default(), ..Bench::new() };
    bench.apply(put(true));
    bench
}

/// A chunk of producer 3 with one event at each of `offsets`.
fn copy(epoch: u64, range: std::ops::Range<u64>, offsets: &[u64]) -> RestoreCommand {
    let step =
        MirrorStep { epoch, from_offset: range.start, end_offset: range.end, source_mark: 6, ..Default::default() };
    RestoreCommand {
        mirror: Some(step),
        ..command(chunk(0, &Vec::from_iter(offsets.iter().map(|offset| (*offset, 1, 10)))))
    }
}

fn reveal(end_offset: u64, open_from: Option<u64>, is_final: bool) -> RestoreCommand {
    let open_transactions = open_from.map(|first| (3, first)).into_iter().collect();
    let bounds = Some(MirrorBounds { start_offset: 1, end_offset, open_transactions, offset_floor: Some(0) });
    RestoreCommand {
        mirror: Some(MirrorStep { epoch: 2, bounds, is_final, ..Default::default() }),
        ..command(chunk(0, &[]))
    }
}

fn mode(mode: WriteMode, index: u64) -> ShardEntry {
    ShardEntry {
        write_mode: Some(WriteModeRecord { mode: mode.into(), index, ..Default::default() }),
        ..ShardEntry::default()
    }
}

#[test]
fn stores_each_chunk_once_in_order_and_only_from_the_latest_epoch() {
    let mut bench = standby();
    for (command, expected) in [
        (copy(1, 0..3, &[0, 2]), Ok(2)),
        (copy(1, 0..3, &[0, 2]), Ok(0)),
        (copy(1, 4..5, &[4]), Err(ErrorCode::SequenceGap)),
        (copy(1, 3..4, &[4]), Err(ErrorCode::InvalidArgument)),
        (copy(2, 3..7, &[3]), Ok(1)),
        (copy(1, 7..8, &[7]), Err(ErrorCode::ProducerFenced)),
        (command(chunk(0, &[(7, 1, 10)])), Err(ErrorCode::FailedPrecondition)),
        (reveal(8, None, false), Err(ErrorCode::InvalidArgument)),
        (reveal(7, None, true), Ok(0)),
        (copy(2, 7..8, &[7]), Err(ErrorCode::ProducerFenced)),
    ] {
        assert_eq!(run(&mut bench, command.clone()).map(|it| it.stored.len()), expected, "{:?}", command.mirror);
    }
    assert_eq!(bench.short(from(3, 1, 0, 1)), Err(ErrorCode::NotReady));

    bench.apply(put(false));
    // A leader with a stale registry.
    bench.apply(put(true));
    let AppendResult::Stored(stored) = bench.append(from(3, 1, 0, 1)) else { panic!("the producer's ID is free") };
    assert_eq!((stored.base_offset, stored.follows_gap), (Offset(7), true));
}

#[test]
fn a_promotion_discards_open_transactions_and_later_events() {
    let mut bench = standby();
    let stored = run(&mut bench, copy(2, 0..4, &[1, 2, 3])).unwrap().stored;
    assert_eq!(bench.home().stable_offset(), Offset(0));
    assert_eq!(run(&mut bench, reveal(3, Some(2), false)).unwrap().end, Offset(2));
    assert_eq!(run(&mut bench, reveal(3, Some(2), true)).unwrap().end, Offset(4));

    let aborted = bench.home().transactions().unwrap().aborted();
    let headers = || stored.iter().map(|stored| Header::read(&stored.header).unwrap());
    assert!(headers().map(|it| aborted.contains(&it)).eq([false, true, true]));
    assert!(headers().map(|it| aborted.contains(&Header { producer: None, ..it })).eq([false, false, true]));
}

#[test]
fn write_modes_stop_publishes_and_then_acks() {
    let mut bench = Bench::new();
    bench.put_group(1);
    bench.append(from(3, 1, 0, 2));
    bench.apply(mode(WriteMode::ReadOnly, 5));
    assert_eq!(bench.short(from(3, 1, 0, 2)), Ok((false, 0, 1)), "a resent batch gets its receipt");
    assert_eq!(bench.short(from(3, 1, 2, 1)), Err(ErrorCode::NotReady));
    assert_eq!(bench.ack(1, &[(0, 0)]), Ok(()));

    bench.apply(mode(WriteMode::Sealed, 6));
    bench.apply(mode(WriteMode::Draining, 4));
    assert_eq!(bench.ack(1, &[(1, 1)]), Err(ErrorCode::NotReady));
    bench.apply(mode(WriteMode::Unspecified, 7));
    assert_eq!(bench.short(from(3, 1, 2, 1)), Ok((true, 2, 1)));
}

#[test]
fn formats_do_not_change() {
    let restores = vec![copy(2, 0..5, &[2]), reveal(3, Some(2), true)];
    let entry = ShardEntry { restores, write_mode: mode(WriteMode::Sealed, 6).write_mode, ..put(true) };
    let mut bench = standby();
    bench.apply(entry.clone());
    weft_fuzz::golden(
        "shard-mirror",
        &[entry.encode_length_delimited_to_vec(), bench.state.to_proto().encode_to_vec()].concat(),
    );
    assert_eq!(State::from_proto(bench.state.to_proto()).as_ref(), Ok(&bench.state));
}

#[test]
fn a_standby_continues_the_sessions_of_a_sealed_source() {
    let mut source = Bench::new();
    source.append(from(3, 1, 0, 2));
    let sessions = Vec::from_iter(source.home().export_sessions());
    let step = |sessions| RestoreCommand {
        mirror: Some(MirrorStep { epoch: 2, sessions, ..Default::default() }),
        ..command(chunk(0, &[]))
    };

    let mut bench = standby();
    run(&mut bench, copy(2, 0..2, &[0, 1])).unwrap();
    // Bytes that are not a session, and a session without a batch.
    for damaged in [&b"\xff"[..], b"\x08\x03"] {
        assert_eq!(run(&mut bench, step(vec![damaged.into()])).map(drop), Err(ErrorCode::InvalidArgument));
    }
    run(&mut bench, step(sessions.clone())).unwrap();
    weft_fuzz::golden("shard-sessions", &step(sessions).encode_to_vec());

    bench.apply(put(false));
    assert_eq!(bench.short(from(3, 1, 0, 2)), Ok((false, 0, 1)));
    assert_eq!(bench.short(from(3, 1, 3, 1)), Err(ErrorCode::SequenceGap));
    assert_eq!(bench.short(from(3, 1, 2, 1)), Ok((true, 2, 1)));
}

#[test]
fn a_reversal_keeps_events_and_drops_groups_and_sessions() {
    let mut bench = Bench::new();
    bench.apply(ShardEntry { put_partitions: vec![put_partition(2)], ..ShardEntry::default() });
    bench.put_group(1);
    bench.append(from(3, 1, 0, 2));
    let write_mode =
        Some(WriteModeRecord { index: 7, holds_transactions: true, reversed_index: 7, ..Default::default() });
    let entry = ShardEntry { write_mode, unmirrored_topics: vec![2], ..ShardEntry::default() };
    bench.apply(entry.clone());
    weft_fuzz::golden(
        "shard-reversal",
        &[entry.encode_length_delimited_to_vec(), bench.state.to_proto().encode_to_vec()].concat(),
    );

    assert_eq!(Vec::from_iter(bench.state.partitions().map(|(_, it)| it.is_mirrored())), [true, false]);
    assert_eq!((bench.home().visible_end(), bench.home().groups().count()), (Offset(2), 0));
    assert_eq!(bench.short(from(3, 1, 0, 2)), Err(ErrorCode::NotReady));
    assert_eq!(run(&mut bench, copy(1, 0..3, &[0, 1, 2])).unwrap().stored.len(), 1);

    // A later change of the mode repeats the reversal's index.
    bench.apply(put(false));
    let write_mode = write_mode.map(|mode| WriteModeRecord { index: 9, ..mode });
    bench.apply(ShardEntry { write_mode, ..ShardEntry::default() });
    assert!(!bench.home().is_mirrored());
}

#[test]
fn a_standby_continues_awaited_events_with_their_results() {
    let step = |awaited| RestoreCommand {
        mirror: Some(MirrorStep { epoch: 2, awaited, ..Default::default() }),
        ..command(chunk(0, &[]))
    };
    let event = |offset, outcome: HandledAs, result: &'static str| {
        let group = AwaitedGroup { group: 1, outcome: outcome.into(), result: result.into(), ..Default::default() };
        AwaitedEvent { offset, groups: vec![group], ..Default::default() }.encode_to_vec().into()
    };
    let carried = step(vec![event(0, HandledAs::Acked, "paid"), event(1, HandledAs::Unspecified, "")]);
    let write_mode = Some(WriteModeRecord { accepts_locks: true, ..Default::default() });
    let entry = ShardEntry { restores: vec![carried.clone()], write_mode, ..ShardEntry::default() };
    weft_fuzz::golden("shard-switch-awaited", &entry.encode_to_vec());

    let mut bench = standby();
    assert_eq!(run(&mut bench, step(vec![b"\xff"[..].into()])).map(drop), Err(ErrorCode::InvalidArgument));
    for _ in 0..2 {
        run(&mut bench, carried.clone()).unwrap();
    }
    let stored = Vec::from_iter(bench.state.export_awaited().map(|event| AwaitedEvent::decode(event).unwrap()));
    let outcomes = Vec::from_iter(stored.iter().map(|it| (it.offset, it.groups[0].outcome(), &*it.groups[0].result)));
    assert_eq!(outcomes, [(0, HandledAs::Acked, &b"paid"[..]), (1, HandledAs::Unspecified, b"")]);
}
