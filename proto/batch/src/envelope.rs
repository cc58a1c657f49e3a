//! The envelope table, which lets nodes dispatch and filter events without decoding them.

use xxhash_rust::xxh3::xxh3_64;

/// Bytes of one row of the envelope table.
pub const ENVELOPE_BYTES: usize = 24;

/// One row of a batch's envelope table: the metadata of one event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Envelope {
    /// The [`key_hash`] of the key, or 0 if the event has no key and is therefore unordered.
    pub key_hash: u64,
    /// Milliseconds after the header's `min_time_ms`. Saturates at `u32::MAX`.
    pub time_delta_ms: u32,
    /// Time to live in seconds, or 0 if the event never expires.
    pub ttl_s: u32,
    /// The [`type_hash`] of the event type, or 0 if there is none.
    pub type_hash: u32,
    /// Size of the uncompressed record in bytes.
    pub len: u32,
}

impl Envelope {
    pub(crate) fn read(row: &[u8; ENVELOPE_BYTES]) -> Envelope {
        let word = |at: usize| u32::from_le_bytes([row[at], row[at + 1], row[at + 2], row[at + 3]]);
        Envelope {
            key_hash: u64::from(word(0)) | u64::from(word(4)) << 32,
            time_delta_ms: word(8),
            ttl_s: word(12),
            type_hash: word(16),
            len: word(20),
        }
    }

    pub(crate) fn write(&self) -> [u8; ENVELOPE_BYTES] {
        let mut row = [0; ENVELOPE_BYTES];
        row[..8].copy_from_slice(&self.key_hash.to_le_bytes());
        row[8..12].copy_from_slice(&self.time_delta_ms.to_le_bytes());
        row[12..16].copy_from_slice(&self.ttl_s.to_le_bytes());
        row[16..20].copy_from_slice(&self.type_hash.to_le_bytes());
        row[20..].copy_from_slice(&self.len.to_le_bytes());
        row
    }
}

/// Hashes a key for per-key ordering, with xxh3_64. 0 is reserved for the empty key, so a hash of 0 becomes 1.
pub fn key_hash(key: &[u8]) -> u64 {
    if key.is_empty() { 0 } else { xxh3_64(key).max(1) }
}

/// Hashes an event type to the low 32 bits of xxh3_64. 0 is reserved for the empty type, so a hash of 0 becomes 1.
pub fn type_hash(event_type: &str) -> u32 {
    if event_type.is_empty() { 0 } else { (xxh3_64(event_type.as_bytes()) as u32).max(1) }
}
