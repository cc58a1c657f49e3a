//! The dead-letter copy of a parked event: the original, plus headers with its origin and the reason.

pub use weft_batch::parked::{EPOCH, FAILURES, GROUP, OFFSET, PARKED_MS, PARTITION, REASON, TOPIC};
use weft_proto::internal::v1::OutboxRecord;
use weft_proto::v1::Event;

/// Builds the dead-letter copy for an outbox record.
pub fn event(event: Event, record: &OutboxRecord, epoch: u64, topic: String, group: String) -> Event {
    let mut headers = event.headers;
    headers.extend([
        (TOPIC.to_owned(), topic),
        (PARTITION.to_owned(), record.partition.to_string()),
        (OFFSET.to_owned(), record.offset.to_string()),
        (EPOCH.to_owned(), epoch.to_string()),
        (GROUP.to_owned(), group),
        (FAILURES.to_owned(), record.failures.to_string()),
        (REASON.to_owned(), record.reason.clone()),
        (PARKED_MS.to_owned(), record.parked_ms.to_string()),
    ]);
    // The copy must not expire before it has been dealt with, and is not delayed again.
    Event { headers, ttl_s: 0, deliver_at_ms: 0, ..event }
}
