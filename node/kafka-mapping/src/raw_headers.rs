//! Stores a record's complete header list in an event's `raw_headers`.
//!
//! A header of two bytes takes about fifty once it is decoded, in every SDK. So only the first headers become entries, and one last
//! entry holds all others in Kafka's encoding. That entry also preserves names that are not UTF-8.

use bytes::Bytes;
use weft_kafka_wire::records::{RecordHeader, RecordHeaders};
use weft_proto::v1::RawHeader;

/// The name of the entry that holds the remaining headers.
pub const PACKED_HEADERS: &str = "weft-packed-headers";

/// Converts headers to at most `entries_max` entries.
pub(super) fn to_entries(mut headers: RecordHeaders<'_>, entries_max: usize) -> Vec<RawHeader> {
    let entry = |name: &str, value: Option<&[u8]>| RawHeader {
        name: name.to_owned(),
        value: value.map(Bytes::copy_from_slice),
    };
    let mut entries = Vec::with_capacity(headers.len().min(entries_max));
    loop {
        let rest = headers.as_bytes();
        let Some(header) = headers.next() else { return entries };
        let is_full = entries.len() + 1 >= entries_max && headers.len() > 0;
        // A record's own header with the reserved name is packed too, so that it is not unpacked later.
        if is_full || header.name == PACKED_HEADERS || header.name == RecordHeader::BINARY_NAME {
            entries.push(entry(PACKED_HEADERS, Some(rest)));
            return entries;
        }
        entries.push(entry(header.name, header.value));
    }
}

/// Splits entries into ordinary ones and the packed headers. A malformed packed entry, from another protocol, is an ordinary one.
pub(super) fn split_packed(entries: &[RawHeader]) -> (&[RawHeader], RecordHeaders<'_>) {
    let packed = entries.split_last().filter(|(last, _)| last.name == PACKED_HEADERS);
    let parsed = packed.and_then(|(last, others)| Some((others, RecordHeaders::parse(last.value.as_deref()?)?)));
    parsed.unwrap_or((entries, RecordHeaders::default()))
}
