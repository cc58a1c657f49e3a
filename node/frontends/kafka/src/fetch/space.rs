//! The size limit of a Fetch response, and its share of the memory budget.

use weft_batch::Batch;
use weft_net::budget::MemoryGrant;

/// The most bytes that conversion adds to an event: the names of CloudEvents headers, and two headers that are not stored.
const EVENT_GROWTH_BYTES_MAX: u64 = 160;
/// A read is halved down to this size while the memory budget is short.
const READ_BYTES_MIN: u64 = 16 << 10;

/// Accounts for the records of a response, and for the stored batches that they are converted from.
pub(super) struct ResponseSpace {
    grant: MemoryGrant,
    bytes_max: u64,
    /// The size of the converted records.
    bytes: u64,
}

impl ResponseSpace {
    pub(super) fn new(grant: MemoryGrant, bytes_max: u64) -> ResponseSpace {
        ResponseSpace { grant, bytes_max, bytes: 0 }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn bytes_max(&self) -> u64 {
        self.bytes_max
    }

    pub(super) fn bytes_left(&self) -> u64 {
        self.bytes_max.saturating_sub(self.bytes)
    }

    /// Returns whether `bytes` more are within the response's limit and a partition's. As in Kafka, the first batch always is.
    pub(super) fn fits(&self, bytes: u64, partition_bytes_left: u64) -> bool {
        self.bytes == 0 || bytes <= self.bytes_left().min(partition_bytes_left)
    }

    pub(super) fn add(&mut self, bytes: u64) {
        self.bytes += bytes;
    }

    /// Reserves memory for records that are already converted, unless they exceed the response's limit.
    pub(super) fn reserve_records(&mut self, bytes: u64) -> bool {
        bytes <= self.bytes_max && self.grant.grow(bytes)
    }

    /// Reserves memory to read and convert up to `wanted` bytes, and returns how many. Leaves a quarter of the budget to other
    /// requests.
    pub(super) fn reserve_read(&mut self, wanted: u64) -> Option<u64> {
        let mut bytes = wanted.min(self.bytes_left());
        while !self.grant.grow(2 * bytes) {
            if bytes <= READ_BYTES_MIN {
                return None;
            }
            bytes /= 2;
        }
        Some(bytes)
    }

    /// Reserves memory to convert a batch while `stored_bytes` of batches are held. Returns whether it is available.
    pub(super) fn reserve_conversion(&mut self, batch: &Batch, is_compressing: bool, stored_bytes: u64) -> bool {
        let plain = batch.plain_len() as u64;
        // The compressed records take the place of the decompressed batch.
        let decompressed = if batch.plain_len() == batch.bytes().len() && !is_compressing { 0 } else { plain };
        let converted = plain + u64::from(batch.count()) * EVENT_GROWTH_BYTES_MAX;
        let peak = self.bytes + stored_bytes + decompressed + converted;
        peak <= self.grant.bytes() || self.grant.resize(peak)
    }

    /// Releases all memory except that of the converted records.
    pub(super) fn release_unused(&mut self) {
        self.grant.resize(self.bytes);
    }

    pub(super) fn into_grant(mut self) -> MemoryGrant {
        self.release_unused();
        self.grant
    }
}
