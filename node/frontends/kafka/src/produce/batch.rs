//! Checks one record batch of a Produce request, and packs it within the memory budget.

use std::borrow::Cow;

use bytes::Bytes;
use weft_batch::{BATCH_BYTES_MAX, BATCH_EVENTS_MAX, Batch, EVENT_BYTES_MAX, LIMITED_COMPRESSED, Producer};
use weft_broker::sessions::{BatchMemory, BatchPipeline};
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::records::{BATCH_HEADER_BYTES, BatchProducer, RecordBatch, RecordsError};
use weft_proto::internal::v1::TopicRecord;

use super::errors::ProduceError;
use crate::codecs::TopicCompression;
use crate::convert::{PackError, PackOptions, pack_records};

/// The compression ratio that the first attempt to pack a batch allows for.
const EXPECTED_RATIO: usize = 12;
/// The growth of each record that the first attempt allows for: its envelope, its field tags and a tombstone's type.
const RECORD_GROWTH_BYTES: usize = 64;
/// The smallest size that an attempt allows for.
const ATTEMPT_BYTES_MIN: usize = 4 << 10;
/// Buffers of up to the attempt's size that exist at once: the decompressed records, the encoded events with their envelopes,
/// the compressed events, and the batch.
const BUFFERS: usize = 4;
/// An attempt above this size is followed by a yield to other connections.
const YIELD_BYTES: usize = 1 << 20;

/// A record batch whose header is valid in a Produce request.
pub(super) struct ProducedBatch<'a> {
    records: RecordBatch<'a>,
    pub(super) producer: Option<Producer>,
}

impl<'a> ProducedBatch<'a> {
    pub(super) fn read(mut bytes: &'a [u8]) -> Result<ProducedBatch<'a>, ProduceError> {
        let invalid = |message: &str| ProduceError::new(ErrorCode::INVALID_RECORD, message);
        if bytes.is_empty() {
            return Err(invalid("the request has no record batch for the partition"));
        }
        let records = RecordBatch::read(&mut bytes)?;
        if !bytes.is_empty() {
            return Err(invalid("the request has more than one record batch for the partition; send one per request"));
        }
        if records.is_control {
            return Err(invalid("clients cannot write control batches"));
        }
        if records.is_transactional && records.producer.is_none() {
            return Err(invalid("a transactional batch must have a producer ID"));
        }
        if records.count == 0 || i64::from(records.last_offset_delta) + 1 != i64::from(records.count) {
            return Err(RecordsError::Count.into());
        }
        let producer = records.producer.map(|producer| {
            to_producer(producer).ok_or_else(|| {
                invalid("the batch has an invalid producer ID, epoch or sequence number; get an ID with InitProducerId")
            })
        });
        Ok(ProducedBatch { records, producer: producer.transpose()? })
    }

    pub(super) fn is_transactional(&self) -> bool {
        self.records.is_transactional
    }

    pub(super) fn count(&self) -> u32 {
        self.records.count
    }

    /// Returns the bytes to charge to the quota: about as many as for the same events packed by an SDK.
    pub(super) fn quota_bytes(&self) -> usize {
        self.records.payload.len() + (self.count() as usize).min(BATCH_EVENTS_MAX) * weft_batch::ENVELOPE_BYTES
    }

    /// Whether the batch is compressed, stays so in the topic, and has at most `max.message.bytes`.
    fn fits_compressed(&self, topic: &TopicRecord) -> bool {
        self.records.codec.is_some()
            && !matches!(TopicCompression::of(topic), TopicCompression::Uncompressed)
            && BATCH_HEADER_BYTES + self.records.payload.len() <= topic.event_bytes_max as usize
    }

    /// Converts the records, validates them against the topic's schema, and returns the packed batch with the memory that covers it.
    ///
    /// The converted size is not known in advance. A first attempt reserves memory for a typical batch, and a second one for
    /// the largest. With `limits_compressed`, a compressed batch within the topic's size limit can have larger records, as in Kafka.
    pub(super) async fn pack(
        &self,
        pipeline: &BatchPipeline,
        topic: &TopicRecord,
        append_time_ms: Option<i64>,
        limits_compressed: bool,
    ) -> Result<(Bytes, BatchMemory), ProduceError> {
        let count = self.count() as usize;
        if count > BATCH_EVENTS_MAX {
            let message = format!("the batch has {count} records; send at most {BATCH_EVENTS_MAX} in one batch");
            return Err(ProduceError::new(ErrorCode::MESSAGE_TOO_LARGE, message));
        }
        let is_compressed = self.records.codec.is_some();
        let compression = TopicCompression::of(topic).stored(self.records.codec, pipeline.compression());
        let takes_ids = pipeline.accepts_ids(topic);
        // Headers may be stored twice: as a map and as a raw list.
        let ratio = if is_compressed { EXPECTED_RATIO } else { 2 };
        let expected_bytes = self.records.payload.len() * ratio + count * RECORD_GROWTH_BYTES;

        let mut can_exceed_limit = limits_compressed && self.fits_compressed(topic);
        let mut origin = self.records.codec.map(|codec| codec as u8);
        let mut limits = Cow::Borrowed(topic);
        let mut bytes_max = (ATTEMPT_BYTES_MIN + expected_bytes).min(BATCH_BYTES_MAX);
        loop {
            let memory = pipeline.reserve(BUFFERS * bytes_max).await;
            let options = PackOptions {
                topic: &limits,
                producer: self.producer,
                append_time_ms,
                compression,
                takes_ids,
                bytes_max,
            };
            let packed = pack_records(&self.records, options);
            if bytes_max > YIELD_BYTES {
                tokio::task::yield_now().await;
            }
            match packed {
                Ok(packed) => {
                    let violations = pipeline.schema_violations(topic, &packed).await;
                    let packed = match origin {
                        Some(origin) => with_origin(packed, origin),
                        None => packed,
                    };
                    return ProduceError::of_records(violations).map_or(Ok((packed, memory)), Err);
                }
                Err(PackError::TooLarge) if bytes_max < BATCH_BYTES_MAX => bytes_max = BATCH_BYTES_MAX,
                Err(PackError::TooLarge) => {
                    let message = format!(
                        "the batch has more than {BATCH_BYTES_MAX} bytes without compression; send smaller batches"
                    );
                    return Err(ProduceError::new(ErrorCode::MESSAGE_TOO_LARGE, message));
                }
                Err(PackError::Malformed(error)) => return Err(error.into()),
                Err(PackError::Unpackable(error)) => return Err(error.into()),
                Err(PackError::Rejected { .. }) if can_exceed_limit => {
                    can_exceed_limit = false;
                    origin = origin.map(|codec| codec | LIMITED_COMPRESSED);
                    limits.to_mut().event_bytes_max = EVENT_BYTES_MAX as u32;
                }
                Err(PackError::Rejected { mut errors, others }) => {
                    errors.extend(pipeline.schema_violations(topic, &others).await);
                    return Err(ProduceError::of_records(errors).expect("a rejected batch has an invalid record"));
                }
            }
        }
    }
}

/// Records the producer's codec, which needs the compact table.
fn with_origin(packed: Bytes, origin: u8) -> Bytes {
    Batch::parse(packed.clone()).map_or(packed, |batch| batch.with_compact_table(origin).bytes().clone())
}

fn to_producer(producer: BatchProducer) -> Option<Producer> {
    Some(Producer {
        // ID 0 is never assigned, and means "no producer" in a packed batch.
        id: u64::try_from(producer.id).ok().filter(|id| *id != 0)?,
        epoch: u32::try_from(producer.epoch).ok()?,
        first_sequence: u64::try_from(producer.base_sequence).ok()?,
    })
}
