//! Record batches in format 2, the payload of Produce requests and Fetch responses.
//!
//! [`RecordBatch`] reads a batch without copying, and [`BatchWriter`] writes one without compression.

mod batch;
mod codec;
mod lz4;
mod record;
#[cfg(test)]
mod tests;
mod varint;
mod writer;

pub use batch::{BatchProducer, RecordBatch, RecordBlock};
pub use codec::Codec;
pub use record::{Record, RecordHeader, RecordHeaders, Records};
pub use writer::{
    BatchWriter, append_commit_marker, append_empty_batch, compress_batch, mark_append_time, set_base_offset,
    set_leader_epoch,
};

/// The size of a batch's header in bytes.
pub const BATCH_HEADER_BYTES: usize = 61;

/// The only supported record format.
const MAGIC: u8 = 2;

/// The positions of the header's fields.
mod at {
    pub(super) const BASE_OFFSET: usize = 0;
    pub(super) const LENGTH: usize = 8;
    /// The length counts the bytes from here on.
    pub(super) const LEADER_EPOCH: usize = 12;
    /// All record formats have the magic byte here.
    pub(super) const MAGIC: usize = 16;
    pub(super) const CRC: usize = 17;
    /// The CRC covers the bytes from here on.
    pub(super) const ATTRIBUTES: usize = 21;
    pub(super) const LAST_OFFSET_DELTA: usize = 23;
    pub(super) const BASE_TIMESTAMP: usize = 27;
    pub(super) const MAX_TIMESTAMP: usize = 35;
    pub(super) const PRODUCER_ID: usize = 43;
    pub(super) const PRODUCER_EPOCH: usize = 51;
    pub(super) const BASE_SEQUENCE: usize = 53;
    pub(super) const COUNT: usize = 57;
}

/// The reason that bytes are not a valid record batch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordsError {
    #[error("the record batch is shorter than its header or its length field requires")]
    Truncated,
    #[error("record format {0} is not supported; configure the client for Kafka 0.11 or later")]
    Magic(u8),
    #[error("the record batch has CRC {stated:08x}, but its content has {computed:08x}")]
    Crc { stated: u32, computed: u32 },
    #[error("compression codec {0} is unknown; use gzip, snappy, lz4 or zstd")]
    UnknownCodec(u8),
    #[error("the records are not valid {0} data")]
    Compression(Codec),
    #[error("the records have more than {0} bytes when decompressed; send smaller batches")]
    TooLarge(usize),
    #[error("the record count of the batch does not match its records")]
    Count,
    #[error("record {0} of the batch is malformed")]
    Record(u32),
}
