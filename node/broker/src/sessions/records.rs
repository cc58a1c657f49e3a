//! Checks that the records of a client's packed batch are legal events. Shard leaders store batches without looking inside.

use prost::Message;
use weft_api::checks;
use weft_batch::{Batch, HEADERS_MAX, RAW_HEADERS_MAX, RecordScan, scan_record};
use weft_cluster_events::rejections::{bad_batch, invalid};
use weft_proto::v1::{Error, ErrorCode, Event};

/// Returns the batch without compression.
///
/// # Errors
///
/// The batch is damaged, or a record fails as it would if it were published on its own.
pub(super) fn check(batch: &Batch) -> Result<Batch, Error> {
    let plain = batch.plain().map_err(bad_batch)?;
    for (index, record) in plain.record_slices().expect("it was just decompressed").enumerate() {
        if let Err(error) = check_record(record) {
            plain.check_body().map_err(bad_batch)?;
            return Err(in_batch(index, error));
        }
    }
    Ok(plain)
}

fn check_record(record: &[u8]) -> Result<(), Error> {
    match scan_record(record) {
        RecordScan::Valid => Ok(()),
        RecordScan::Suspect => {
            let event =
                Event::decode(record).map_err(|error| invalid(format!("it is not a weft.v1.Event: {error}")))?;
            // The shard leader checks the size.
            checks::event(&event, u32::MAX)
        }
        RecordScan::TooManyHeaders => {
            let message = format!(
                "the event has too many headers; at most {HEADERS_MAX} are allowed, and {RAW_HEADERS_MAX} raw ones"
            );
            Err(weft_api::over(ErrorCode::TooLarge, "headers_max", HEADERS_MAX as u64, message))
        }
    }
}

/// Adds an event's position in its batch to its error.
pub(super) fn in_batch(index: usize, error: Error) -> Error {
    let message = format!("event {index} of the batch (counting from 0): {}", error.message);
    Error { message, event_index: u32::try_from(index).ok(), ..error }
}
