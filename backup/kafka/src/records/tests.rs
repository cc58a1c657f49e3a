//! The conversion of generated logs with transactions and compaction.

use std::collections::BTreeMap;

use weft_common::rng::SeededRng;
use weft_kafka_wire::records::{
    BATCH_HEADER_BYTES, BatchProducer, BatchWriter, RecordHeader, mark_append_time, set_leader_epoch,
};

use super::*;

const NOW_MS: i64 = 9_000;
const CRC_AT: usize = 17;
const ATTRIBUTES_AT: usize = 21;
const CONTROL_BIT: u8 = 1 << 5;

#[derive(Clone, Copy, Debug, PartialEq)]
struct Copied {
    offset: u64,
    time_ms: i64,
    epoch: Option<i32>,
    data_bytes: usize,
}

/// A partition in which producers 1 and 2 use transactions, and producer 0 does not.
#[derive(Default)]
struct ModelLog {
    /// By end offset.
    batches: BTreeMap<u64, BytesMut>,
    /// By the offset of the marker.
    aborted: BTreeMap<u64, AbortedTransaction>,
    /// Each producer's first offset and records.
    open: BTreeMap<i64, (u64, Vec<Copied>)>,
    committed: Vec<Copied>,
    end: u64,
}

fn seal(batch: &mut [u8]) {
    let crc = crc32c::crc32c(&batch[ATTRIBUTES_AT..]);
    batch[CRC_AT..ATTRIBUTES_AT].copy_from_slice(&crc.to_be_bytes());
}

impl ModelLog {
    fn generate(rng: &mut SeededRng) -> ModelLog {
        let mut log = ModelLog::default();
        for _ in 0..40 {
            let producer = rng.below(3).cast_signed();
            match rng.below(8) {
                0 => log.end += rng.below(5),
                outcome @ 1..=3 if producer > 0 => log.end_transaction(producer, outcome == 1),
                _ => log.append(producer, rng),
            }
        }
        log.end_transaction(1, true);
        log.end_transaction(2, false);
        log.committed.sort_by_key(|record| record.offset);
        log
    }

    fn append(&mut self, id: i64, rng: &mut SeededRng) {
        let base = self.end;
        let epoch = (base / 20) as i32;
        let mut bytes = BytesMut::new();
        let mut writer = BatchWriter::new(&mut bytes, base.cast_signed());
        let mut records = Vec::new();
        self.end += 1 + rng.below(4);
        for offset in base..self.end {
            if rng.below(4) == 0 {
                writer.skip();
                continue;
            }
            let time_ms = rng.below(150).cast_signed() - 1;
            let data_bytes = if rng.below(20) == 0 { 100_000 } else { offset as usize };
            let headers = [RecordHeader { name: "h", value: None }];
            writer.push(time_ms, None, Some(&vec![0; data_bytes]), &headers[..rng.below(2) as usize]);
            records.push(Copied { offset, time_ms, epoch: Some(epoch), data_bytes });
        }

        if id == 0 {
            writer.finish(None);
            self.committed.extend(records);
        } else {
            writer.finish_transactional(BatchProducer { id, epoch: 0, base_sequence: 0 });
            self.open.entry(id).or_insert((base, Vec::new())).1.extend(records);
        }
        set_leader_epoch(&mut bytes, epoch);
        self.batches.insert(self.end, bytes);
    }

    /// The transaction can be empty, which leaves a marker that is in no list.
    fn end_transaction(&mut self, id: i64, commits: bool) {
        let mut bytes = BytesMut::new();
        let mut writer = BatchWriter::new(&mut bytes, self.end.cast_signed());
        writer.push(0, Some(&[0, 0, 0, commits.into()]), Some(&[0; 6]), &[]);
        writer.finish_transactional(BatchProducer { id, epoch: 0, base_sequence: -1 });
        bytes[ATTRIBUTES_AT + 1] |= CONTROL_BIT;
        seal(&mut bytes);

        match self.open.remove(&id) {
            Some((_, records)) if commits => self.committed.extend(records),
            Some((first, _)) => {
                self.aborted
                    .insert(self.end, AbortedTransaction { producer_id: id, first_offset: first.cast_signed() });
            }
            None => {}
        }
        self.end += 1;
        self.batches.insert(self.end, bytes);
    }

    /// Returns some whole batches, and the beginning of the next.
    fn fetch(&self, position: u64, rng: &mut SeededRng) -> Vec<u8> {
        let mut batches = self.batches.range(position + 1..).map(|(_, bytes)| &bytes[..]);
        let mut parts: Vec<&[u8]> = batches.by_ref().take(1 + rng.below(12) as usize).collect();
        parts.extend(batches.next().map(|next| &next[..rng.below(next.len() as u64) as usize]));
        parts.concat()
    }
}

fn drain(records: &mut CommittedRecords<'_>) -> Result<Vec<Copied>, ConvertError> {
    let mut copied = Vec::new();
    while let Some(batch) = records.next_batch()? {
        for index in 0..batch.count() {
            let event = batch.decode(index)?;
            let offset = batch.header().base_offset + u64::from(index);
            let epoch = leader_epoch_of(batch.header().term);
            copied.push(Copied { offset, time_ms: event.time_ms, epoch, data_bytes: event.data.len() });
        }
    }
    Ok(copied)
}

fn batch_at(offset: i64, times_ms: &[i64]) -> BytesMut {
    let mut bytes = BytesMut::new();
    let mut writer = BatchWriter::new(&mut bytes, offset);
    for time_ms in times_ms {
        writer.push(*time_ms, Some(b"key"), Some(b"value"), &[]);
    }
    writer.finish(None);
    bytes
}

#[test]
fn copies_exactly_the_committed_records_from_any_offset() {
    for seed in 0..200 {
        let mut rng = SeededRng::new(seed);
        let mut log = ModelLog::generate(&mut rng);
        let mut position = rng.below(log.end);
        log.committed.retain(|record| record.offset >= position);

        let mut copied = Vec::new();
        while position < log.end {
            let bytes = log.fetch(position, &mut rng);
            let aborted = log.aborted.range(position..).map(|(_, aborted)| aborted.clone()).collect();
            let mut records = CommittedRecords::new(&bytes, aborted, position, NOW_MS);
            copied.extend(drain(&mut records).expect("the log is valid"));
            assert!(records.position > position, "seed {seed} is stuck at {position}");
            position = records.position;
        }
        assert_eq!((copied, position), (log.committed, log.end), "seed {seed}");
    }
}

#[test]
fn takes_log_times_from_records_and_merges_only_close_ones() {
    let mut appended = batch_at(3, &[1, 5_010]);
    mark_append_time(&mut appended);
    let bytes =
        [batch_at(0, &[1_000]), batch_at(1, &[1_050]), batch_at(2, &[5_000]), appended, batch_at(7, &[-1])].concat();

    let mut records = CommittedRecords::new(&bytes, Vec::new(), 0, NOW_MS);
    let headers = std::iter::from_fn(|| records.next_batch().expect("the log is valid")).map(|batch| *batch.header());
    let found = Vec::from_iter(headers.map(|it| (it.count, it.min_time_ms, it.log_time_ms)));
    assert_eq!(found, [(2, 1_000, 1_000), (1, 5_000, 5_000), (2, 5_010, 5_010), (1, -1, NOW_MS)]);
    assert_eq!(records.last_removed, Some(6));
}

#[test]
fn never_skips_a_record_that_it_cannot_copy() {
    let mut oversized = BytesMut::new();
    let mut writer = BatchWriter::new(&mut oversized, 0);
    writer.push(1, None, Some(&vec![0; EVENT_BYTES_MAX]), &[]);
    writer.finish(None);
    let mut corrupt = batch_at(0, &[1]);
    corrupt[BATCH_HEADER_BYTES] ^= 1;

    for bytes in [oversized, corrupt] {
        let mut records = CommittedRecords::new(&bytes, Vec::new(), 0, NOW_MS);
        assert!(drain(&mut records).is_err());
        assert_eq!(records.position, 0);
    }
}

#[test]
fn fuzz_fetched_records() {
    let batches = ModelLog::generate(&mut SeededRng::new(1)).batches.into_values();
    let seeds: Vec<Vec<u8>> = batches.filter(|batch| batch.len() < 1_000).map(Vec::from).collect();
    weft_fuzz::run(&seeds, |input| {
        let mut bytes = input.to_vec();
        if bytes.len() >= BATCH_HEADER_BYTES {
            seal(&mut bytes);
        }
        if let Ok(copied) = drain(&mut CommittedRecords::new(&bytes, Vec::new(), 0, NOW_MS)) {
            assert!(copied.is_sorted_by(|one, next| one.offset < next.offset));
        }
    });
}
