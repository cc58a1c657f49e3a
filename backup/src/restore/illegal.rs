//! Replaces records that a publish stream rejects. Releases before feature level 3 stored packed records unchecked.
//!
//! They are not dropped, because resuming a restore and positioning groups both count events.

use bytes::Bytes;
use prost::Message;
use weft_batch::{BATCH_BYTES_MAX, Batch, BatchError, Limits, Packer, RecordScan, check_event, scan_record};
use weft_proto::v1::Event;

/// The most bytes by which a replacement exceeds its record: a field's tag and length.
const OVERHEAD_BYTES: usize = 5;

/// Returns the batch with only legal events, and the number of records that were replaced.
///
/// A replacement's data is the original record, or empty if that would exceed a size limit.
pub(super) fn replace(batch: Batch, event_bytes_max: u32) -> Result<(Batch, u64), BatchError> {
    if batch.records()?.all(|(_, record)| is_legal(&record)) {
        return Ok((batch, 0));
    }
    let mut packer = Packer::new(Limits { batch_bytes: BATCH_BYTES_MAX, ..Limits::default() });
    let has_capacity = batch.plain_len() + OVERHEAD_BYTES * batch.count() as usize <= BATCH_BYTES_MAX;
    let mut replaced = 0;
    for (envelope, (_, mut record)) in batch.envelopes().zip(batch.records()?) {
        if !is_legal(&record) {
            let fits = has_capacity && record.len() + OVERHEAD_BYTES <= event_bytes_max as usize;
            let data = if fits { record } else { Bytes::new() };
            record = Event { data, ..Event::default() }.encode_to_vec().into();
            replaced += 1;
        }
        let time_ms = batch.header().min_time_ms.saturating_add(envelope.time_delta_ms.into());
        packer.push_record(envelope, &record, time_ms)?;
    }
    Ok((Batch::parse(packer.finish(None, None)?)?, replaced))
}

fn is_legal(record: &[u8]) -> bool {
    match scan_record(record) {
        RecordScan::Valid => true,
        RecordScan::Suspect => Event::decode(record).is_ok_and(|event| check_event(&event).is_ok()),
        RecordScan::TooManyHeaders => false,
    }
}

#[cfg(test)]
mod tests {
    use weft_batch::{ATTRIBUTE_BYTES_MAX, Envelope};

    use super::*;

    #[test]
    fn illegal_records_become_the_data_of_events_in_their_places() {
        let legal = Event { key: "key".repeat(2_000).into(), ..Event::default() };
        let long_id = Event { id: "i".repeat(ATTRIBUTE_BYTES_MAX + 1), ..Event::default() };
        let mut packer = Packer::new(Limits::default());
        for record in [vec![0xff; 3], legal.encode_to_vec(), long_id.encode_to_vec()] {
            let envelope = Envelope { key_hash: 0, time_delta_ms: 0, ttl_s: 0, type_hash: 0, len: 0 };
            packer.push_record(envelope, &record, 7).expect("it fits");
        }
        let batch = Batch::parse(packer.finish(None, None).expect("it has records")).expect("just packed");

        let (batch, replaced) = replace(batch, 1_024).expect("the batch is intact");
        assert_eq!(replaced, 2);
        let events: Vec<Event> = (0..batch.count()).map(|index| batch.decode(index).expect("an event")).collect();
        let wrapped = Event { data: vec![0xff_u8; 3].into(), ..Event::default() };
        assert_eq!(events, [wrapped, legal, Event::default()], "the last record exceeds the topic's limit");
        assert_eq!(replace(batch, 1_024).expect("the batch is intact").1, 0);
    }
}
