//! Reads a backup's objects, and divides their batches into requests.

use bytes::Bytes;
use weft_batch::{Batch, RESTORE_BATCHES_MAX};

use crate::concurrent::run_hashing;
use crate::error::Error;
use crate::format::object::{Object, batches};
use crate::store::location::BackupLocation;
use crate::store::paths;

/// The size of a request, unless a single batch is larger. Nodes of 0.5.0 accept 1 MiB from a mirror, including the framing.
const CHUNK_BYTES: usize = (1 << 20) - 8 * RESTORE_BATCHES_MAX;

/// Returns the batches of an object, after checking its hash.
pub(super) async fn read_object(
    location: &BackupLocation,
    directory: &str,
    partition: u32,
    object: &Object,
) -> Result<Vec<Batch>, Error> {
    let path = paths::object(directory, partition as usize, object);
    let damaged =
        |why: String| Error::Damaged(format!("{path}: {why}; `weft backup verify` lists all corrupt objects"));
    let bytes = location.get(&path).await?.ok_or_else(|| damaged("it is missing".to_owned()))?;
    let stored = object.stored().clone();
    let checked = run_hashing(bytes.len(), move || stored.check(&bytes).and_then(|()| batches(bytes))).await;
    let mut batches = checked.map_err(damaged)?;
    batches.retain(|batch| (object.first..object.end).contains(&batch.header().base_offset));
    Ok(batches)
}

/// Returns the batches of an object without the events below `start`. After a truncation, that can be within a batch.
pub(super) async fn read_retained(
    location: &BackupLocation,
    directory: &str,
    partition: u32,
    object: &Object,
    start: u64,
) -> Result<Vec<Batch>, Error> {
    let mut batches = read_object(location, directory, partition, object).await?;
    batches.retain(|batch| batch.header().end_offset() > start);
    if let Some(first) = batches.first_mut().filter(|first| first.header().base_offset < start) {
        let deleted = u32::try_from(start - first.header().base_offset).expect("less than the batch's count");
        let parts = first.parts(std::slice::from_ref(&(deleted..first.count())));
        let rest = parts.and_then(|mut parts| Batch::parse(parts.remove(0)));
        *first = rest.map_err(|error| Error::Damaged(format!("{directory}, partition {partition}: {error}")))?;
    }
    Ok(batches)
}

/// Collects consecutive batches into requests.
#[derive(Default)]
pub(crate) struct Chunker {
    batches: Vec<Bytes>,
    bytes: usize,
}

impl Chunker {
    /// Adds a batch. If it does not fit with the earlier ones, returns those.
    pub(crate) fn push(&mut self, batch: &Batch) -> Option<Vec<Bytes>> {
        let is_full = self.bytes + batch.bytes().len() > CHUNK_BYTES || self.batches.len() == RESTORE_BATCHES_MAX;
        let full = if is_full { self.take() } else { None };
        self.bytes += batch.bytes().len();
        self.batches.push(batch.bytes().clone());
        full
    }

    /// Removes and returns the collected batches, if there are any.
    pub(crate) fn take(&mut self) -> Option<Vec<Bytes>> {
        Some(std::mem::take(self).batches).filter(|batches| !batches.is_empty())
    }
}
