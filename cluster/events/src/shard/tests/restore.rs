//! Restores of batches with their original offsets and log times.

use weft_batch::{Batch, Header, Stamp};
use weft_fuzz::golden;
use weft_proto::internal::v1::{RestoreCommand, ScheduleProgress};
use weft_proto::v1::{RestoreChunk, Retention};

use super::*;

const SOURCE: u64 = 77;

/// A batch as another cluster stored it.
fn saved(packed: Bytes, base_offset: u64, log_time_ms: i64) -> Bytes {
    let batch = Batch::parse(packed).unwrap();
    let stamp = Stamp { topic: 8, partition: 0, base_offset, term: 9, raft_index: 500, log_time_ms };
    [batch.stamp(stamp), batch.body()].concat().into()
}

/// A chunk of batches, each given as its first offset, its event count and its log time.
pub(super) fn chunk(start_offset: u64, batches: &[(u64, usize, i64)]) -> RestoreChunk {
    let batches = batches.iter().map(|&(base, count, time)| saved(from(3, 1, base, count), base, time)).collect();
    RestoreChunk { source: SOURCE, start_offset, batches, ..RestoreChunk::default() }
}

pub(super) fn command(chunk: RestoreChunk) -> RestoreCommand {
    RestoreCommand { topic: 1, partition: 0, chunk: Some(chunk), ..RestoreCommand::default() }
}

pub(super) fn run(bench: &mut Bench, command: RestoreCommand) -> Result<RestoreOutcome, ErrorCode> {
    let mut outcome = bench.apply(ShardEntry { restores: vec![command], ..ShardEntry::default() });
    assert_eq!(State::from_proto(bench.state.to_proto()).as_ref(), Ok(&bench.state));
    outcome.restores.remove(0).map_err(|refusal| refusal.code)
}

fn restore(bench: &mut Bench, chunk: RestoreChunk) -> Result<Vec<Header>, ErrorCode> {
    let stored = run(bench, command(chunk))?.stored;
    Ok(stored.iter().map(|stored| Header::read(&stored.header).unwrap()).collect())
}

#[test]
fn keeps_offsets_log_times_and_epochs() {
    let mut bench = Bench::new();
    bench.put_group(1);
    let headers = restore(&mut bench, chunk(100, &[(100, 2, 10), (110, 3, 20), (113, 1, 30)])).unwrap();
    let kept: Vec<_> =
        headers.iter().map(|it| (it.topic, it.base_offset, it.log_time_ms, it.term, it.producer)).collect();
    assert_eq!(kept, [(1, 100, 10, 9, None), (1, 110, 20, 9, None), (1, 113, 30, 9, None)]);
    assert_eq!((bench.home().start(), bench.home().contiguous_from()), (Offset(100), Offset(113)));
    assert_eq!(bench.cursor(), (100, vec![]));
    assert_eq!(bench.short(from(3, 1, 0, 1)), Ok((true, 114, 1)), "the producer's ID is free in this cluster");
}

#[test]
fn a_partition_without_events_starts_at_its_end() {
    let mut bench = Bench::new();
    assert_eq!(run(&mut bench, command(chunk(40, &[]))).unwrap().end, Offset(40));
    assert_eq!(bench.home().start(), Offset(40));
    assert_eq!(bench.short(packed(1, 1, None)), Ok((true, 40, 1)));
}

#[test]
fn log_times_stay_in_order_and_never_pass_the_present() {
    let mut bench = Bench::new();
    let headers = restore(&mut bench, chunk(0, &[(0, 1, 50), (1, 1, 40), (2, 1, 5_000)])).unwrap();
    assert_eq!(headers.iter().map(|header| header.log_time_ms).collect::<Vec<_>>(), [50, 50, 1_000]);
}

#[test]
fn a_repeated_command_stores_only_new_batches() {
    let mut bench = Bench::new();
    restore(&mut bench, chunk(5, &[(5, 2, 10)])).unwrap();
    let headers = restore(&mut bench, chunk(5, &[(5, 2, 10), (7, 1, 10)])).unwrap();
    assert_eq!(headers.iter().map(|header| header.base_offset).collect::<Vec<_>>(), [7]);
    bench.append(packed(1, 1, None));
    let again = run(&mut bench, command(chunk(5, &[(5, 2, 10)]))).unwrap();
    assert_eq!((again.stored.len(), again.progress.end_offset, again.end), (0, 8, Offset(9)));
}

#[test]
fn never_mixes_with_other_events() {
    let mut published = Bench::new();
    published.append(packed(1, 1, None));
    assert_eq!(restore(&mut published, chunk(5, &[(5, 1, 10)])), Err(ErrorCode::FailedPrecondition));

    let mut bench = Bench::new();
    restore(&mut bench, RestoreChunk { source: 1, ..chunk(0, &[]) }).expect("a query does not claim the partition");
    restore(&mut bench, chunk(0, &[(0, 1, 10)])).unwrap();
    let other = RestoreChunk { source: 1, ..chunk(0, &[(1, 1, 10)]) };
    assert_eq!(restore(&mut bench, other), Err(ErrorCode::FailedPrecondition));
    bench.append(packed(1, 1, None));
    assert_eq!(restore(&mut bench, chunk(0, &[(9, 1, 10)])), Err(ErrorCode::FailedPrecondition));
}

#[test]
fn an_invalid_command_changes_nothing() {
    let gap_in_delayed = RestoreChunk { delayed: vec![saved(packed(1, 1, None), 1, 9_000)], ..chunk(0, &[(0, 1, 10)]) };
    for invalid in [
        chunk(5, &[(4, 2, 10)]),
        chunk(0, &[(0, 2, 10), (1, 2, 10)]),
        chunk(crate::delivery::REDRIVE_OFFSETS_FROM, &[]),
        chunk(0, &[(0, 1, 10), (u64::MAX - 1, 1, 10)]),
        gap_in_delayed,
    ] {
        let mut bench = Bench::new();
        assert_eq!(restore(&mut bench, invalid), Err(ErrorCode::InvalidArgument));
        assert_eq!(bench.home(), &Partition::default());
    }
}

#[test]
fn segments_end_by_the_original_times() {
    let mut bench = Bench::new();
    let retention = Some(Retention { age_ms: Some(800), ..Retention::default() });
    let batches = RestoreChunk { retention, ..chunk(0, &[(0, 1, 10), (1, 1, 50), (2, 1, 200)]) };
    let stored = run(&mut bench, command(batches)).unwrap().stored;
    assert_eq!(stored.iter().map(|stored| stored.begins_segment).collect::<Vec<_>>(), [true, false, true]);
}

#[test]
fn ids_are_remembered_for_the_rest_of_their_window() {
    let named = |id: &str| {
        let mut packer = Packer::new(Limits::default());
        packer.push(&Event { id: id.into(), ..Event::default() }, 1).unwrap();
        packer.finish(None, None).unwrap()
    };
    let mut bench = Bench::new();
    let batches = vec![saved(named("old"), 0, 100), saved(named("recent"), 1, 900)];
    restore(&mut bench, RestoreChunk { batches, dedup_window_ms: 500, ..chunk(0, &[]) }).unwrap();
    let windowed = PutPartition { dedup_window_ms: 500, ..put_partition(1) };
    bench.apply(ShardEntry { put_partitions: vec![windowed], ..ShardEntry::default() });
    assert_eq!(bench.short(named("recent")), Ok((false, 1, 9)));
    assert_eq!(bench.short(named("old")), Ok((true, 2, 1)));
    bench.now = 1_400;
    assert_eq!(bench.short(named("recent")), Ok((true, 3, 1)));
}

fn delayed_and_ticks() -> RestoreCommand {
    let delayed = vec![saved(packed(2, 1, None), 0, 9_000), saved(packed(1, 1, None), 2, 10)];
    let schedule = Some(ScheduleProgress { schedule: 7, topic: 1, partition: 0, ticks: 12, last_ms: 800 });
    RestoreCommand { schedule, ..command(RestoreChunk { delayed, ..chunk(3, &[(4, 1, 10)]) }) }
}

#[test]
fn delayed_events_and_ticks_are_restored_once() {
    let mut bench = Bench::new();
    for _ in 0..2 {
        assert_eq!(run(&mut bench, delayed_and_ticks()).unwrap().progress.delayed, 3);
    }
    assert_eq!(bench.state.delayed().by_due().map(|due| due.at.0).collect::<Vec<_>>(), [10, 9_000, 9_000]);
    let ticks: Vec<_> = bench.state.schedules().iter().map(|(_, progress)| (progress.ticks, progress.last.0)).collect();
    assert_eq!(ticks, [(12, 800)]);
}

#[test]
fn formats_do_not_change() {
    let entry = ShardEntry { restores: vec![delayed_and_ticks()], ..ShardEntry::default() };
    golden("shard-restore-command", &entry.encode_to_vec());
    let mut bench = Bench::new();
    bench.apply(entry);
    golden("shard-restored-partition", &bench.state.to_proto().partitions[0].encode_to_vec());
}
