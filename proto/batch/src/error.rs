//! Errors from parsing and packing batches.

/// Why bytes are not a batch, or an event cannot be packed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// The event does not fit in the current batch. Finish the batch and push the event again.
    #[error("the batch is full")]
    Full,
    /// A batch holds at least one event.
    #[error("a batch has no events")]
    Empty,
    /// Fewer bytes than the header.
    #[error("the batch has only {have} bytes; its header alone needs {needed}")]
    Truncated {
        /// Bytes of a header.
        needed: usize,
        /// Bytes given.
        have: usize,
    },
    /// The length in the header is not that of the bytes.
    #[error("the header specifies {stated} bytes, but the batch has {have}")]
    Length {
        /// The length in the header.
        stated: usize,
        /// Bytes given.
        have: usize,
    },
    /// The header's CRC does not match.
    #[error("header CRC is {stated:08x}, computed {computed:08x}")]
    HeaderCrc {
        /// The CRC in the header.
        stated: u32,
        /// The CRC of the received bytes.
        computed: u32,
    },
    /// The body's CRC does not match.
    #[error("body CRC is {stated:08x}, computed {computed:08x}")]
    BodyCrc {
        /// The CRC in the header.
        stated: u32,
        /// The CRC of the received bytes.
        computed: u32,
    },
    /// An event has a header without a name.
    #[error("a header has an empty name: name it or omit it")]
    HeaderName,
    /// A layout that this build does not know.
    #[error("batch version {0} is unknown; this build supports 1")]
    Version(u8),
    /// The records are compressed in a way that this build does not read.
    #[error("compression {0} is unknown; this build supports 0 (none), 1 (lz4) and 2 (zstd)")]
    Compression(u8),
    /// The compressed block is malformed, or its size does not match the envelopes.
    #[error("the records cannot be decompressed: {0}")]
    Decompress(String),
    /// Attribute bits or reserved fields that must be 0 are set.
    #[error("reserved field at byte {at} is not 0")]
    Reserved {
        /// The field's byte offset in the header.
        at: usize,
    },
    /// More events than `BATCH_EVENTS_MAX`.
    #[error("{count} events in a batch, at most {max}")]
    TooManyEvents {
        /// The count in the header.
        count: usize,
        /// The limit.
        max: usize,
    },
    /// More bytes than `BATCH_BYTES_MAX`.
    #[error("a batch of {bytes} bytes, at most {max}")]
    TooLarge {
        /// The batch's size.
        bytes: usize,
        /// The limit.
        max: usize,
    },
    /// One record is larger than the limit.
    #[error("an event of {bytes} bytes, at most {max}")]
    EventTooLarge {
        /// The encoded record's size.
        bytes: usize,
        /// The limit.
        max: usize,
    },
    /// The envelope table and the records do not fill the body exactly.
    #[error("the envelopes specify {stated} bytes of records, but the body has {have}")]
    Table {
        /// Sum of the envelopes' lengths.
        stated: u64,
        /// Bytes after the table.
        have: u64,
    },
    /// An offset or sequence in the header overflows, or its time range is inverted.
    #[error("{0} in the header is out of range")]
    Range(&'static str),
    /// A key, attribute or header of an event is too long, or there are too many headers.
    #[error("{what} of {have}, at most {max}")]
    Attribute {
        /// The name of the quantity that exceeds its limit.
        what: &'static str,
        /// Its size.
        have: usize,
        /// The limit.
        max: usize,
    },
    /// A record is not an encoded `weft.v1.Event`.
    #[error("event {index} of the batch is not readable: {reason}")]
    Event {
        /// The record's index in the batch.
        index: usize,
        /// The decoder's error message.
        reason: String,
    },
}
