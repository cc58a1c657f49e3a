//! Checks whether a topic can store files, and chooses the chunk size.

use weft_api::error;
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{Error, ErrorCode};

use super::CHUNK_BYTES;

/// Bytes reserved in each chunk event for its key, type and headers.
const EVENT_OVERHEAD_BYTES: usize = 1 << 10;
/// The lowest event size limit with which a topic can store files. Progress events must fit, too.
const EVENT_BYTES_MIN: u32 = 64 << 10;

/// Returns the chunk size for `topic` in bytes, which is never 0.
///
/// # Errors
/// `FAILED_PRECONDITION` if the topic cannot store files.
pub(super) fn chunk_bytes(topic: &TopicRecord, has_schema: bool) -> Result<usize, Error> {
    let reject = |reason: String| {
        let message = format!("{reason}; use a separate topic for files");
        Err(error(ErrorCode::FailedPrecondition, message))
    };
    if has_schema {
        return reject(format!("topic {} has a schema, which file chunks would violate", topic.name));
    }
    if topic.retention.is_some_and(|retention| retention.compacted()) {
        return reject(format!("topic {} is compacted and would lose file chunks", topic.name));
    }
    if topic.event_bytes_max < EVENT_BYTES_MIN {
        return reject(format!(
            "topic {} limits events to {} bytes, but files need {EVENT_BYTES_MIN} (event_bytes_max)",
            topic.name, topic.event_bytes_max
        ));
    }
    Ok(CHUNK_BYTES.min(topic.event_bytes_max as usize - EVENT_OVERHEAD_BYTES))
}

#[cfg(test)]
mod tests {
    use weft_proto::v1::Retention;

    use super::*;

    #[test]
    fn chooses_chunk_size_or_rejects_topic() {
        let topic = |event_bytes_max| TopicRecord { event_bytes_max, ..TopicRecord::default() };
        assert_eq!(chunk_bytes(&topic(1 << 20), false), Ok(CHUNK_BYTES));
        assert_eq!(chunk_bytes(&topic(EVENT_BYTES_MIN), false), Ok(63 << 10));
        let retention = Some(Retention { compacted: Some(true), ..Retention::default() });
        let compacted = TopicRecord { retention, ..topic(1 << 20) };
        for (topic, has_schema) in [(topic(0), false), (topic(1024), false), (topic(1 << 20), true), (compacted, false)]
        {
            let refused = chunk_bytes(&topic, has_schema).expect_err("the topic cannot store files");
            assert_eq!(refused.code(), ErrorCode::FailedPrecondition);
            assert!(refused.message.ends_with("use a separate topic for files"), "{}", refused.message);
        }
    }
}
