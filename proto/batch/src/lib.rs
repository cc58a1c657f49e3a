//! The packed batch format. Events are packed once, by the SDK or the ingress node, and then pass unchanged through peer
//! connections, Raft, the journal and segments to subscribers.
//!
//! A batch is a header of [`HEADER_BYTES`] and an immutable body, both little-endian. The shard sets header fields such as
//! `base_offset` and `term` when it stores the batch. The body is a table of envelopes, which lets nodes dispatch and filter without
//! decoding, followed by the records, which may be compressed. See "Packed batches" in docs/reference/client-protocol.md.
//!
//! The crate does no I/O, and malformed input returns an error instead of panicking. It also holds other protocol rules
//! that clients and nodes share: the key hash ([`hashing`]), error codes ([`codes`]), handler names, and the headers of
//! replies and [`parked`] events.

mod bare;
mod batch;
pub mod codes;
mod compact_table;
mod compression;
mod envelope;
mod error;
mod event;
mod handler;
pub mod hashing;
mod header;
mod packer;
pub mod parked;
mod record;
mod reply;

pub use bare::BareEvent;
pub use batch::{Batch, Envelopes, LIMITED_COMPRESSED, Records, check, has_compact_table};
pub use compression::COMPRESSIONS;
pub use envelope::{ENVELOPE_BYTES, Envelope, key_hash, type_hash};
pub use error::BatchError;
pub use event::{check_event, counted_headers, has_extended_fields, has_large_fields, is_copy_of_largest};
pub use handler::{handler_name, is_webhook, service_and_method};
pub use header::{HEADER_BYTES, Header, Producer, Stamp, VERSION};
pub use packer::{Limits, Packer};
pub use record::{RecordScan, is_event, scan_record};
pub use reply::{CORRELATION_ID, REPLY_TO, reply_to};
pub use weft_proto::v1::Compression;

/// Maximum size of an encoded event.
pub const EVENT_BYTES_MAX: usize = 8 << 20;

/// Maximum bytes that the packer adds to a record when it fills in the time. They do not count towards event size
/// limits.
pub const TIME_BYTES_MAX: usize = 11;

/// Maximum size of a batch, header included. One event of the maximum size always fits.
pub const BATCH_BYTES_MAX: usize = EVENT_BYTES_MAX + (64 << 10);

/// Maximum number of events in one batch.
pub const BATCH_EVENTS_MAX: usize = 65_536;

/// Maximum number of batches in one request that restores a partition.
pub const RESTORE_BATCHES_MAX: usize = 4_096;

/// The event type that deletes a key from a compacted topic. A tombstone has a key and no data.
pub const TOMBSTONE: &str = "weft.tombstone";

/// The header of a tombstone that Weft has written. Its value is the cause: `ttl` or `retention`.
pub const EXPIRED: &str = "weft-expired";

/// The header that holds an event's time in RFC 3339 form, where `time_ms` cannot. With it, a `time_ms` of 0 is the Unix epoch.
pub const EXACT_TIME: &str = "weft-exact-time";

/// The header, with any value, of an event that replaces the waiting delayed events with its key and ID. It needs a delivery time.
pub const REPLACE: &str = "weft-replace";

/// Maximum length of a key below feature level 4, and in an HTTP header. Otherwise only the event's size limits a key.
pub const KEY_BYTES_MAX: usize = 4 << 10;

/// Maximum length of `id`, `source`, `type`, `subject` and `datacontenttype`.
pub const ATTRIBUTE_BYTES_MAX: usize = 4 << 10;

/// Maximum number of entries in `raw_headers`. Each takes far more memory decoded than encoded.
pub const RAW_HEADERS_MAX: usize = 1_024;

/// Maximum number of entries in `headers`.
pub const HEADERS_MAX: usize = 64;

/// Maximum length of a name in `headers`.
pub const HEADER_NAME_BYTES_MAX: usize = 128;

/// Maximum total size of the names and values in `headers`.
pub const HEADERS_BYTES_MAX: usize = 16 << 10;

#[cfg(test)]
mod tests;
