//! Converts a stored batch of events to a Kafka batch.

use bytes::BytesMut;
use prost::Message;
use weft_batch::{BareEvent, Batch, BatchError};
use weft_cluster_base::retention::compaction::is_tombstone;
use weft_kafka_wire::records::{BatchWriter, RecordHeader};
use weft_proto::v1::Event;

use super::headers::OutboundHeaders;

/// Appends one uncompressed Kafka batch with the events from `from_offset` on. Appends nothing if there are none, or on error.
///
/// Stored records that are not events are skipped, as they are for observers. Older releases stored packed records unchecked.
pub(crate) fn append_record_batch(batch: &Batch, from_offset: u64, out: &mut BytesMut) -> Result<(), BatchError> {
    let header = batch.header();
    let base_offset = from_offset.max(header.base_offset);
    if base_offset >= header.end_offset() {
        return Ok(());
    }
    let plain = batch.plain()?;
    let records = plain.record_slices().into_iter().flatten();

    let mut writer = BatchWriter::new(out, base_offset as i64);
    let mut skipped = 0_u32;
    for record in records.skip((base_offset - header.base_offset) as usize) {
        if let Some(BareEvent { key, data, time_ms }) = BareEvent::decode(record) {
            writer.push(time_ms, (!key.is_empty()).then_some(key), Some(data), &[]);
        } else if let Ok(event) = Event::decode(plain.bytes().slice_ref(record)) {
            push_event(&mut writer, &event);
        } else {
            writer.skip();
            skipped += 1;
        }
    }
    writer.finish(None);
    if skipped > 0 {
        let partition = header.partition;
        tracing::warn!(partition, base_offset, skipped, "skipped stored records that are not valid events");
    }
    Ok(())
}

fn push_event(writer: &mut BatchWriter<'_>, event: &Event) {
    let key = (event.empty_key || !event.key.is_empty()).then_some(&event.key[..]);
    let is_null = event.null_data && event.data.is_empty() || is_tombstone(event);
    let value = (!is_null).then_some(&event.data[..]);
    let headers = OutboundHeaders::of(event);
    let raw: Vec<RecordHeader<'_>> = headers.raw().collect();
    let derived: Vec<RecordHeader<'_>> = headers.derived().collect();
    writer.push_spliced(event.time_ms, key, value, (&raw, &headers.packed, &derived));
}
