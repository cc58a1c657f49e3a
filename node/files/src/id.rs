//! IDs of uploads and files, which are positions in the log: `TOPIC-PARTITION-OFFSET`.

use std::fmt;

/// The log position of a progress event. The first one identifies the upload, and the last one the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileId {
    /// The topic's ID, because its name can be reused.
    pub topic: u32,
    pub partition: u32,
    pub offset: u64,
}

impl FileId {
    /// Parses an ID. Returns `None` if it is invalid.
    pub fn parse(text: &str) -> Option<FileId> {
        let [topic, partition, offset] = text.split('-').collect::<Vec<_>>()[..] else { return None };
        let id =
            FileId { topic: topic.parse().ok()?, partition: partition.parse().ok()?, offset: offset.parse().ok()? };
        // Accept only the canonical form, so that each file has exactly one ID.
        (id.to_string() == text).then_some(id)
    }
}

impl fmt::Display for FileId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.topic, self.partition, self.offset)
    }
}

/// Whether `key` has the form of an upload's key. Any client can publish events with the upload event types.
pub(super) fn is_key(key: &str) -> bool {
    key.len() == 32 && key.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Marks the producer IDs of uploads. IDs from the registry are lower, and those of shards have the highest bit
/// set.
const UPLOAD_PRODUCER_BIT: u64 = 1 << 62;

/// Derives two producer IDs from an upload's key: one for its writers, and one for the file's announcement.
pub(super) fn producers(key: &str) -> (u64, u64) {
    let [writer, announcer] = [key.get(..16), key.get(16..)].map(|half| {
        let bits = half.and_then(|half| u64::from_str_radix(half, 16).ok()).unwrap_or_default();
        UPLOAD_PRODUCER_BIT | bits & (UPLOAD_PRODUCER_BIT - 1)
    });
    (writer, announcer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_file_id_round_trip() {
        let id = FileId { topic: 3, partition: 0, offset: 1 << 40 };
        assert_eq!(FileId::parse(&id.to_string()), Some(id));
        for invalid in ["", "1-2", "1-2-3-4", "1-2-x", "01-2-3", "+1-2-3", "1-2--3"] {
            assert_eq!(FileId::parse(invalid), None, "{invalid}");
        }
        weft_fuzz::run(&[id.to_string().into_bytes()], |input| {
            let text = String::from_utf8_lossy(input);
            if let Some(id) = FileId::parse(&text) {
                assert_eq!(id.to_string(), text);
            }
        });
    }

    #[test]
    fn derives_producer_ids_from_upload_key() {
        let (writer, announcer) = producers("ffffffffffffffff0123456789abcdef");
        assert_eq!((writer, announcer), ((1 << 63) - 1, 0x4123_4567_89ab_cdef));
        assert_ne!(writer, producers("fffffffffffffffe0123456789abcdef").0);
    }
}
