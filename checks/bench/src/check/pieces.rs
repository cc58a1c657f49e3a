//! The pure code paths ("pieces") that every event or call passes through. Each is deterministic: its work does not
//! depend on time, randomness or thread scheduling.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use bytes::{Bytes, BytesMut};
use weft_batch::{Limits, Packer, Producer};
use weft_cluster_base::ids::{Epoch, LogPosition};
use weft_cluster_events::delivery::{Config, ConsumerId, Dispatcher, Effect, EventSummary, Input, OffsetRange};
use weft_cluster_events::shard::{AppendResult, Cursor, Outcome, State};
use weft_cluster_routing::route::{Candidate, choose};
use weft_proto::internal::v1::{Append, PutPartition, ShardEntry};
use weft_proto::v1::Balance;

use crate::calls::{Wire, read_head, thrift_call};
use crate::events::Events;

/// The number of counted iterations per piece.
pub(super) const TURNS: u64 = 100;
/// The Callgrind pattern for the function whose instructions are counted.
pub(super) const COUNTED: &str = "*pieces::counted_turns";

/// Runs one iteration, given its index from 0. Fails if the iteration did not do the expected work.
type Turn = Box<dyn FnMut(u64) -> Result<()>>;

/// Each piece's name, and a function that prepares it for a given number of iterations.
pub(super) const PIECES: [(&str, fn(u64) -> Result<Turn>); 8] = [
    ("batch check, 100 events", |_| batch_check()),
    ("shard apply, a batch of 1", |turns| shard_apply(turns, 1)),
    ("shard apply, a batch of 100", |turns| shard_apply(turns, 100)),
    ("group dispatch, 100 events until acked", |_| group_dispatch()),
    ("route choose, of 16 instances", |_| route_choose()),
    ("link frames, 100 out of datagrams", |_| link_frames()),
    ("thrift head, framed binary", |turns| thrift_head(turns, Wire::FramedBinary)),
    ("thrift head, unframed compact", |turns| thrift_head(turns, Wire::UnframedCompact)),
];

const EVENT_BYTES: usize = 128;

/// Runs `turns` iterations of each piece, after one uncounted iteration that absorbs one-time initialization.
pub(crate) fn run(turns: u64) -> Result<()> {
    for (name, prepare) in PIECES {
        let mut turn = prepare(turns + 1).context(name)?;
        turn(0).context(name)?;
        counted_turns(&mut turn, turns).context(name)?;
    }
    Ok(())
}

#[inline(never)]
fn counted_turns(turn: &mut Turn, turns: u64) -> Result<()> {
    for number in 1..=turns {
        turn(number)?;
    }
    Ok(())
}

/// Builds a producer batch of `count` events, whose sequence numbers follow `before` batches of the same size.
fn batch(events: &Events, count: u64, before: u64) -> Result<Bytes> {
    let mut packer = Packer::new(Limits::default());
    (0..count).try_for_each(|number| packer.push(&events.make(number), 1))?;
    Ok(packer.finish(None, Some(Producer { id: 7, epoch: 0, first_sequence: before * count }))?)
}

fn batch_check() -> Result<Turn> {
    let batch = batch(&Events::of(EVENT_BYTES), 100, 0)?;
    Ok(Box::new(move |_| Ok(weft_batch::check(black_box(&batch)).map(drop)?)))
}

fn shard_apply(turns: u64, count: u64) -> Result<Turn> {
    let mut state = State::default();
    let events = Events::of(EVENT_BYTES);
    let put =
        ShardEntry { put_partitions: vec![PutPartition { topic: 1, ..Default::default() }], ..Default::default() };
    state.apply(LogPosition { term: 1, index: 1 }, put, &mut Outcome::default())?;
    let entry = |before| {
        let append = Append { topic: 1, packed: batch(&events, count, before)?, ..Append::default() };
        Ok(ShardEntry { appends: vec![append], log_time_ms: 1_000, ..ShardEntry::default() })
    };
    let mut entries = (0..turns).map(entry).collect::<Result<Vec<_>>>()?.into_iter();
    Ok(Box::new(move |number| {
        let entry = entries.next().context("an entry for each turn")?;
        let mut outcome = Outcome::default();
        state.apply(LogPosition { term: 1, index: number + 2 }, entry, &mut outcome)?;
        ensure!(matches!(outcome.appends[..], [AppendResult::Stored(_)]), "not stored: {:?}", outcome.appends);
        Ok(())
    }))
}

/// One iteration delivers events with distinct keys to a consumer, acks them, and commits the acks.
fn group_dispatch() -> Result<Turn> {
    const EVENTS: u64 = 100;
    let epoch = Epoch(1);
    let consumer = ConsumerId(1);
    let partition = 0;
    let dispatch = 0;
    let mut dispatcher = Dispatcher::new(epoch, Config::default(), 1);
    let now = Instant::now();
    let mut effects = Vec::new();
    let open = Input::Open { partition, dispatch, cursor: Cursor::default(), failed: BTreeMap::new() };
    dispatcher.handle(now, open, &mut effects);
    dispatcher.handle(now, Input::Join { consumer, credit: EVENTS, byte_credit: i64::MAX }, &mut effects);
    let outline =
        |key_hash| EventSummary { gap_before: 0, key_hash, bytes: EVENT_BYTES as u32, expires: None, skipped: false };
    let events: Vec<EventSummary> = (1..=EVENTS).map(outline).collect();
    Ok(Box::new(move |token| {
        let first = token * EVENTS;
        let last = (token + 1) * EVENTS - 1;
        effects.clear();
        dispatcher.handle(now, Input::Events { partition, base: first, events: events.clone() }, &mut effects);
        let all =
            matches!(effects.first(), Some(Effect::Deliver { deliveries, .. }) if deliveries.len() == events.len());
        ensure!(all, "not all are delivered: {effects:?}");
        let ranges = vec![OffsetRange { partition, epoch, dispatch, first, last }];
        dispatcher.handle(now, Input::Ack { consumer, token, ranges }, &mut effects);
        dispatcher.handle(now, Input::Committed { partition, ranges: vec![(first, last)] }, &mut effects);
        dispatcher.handle(now, Input::Credit { consumer, events: EVENTS }, &mut effects);
        Ok(())
    }))
}

fn route_choose() -> Result<Turn> {
    let idle = Candidate { open: true, failing: false, weight: 100, in_flight: 0, latency_us: 900, hash: 0 };
    let candidate = |index: u32| Candidate { open: index != 3, in_flight: index % 5, ..idle };
    let all: Vec<Candidate> = (0..16).map(candidate).collect();
    Ok(Box::new(move |turn| {
        let random = weft_common::rng::mix(turn);
        choose(Balance::LeastRequest, None, all.len(), |index| all[index], turn, random).map(drop).context("a choice")
    }))
}

/// Some frames fit in one datagram, and others span two.
fn link_frames() -> Result<Turn> {
    let frame = [&200_u32.to_be_bytes()[..], &[b'x'; 200]].concat();
    let chunks: Vec<Bytes> = frame.repeat(100).chunks(1_200).map(Bytes::copy_from_slice).collect();
    Ok(Box::new(move |_| {
        ensure!(weft_link::count_frames(black_box(&chunks)) == 100, "frames are missing");
        Ok(())
    }))
}

fn thrift_head(turns: u64, wire: Wire) -> Result<Turn> {
    let mut calls = BytesMut::from(&thrift_call(wire, 100).1.repeat(turns as usize)[..]);
    Ok(Box::new(move |_| read_head(&mut calls)))
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_piece_runs() {
        super::run(3).expect("each turn checks what it has done");
    }
}
